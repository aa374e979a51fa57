//! Lists what decides the type of an expression that chooses among values.
//!
//! Called by `passed`. MySQL and PostgreSQL convert all branches to one type, so a float in one branch rounds a parameter in
//! another. Invariant: conditions are left out, and so is anything whose type the text does not show.

use super::Dialect;
use super::lexer::{Token, TokenKind};
use super::passed::{ExpressionParser, NESTING_MAX};
use super::tokens::{Tokens, bracketed, is_any, is_name, starts, unquoted, until};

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
    /// Adds the operands of an expression to `found`.
    pub(super) fn operands(&self, mut tokens: Tokens<'_>, depth: usize, found: &mut Vec<Operand>) {
        let is_mysql = self.dialect != Dialect::Postgres;
        while let Some((token, mut rest)) = tokens.split_first().filter(|_| depth < NESTING_MAX) {
            let before = found.len();
            if is_any(token, &["CASE", "WHEN", "FROM"]) {
                rest = until(rest, |_, next| is_any(next, &["THEN", "UNION"])).1;
            } else if token.is("AS") {
                rest = rest.get(1..).unwrap_or_default();
            } else if is_any(token, &["IF", "NVL2", "NULLIF", "CAST", "CONVERT"])
                && let Some((items, after)) = bracketed(rest, "(")
            {
                rest = after;
                if is_any(token, &["CAST", "CONVERT"]) {
                    let ty = items.get(1).copied().or_else(|| until(items[0], |_, next| next.is("AS")).1.get(1..));
                    found.extend(ty.and_then(<[_]>::first).and_then(|ty| named(ty, is_mysql)));
                } else {
                    for item in if token.is("NULLIF") { &items[..1] } else { &items[1..] } {
                        self.operands(item, depth + 1, found);
                    }
                }
            } else if is_name(token) && starts(rest, "(") {
                if is_any(token, &FLOAT_FUNCTIONS) || is_mysql && is_any(token, &MYSQL_FLOAT_FUNCTIONS) {
                    found.push(Operand::Known(TypeClass::Double));
                }
            } else if !starts(rest, ".") {
                found.extend(self.operand(token, is_mysql));
            }
            // PostgreSQL's cast replaces the type of the operand before it.
            if let [Token { text: "::", .. }, ty, after @ ..] = rest {
                found.truncate(before);
                found.extend(named(ty, is_mysql));
                rest = after;
            }
            tokens = rest;
        }
    }

    fn operand(&self, token: &Token<'_>, is_mysql: bool) -> Option<Operand> {
        Some(match token.kind {
            TokenKind::Number if is_mysql && token.text.contains(['e', 'E']) && !token.text.contains(['x', 'X']) => {
                Operand::Known(TypeClass::Double)
            }
            TokenKind::Number => Operand::Known(TypeClass::Exact),
            TokenKind::Text => Operand::Known(TypeClass::Text),
            TokenKind::Word | TokenKind::Name => Operand::Column(unquoted(token).to_lowercase()),
            _ => Operand::Parameter(self.parameter(std::slice::from_ref(token))?),
        })
    }
}

/// The operand that a cast to `ty` is.
fn named(ty: &Token<'_>, is_mysql: bool) -> Option<Operand> {
    Some(Operand::Known(match &*ty.text.to_ascii_uppercase() {
        "REAL" | "FLOAT4" if !is_mysql => TypeClass::Single,
        "REAL" | "FLOAT" | "FLOAT8" | "DOUBLE" => TypeClass::Double,
        "SIGNED" | "UNSIGNED" | "INT" | "INTEGER" | "DECIMAL" => TypeClass::Exact,
        "CHAR" => TypeClass::Text,
        _ => return None,
    }))
}
