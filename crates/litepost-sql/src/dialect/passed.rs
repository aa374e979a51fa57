//! Finds the parameters that an expression passes on unchanged.
//!
//! Called by `writes` for each stored value. Invariant: only constructs that choose among values or group them are followed. The
//! result of an operator, a cast or any other function is the statement's responsibility.

use std::sync::Arc;

use litepost_core::BindValue;

use super::lexer::{Token, TokenKind};
use super::tokens::{
    Tokens, is_any_keyword, is_name, parse_rows, skip_if_starts_with, split_before, split_bracketed_list, starts_with,
    unquoted,
};
use super::{ColumnRef, Dialect, Operand};

/// The maximum depth to which expressions are followed, and number of earlier `COALESCE` arguments that are remembered.
pub(super) const NESTING_MAX: usize = 32;

/// A parameter that may be the value of an expression, or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassedParameter {
    /// The parameter's index, from 0.
    pub parameter: usize,
    /// The field of a PostgreSQL composite value that it becomes, outermost first.
    pub fields: Vec<ColumnRef>,
    /// Whether there is more than parentheses around it.
    pub is_indirect: bool,
    /// Whether it is an argument of `GREATEST` or `LEAST`.
    pub is_compared: bool,
    /// The operands of all values that it shares a type with, including itself. Empty if it stands alone.
    pub operands: Arc<[Operand]>,
    exceptions: Vec<PassException>,
}

/// A condition under which a parameter is not the result.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PassException {
    /// `NULLIF(?, literal)`
    EqualsLiteral(String),
    /// `NULLIF(?, ?)`
    EqualsParameter(usize),
    /// An earlier argument of `COALESCE` is this parameter, and it is not NULL.
    EarlierIsNotNull(usize),
}

impl PassedParameter {
    /// Whether the expression may evaluate to this parameter. False if the bound `values` make an outer `NULLIF` or
    /// `COALESCE` discard it.
    pub fn is_taken(&self, values: &[BindValue]) -> bool {
        let value_as_text = |index: usize| match values.get(index)? {
            BindValue::Text(text)
            | BindValue::Decimal(text)
            | BindValue::Timestamp(text)
            | BindValue::Uuid(text)
            | BindValue::Json(text) => Some(text.clone()),
            BindValue::Integer(integer) => Some(integer.to_string()),
            BindValue::Real(real) => Some(real.to_string()),
            BindValue::Blob(bytes) => String::from_utf8(bytes.clone()).ok(),
            _ => None,
        };

        !self.exceptions.iter().any(|exception| match exception {
            PassException::EqualsLiteral(literal) => value_as_text(self.parameter).as_ref() == Some(literal),
            PassException::EqualsParameter(other_index) => values.get(*other_index) == values.get(self.parameter),
            PassException::EarlierIsNotNull(other_index) => {
                !matches!(values.get(*other_index), None | Some(BindValue::Null))
            }
        })
    }
}

pub(super) struct ExpressionParser {
    pub(super) dialect: Dialect,
    /// Where each `?` is in memory: in MySQL, a parameter's index is its rank.
    placeholder_addresses: Vec<usize>,
}

impl ExpressionParser {
    pub(super) fn new(tokens: Tokens<'_>, dialect: Dialect) -> Self {
        // A `?` has no number, so it is identified by its address within the statement's text. In PostgreSQL it is an
        // operator.
        let placeholders =
            tokens.iter().filter(|token| token.kind == TokenKind::Anonymous && dialect != Dialect::Postgres);
        Self { dialect, placeholder_addresses: placeholders.map(|token| token.text.as_ptr().addr()).collect() }
    }

