//! Lists what decides the type of an expression that chooses among values.
//!
//! Called by `passed`. MySQL and PostgreSQL convert all branches to one type, so a float in one branch rounds a parameter in
//! another. Invariant: conditions are left out, and so is anything whose type the text does not show.

use super::Dialect;
use super::lexer::{Token, TokenKind};
use super::passed::{ExpressionParser, NESTING_MAX};
use super::tokens::{Tokens, is_any_keyword, is_name, split_before, split_bracketed_list, starts_with, unquoted};

/// Functions that return a float in MySQL and PostgreSQL.
const FLOAT_FUNCTIONS: [&str; 13] =
    ["RAND", "RANDOM", "PI", "SIN", "COS", "TAN", "COT", "ASIN", "ACOS", "ATAN", "ATAN2", "DEGREES", "RADIANS"];
/// Functions that PostgreSQL also has for `numeric`.
const MYSQL_FLOAT_FUNCTIONS: [&str; 8] = ["POW", "POWER", "SQRT", "EXP", "LN", "LOG", "LOG2", "LOG10"];

/// A part of an expression that has a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    /// A literal, cast or function of a known type.
    Known(TypeClass),
    /// By its index, from 0.
    Parameter(usize),
    /// A name in lower case, without its table. It may also be a keyword.
    Column(String),
}

/// A group of types that are converted alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypeClass {
    /// Integers and decimals.
    Exact,
    /// Floats of four bytes.
    Single,
    /// Floats of eight bytes.
    Double,
    /// Strings.
    Text,
}

impl ExpressionParser {
    /// Appends the parts of an expression that decide its type to `operands`.
    pub(super) fn collect_operands(&self, mut tokens: Tokens<'_>, depth: usize, operands: &mut Vec<Operand>) {
        let is_mysql = self.dialect != Dialect::Postgres;
        while let Some((token, mut rest)) = tokens.split_first().filter(|_| depth < NESTING_MAX) {
            let previous_operand_count = operands.len();

            if is_any_keyword(token, &["CASE", "WHEN", "FROM"]) {
                // Conditions and the clauses of a query do not affect the result's type.
                (_, rest) = split_before(rest, |_, next| is_any_keyword(next, &["THEN", "UNION"]));
            } else if token.is("AS") {
                // Skip the alias.
                rest = rest.get(1..).unwrap_or_default();
            } else if is_any_keyword(token, &["IF", "NVL2", "NULLIF", "CAST", "CONVERT"])
                && let Some((arguments, after_call)) = split_bracketed_list(rest, "(")
            {
                rest = after_call;
                if is_any_keyword(token, &["CAST", "CONVERT"]) {
                    // The forms are `CONVERT(value, type)` and `CAST(value AS type)`.
                    let type_tokens = arguments.get(1).copied().or_else(|| {
                        let (_, as_clause) = split_before(arguments[0], |_, next| next.is("AS"));
                        as_clause.get(1..)
                    });
                    let type_name = type_tokens.and_then(<[_]>::first);
                    operands.extend(type_name.and_then(|type_name| cast_operand(type_name, is_mysql)));
                } else {
                    // `NULLIF` returns its first argument. `IF` and `NVL2` test theirs, and return one of the others.
                    let possible_results = if token.is("NULLIF") { &arguments[..1] } else { &arguments[1..] };
                    for argument in possible_results {
                        self.collect_operands(argument, depth + 1, operands);
                    }
                }
            } else if is_name(token) && starts_with(rest, "(") {
                if is_any_keyword(token, &FLOAT_FUNCTIONS) || is_mysql && is_any_keyword(token, &MYSQL_FLOAT_FUNCTIONS)
                {
                    operands.push(Operand::Known(TypeClass::Double));
                }
            } else if !starts_with(rest, ".") {
                // A token before a dot would only qualify a name.
                operands.extend(self.classify_token(token, is_mysql));
            }

            // PostgreSQL's cast replaces the type of the operand before it.
            if let [Token { text: "::", .. }, type_name, after @ ..] = rest {
                operands.truncate(previous_operand_count);
                operands.extend(cast_operand(type_name, is_mysql));
                rest = after;
            }
            tokens = rest;
        }
    }

    /// The operand that a single token is; `None` unless it is a literal, a name or a parameter.
    fn classify_token(&self, token: &Token<'_>, is_mysql: bool) -> Option<Operand> {
        Some(match token.kind {
            // MySQL reads a number with an exponent as a double. In `0x1e`, the `e` is a hexadecimal digit.
            TokenKind::Number if is_mysql && token.text.contains(['e', 'E']) && !token.text.contains(['x', 'X']) => {
                Operand::Known(TypeClass::Double)
            }
            TokenKind::Number => Operand::Known(TypeClass::Exact),
            TokenKind::Text => Operand::Known(TypeClass::Text),
            TokenKind::Word | TokenKind::Name => Operand::Column(unquoted(token).to_lowercase()),
            _ => Operand::Parameter(self.parameter_index(std::slice::from_ref(token))?),
        })
    }
}

/// The operand that results from a cast to `type_name`; `None` if the type is not recognised.
fn cast_operand(type_name: &Token<'_>, is_mysql: bool) -> Option<Operand> {
    Some(Operand::Known(match &*type_name.text.to_ascii_uppercase() {
        "REAL" | "FLOAT4" if !is_mysql => TypeClass::Single,
        "REAL" | "FLOAT" | "FLOAT8" | "DOUBLE" => TypeClass::Double,
        "SIGNED" | "UNSIGNED" | "INT" | "INTEGER" | "DECIMAL" => TypeClass::Exact,
        "CHAR" => TypeClass::Text,
        _ => return None,
    }))
}