    /// The parameters that `expressions` may return unchanged, each with the operands that decide its type. Several
    /// expressions are one column of a query, and are converted to one type.
    pub(super) fn find_passed_parameters(&self, expressions: &[Tokens<'_>]) -> Vec<PassedParameter> {
        let depth = 0;
        let mut parameters: Vec<PassedParameter> =
            expressions.iter().flat_map(|expression| self.follow_expression(expression, depth)).collect();

        // An indirect parameter is inside a construct such as `CASE`. SQLite converts nothing to a common type.
        let shares_type = |parameter: &PassedParameter| parameter.is_indirect || expressions.len() > 1;
        if self.dialect == Dialect::Sqlite || !parameters.iter().any(shares_type) {
            return parameters;
        }

        let mut operands = Vec::new();
        for expression in expressions {
            self.collect_operands(expression, depth, &mut operands);
        }
        let operands: Arc<[Operand]> = operands.into();

        // The fields of a composite value have types of their own.
        for parameter in parameters.iter_mut().filter(|parameter| parameter.fields.is_empty()) {
            parameter.operands = Arc::clone(&operands);
        }
        parameters
    }

    /// The index, from 0, of the parameter that is the whole `expression`.
    pub(super) fn parameter_index(&self, expression: Tokens<'_>) -> Option<usize> {
        match expression {
            // `$1` or `?1`.
            [Token { kind: TokenKind::Numbered, text }] => text[1..].parse::<usize>().ok()?.checked_sub(1),
            // The index of a `?` is its rank among the statement's placeholders.
            [Token { kind: TokenKind::Anonymous, text }] => {
                self.placeholder_addresses.binary_search(&text.as_ptr().addr()).ok()
            }
            _ => None,
        }
    }

    /// The parameters that `expression` may return unchanged, as its value or as a part of it.
    fn follow_expression(&self, expression: Tokens<'_>, depth: usize) -> Vec<PassedParameter> {
        let Some((first, rest)) = expression.split_first().filter(|_| depth < NESTING_MAX) else { return Vec::new() };
        if let Some(parameter) = self.parameter_index(&expression[..1]).filter(|_| is_empty_or_alias(rest)) {
            return vec![PassedParameter { parameter, ..PassedParameter::default() }];
        }

        // A list that is followed by more than an alias is part of a computation, which changes its values.
        let parse_whole_list = |tokens, opening_bracket| {
            split_bracketed_list(tokens, opening_bracket)
                .filter(|(_, rest)| is_empty_or_alias(rest))
                .map(|(items, _)| items)
        };
        let follow_each =
            |items: &[Tokens<'_>]| items.iter().flat_map(|item| self.follow_expression(item, depth + 1)).collect();

        let mut parameters: Vec<PassedParameter> = if first.is("CASE") {
            follow_each(&case_results(rest))
        } else if let Some(items) = parse_whole_list(skip_optional(expression, "ARRAY"), "[") {
            follow_each(&items)
        } else if let Some(items) = parse_whole_list(expression, "(") {
            if starts_with(rest, "SELECT") {
                let first_column: Vec<_> = parse_rows(rest).iter().filter_map(|row| row.first().copied()).collect();
                follow_each(&first_column)
            } else if let [item] = &items[..] {
                // Parentheses alone do not make a parameter indirect.
                return self.follow_expression(item, depth + 1);
            } else {
                // `(a, b)` is short for `ROW(a, b)`.
                self.follow_call("ROW", &items, depth)
            }
        } else if let Some(items) = parse_whole_list(rest, "(").filter(|_| first.kind == TokenKind::Word) {
            self.follow_call(&first.text.to_ascii_uppercase(), &items, depth)
        } else {
            Vec::new()
        };

        // These are inside a construct, which may convert them to the type of its other values.
        for parameter in &mut parameters {
            parameter.is_indirect = true;
        }
        parameters
    }

    /// The parameters that a call may return unchanged, each with the conditions under which it does not. `function` is
    /// in upper case.
    fn follow_call(&self, function: &str, arguments: &[Tokens<'_>], depth: usize) -> Vec<PassedParameter> {
        let mut parameters = Vec::new();
        let is_postgres = self.dialect == Dialect::Postgres;
        let comparison_functions = if self.dialect == Dialect::Sqlite { ["MAX", "MIN"] } else { ["GREATEST", "LEAST"] };
        let is_comparison = comparison_functions.contains(&function);

        for (index, argument) in arguments.iter().enumerate() {
            let mut exceptions = Vec::new();
            let mut composite_field = None;
            // Every arm but the last matches an argument that the function may return.
            match (function, is_postgres) {
                ("COALESCE", _) | ("IFNULL" | "NVL", false) => {
                    let earlier_arguments = arguments[..index].iter().take(NESTING_MAX);
                    let earlier_parameters = earlier_arguments.filter_map(|argument| self.parameter_index(argument));
                    exceptions.extend(earlier_parameters.map(PassException::EarlierIsNotNull));
                }
                ("NULLIF", _) if index == 0 => {
                    exceptions.extend(arguments.get(1).and_then(|sentinel| self.nullif_exception(sentinel)));
                }
                // Conditions and results alternate, and a last result may stand alone.
                ("IF" | "IIF", false) if index % 2 == 1 || index + 1 == arguments.len() => {}
                ("NVL2", false) if index > 0 => {}
                ("ROW", true) => composite_field = Some(ColumnRef::At(index)),
                _ if is_comparison => {}
                _ => continue,
            }

            for mut parameter in self.follow_expression(argument, depth + 1) {
                parameter.is_compared |= is_comparison;
                parameter.exceptions.extend_from_slice(&exceptions);
                parameter.fields = composite_field.iter().cloned().chain(parameter.fields).collect();
                parameters.push(parameter);
            }
        }
        parameters
    }

    /// The condition under which `NULLIF(?, sentinel)` discards its parameter; `None` unless `sentinel` is a literal or
    /// a parameter.
    fn nullif_exception(&self, sentinel: Tokens<'_>) -> Option<PassException> {
        match sentinel {
            [literal @ Token { kind: TokenKind::Text | TokenKind::Number, .. }] => {
                Some(PassException::EqualsLiteral(unquoted(literal)))
            }
            [Token { text: "-", .. }, Token { kind: TokenKind::Number, text }] => {
                Some(PassException::EqualsLiteral(format!("-{text}")))
            }
            _ => self.parameter_index(sentinel).map(PassException::EqualsParameter),
        }
    }
}

/// Skips the first token if it is `text`.
pub(super) fn skip_optional<'t>(tokens: Tokens<'t>, text: &str) -> Tokens<'t> {
    let token_count = 1;
    skip_if_starts_with(tokens, text, token_count)
}

/// The results of a `CASE`, given the tokens after that word. Empty if the `CASE` is part of a larger expression.
fn case_results(mut tokens: Tokens<'_>) -> Vec<Tokens<'_>> {
    let mut results = Vec::new();
    let mut is_result = false;

    loop {
        let (expression, rest) =
            split_before(tokens, |_, token| is_any_keyword(token, &["WHEN", "THEN", "ELSE", "END"]));
        results.extend(is_result.then_some(expression));

        match rest.split_first() {
            Some((end, rest)) if end.is("END") && is_empty_or_alias(rest) => return results,
            Some((keyword, rest)) if !keyword.is("END") => {
                tokens = rest;
                is_result = !keyword.is("WHEN");
            }
            _ => return Vec::new(),
        }
    }
}

/// Whether what follows a value only names it.
fn is_empty_or_alias(after_value: Tokens<'_>) -> bool {
    starts_with(after_value, "AS")
        || match after_value {
            [] => true,
            // These two words are postfix operators.
            [name] => is_name(name) && !is_any_keyword(name, &["ISNULL", "NOTNULL"]),
            _ => false,
        }
}
