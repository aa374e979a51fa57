//! Finds the parameters that an expression passes on unchanged.
//!
//! Called by `writes` for each stored value. Invariant: only constructs that choose among values or group them are followed. The
//! result of an operator, a cast or any other function is the statement's responsibility.

use std::sync::Arc;

use litepost_core::BindValue;

use super::lexer::{Token, TokenKind};
use super::tokens::{Tokens, after, bracketed, is_any, is_name, rows, starts, unquoted, until};
use super::{ColumnRef, Dialect, Operand};

/// Expressions are followed to this depth, and so many earlier arguments of `COALESCE` are remembered.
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
    unless: Vec<PassException>,
}

/// A condition under which a parameter is not the result.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PassException {
    /// `NULLIF(?, literal)`
    IsLiteral(String),
    /// `NULLIF(?, ?)`
    IsParameter(usize),
    /// An earlier argument of `COALESCE` is this parameter, and it is not NULL.
    Given(usize),
}

impl PassedParameter {
    /// False if the values show that the parameter is not the result.
    pub fn is_taken(&self, values: &[BindValue]) -> bool {
        let text = |at: usize| match values.get(at)? {
            BindValue::Text(t)
            | BindValue::Decimal(t)
            | BindValue::Timestamp(t)
            | BindValue::Uuid(t)
            | BindValue::Json(t) => Some(t.clone()),
            BindValue::Integer(i) => Some(i.to_string()),
            BindValue::Real(r) => Some(r.to_string()),
            BindValue::Blob(bytes) => String::from_utf8(bytes.clone()).ok(),
            _ => None,
        };
        !self.unless.iter().any(|unless| match unless {
            PassException::IsLiteral(literal) => text(self.parameter).as_ref() == Some(literal),
            PassException::IsParameter(other) => values.get(*other) == values.get(self.parameter),
            PassException::Given(other) => !matches!(values.get(*other), None | Some(BindValue::Null)),
        })
    }
}

pub(super) struct ExpressionParser {
    pub(super) dialect: Dialect,
    /// Where each `?` is in memory: in MySQL, a parameter's index is its rank.
    marks: Vec<usize>,
}

impl ExpressionParser {
    pub(super) fn new(tokens: Tokens<'_>, dialect: Dialect) -> Self {
        let marks = tokens.iter().filter(|token| token.kind == TokenKind::Anonymous && dialect != Dialect::Postgres);
        Self { dialect, marks: marks.map(|token| token.text.as_ptr().addr()).collect() }
    }

    /// The parameters that `values` pass on. Several values are one column of a query, and are converted to one type.
    pub(super) fn passed(&self, values: &[Tokens<'_>]) -> Vec<PassedParameter> {
        let mut found: Vec<PassedParameter> = values.iter().flat_map(|value| self.follow(value, 0)).collect();
        if self.dialect == Dialect::Sqlite || !found.iter().any(|passed| passed.is_indirect || values.len() > 1) {
            return found;
        }
        let mut operands = Vec::new();
        for value in values {
            self.operands(value, 0, &mut operands);
        }
        let operands: Arc<[Operand]> = operands.into();
        // The fields of a composite value have types of their own.
        for passed in found.iter_mut().filter(|passed| passed.fields.is_empty()) {
            passed.operands = Arc::clone(&operands);
        }
        found
    }

    pub(super) fn parameter(&self, value: Tokens<'_>) -> Option<usize> {
        match value {
            [Token { kind: TokenKind::Numbered, text }] => text[1..].parse::<usize>().ok()?.checked_sub(1),
            [Token { kind: TokenKind::Anonymous, text }] => self.marks.binary_search(&text.as_ptr().addr()).ok(),
            _ => None,
        }
    }

    fn follow(&self, value: Tokens<'_>, depth: usize) -> Vec<PassedParameter> {
        let Some((first, rest)) = value.split_first().filter(|_| depth < NESTING_MAX) else { return Vec::new() };
        if let Some(parameter) = self.parameter(&value[..1]).filter(|_| is_alias(rest)) {
            return vec![PassedParameter { parameter, ..PassedParameter::default() }];
        }
        let whole = |tokens, open| bracketed(tokens, open).filter(|(_, rest)| is_alias(rest)).map(|(items, _)| items);
        let each = |items: &[Tokens<'_>]| items.iter().flat_map(|item| self.follow(item, depth + 1)).collect();
        let mut found: Vec<PassedParameter> = if first.is("CASE") {
            each(&branches(rest))
        } else if let Some(items) = whole(after(value, "ARRAY", 1), "[") {
            each(&items)
        } else if let Some(items) = whole(value, "(") {
            if starts(rest, "SELECT") {
                each(&rows(rest).iter().filter_map(|row| row.first().copied()).collect::<Vec<_>>())
            } else if let [item] = &items[..] {
                return self.follow(item, depth + 1);
            } else {
                self.call("ROW", &items, depth)
            }
        } else if let Some(items) = whole(rest, "(").filter(|_| first.kind == TokenKind::Word) {
            self.call(&first.text.to_ascii_uppercase(), &items, depth)
        } else {
            Vec::new()
        };
        for passed in &mut found {
            passed.is_indirect = true;
        }
        found
    }

    fn call(&self, function: &str, arguments: &[Tokens<'_>], depth: usize) -> Vec<PassedParameter> {
        let mut found = Vec::new();
        let compares = if self.dialect == Dialect::Sqlite { ["MAX", "MIN"] } else { ["GREATEST", "LEAST"] };
        let compares = compares.contains(&function);
        for (place, argument) in arguments.iter().enumerate() {
            let (mut unless, mut field) = (Vec::new(), None);
            match (function, self.dialect == Dialect::Postgres) {
                ("COALESCE", _) | ("IFNULL" | "NVL", false) => {
                    let earlier = arguments[..place].iter().take(NESTING_MAX);
                    unless.extend(earlier.filter_map(|earlier| self.parameter(earlier)).map(PassException::Given));
                }
                ("NULLIF", _) if place == 0 => unless.extend(arguments.get(1).and_then(|other| self.sentinel(other))),
                // Conditions and results alternate, and a last result may stand alone.
                ("IF" | "IIF", false) if place % 2 == 1 || place + 1 == arguments.len() => {}
                ("NVL2", false) if place > 0 => {}
                ("ROW", true) => field = Some(ColumnRef::At(place)),
                _ if compares => {}
                _ => continue,
            }
            for mut passed in self.follow(argument, depth + 1) {
                passed.is_compared |= compares;
                passed.unless.extend_from_slice(&unless);
                passed.fields = field.iter().cloned().chain(passed.fields).collect();
                found.push(passed);
            }
        }
        found
    }

    /// The second argument of `NULLIF`.
    fn sentinel(&self, value: Tokens<'_>) -> Option<PassException> {
        match value {
            [literal @ Token { kind: TokenKind::Text | TokenKind::Number, .. }] => {
                Some(PassException::IsLiteral(unquoted(literal)))
            }
            [Token { text: "-", .. }, Token { kind: TokenKind::Number, text }] => {
                Some(PassException::IsLiteral(format!("-{text}")))
            }
            _ => self.parameter(value).map(PassException::IsParameter),
        }
    }
}

/// The results of a `CASE`, given the tokens after that word. None if the `CASE` is part of a larger expression.
fn branches(mut tokens: Tokens<'_>) -> Vec<Tokens<'_>> {
    let (mut results, mut is_result) = (Vec::new(), false);
    loop {
        let (part, rest) = until(tokens, |_, token| is_any(token, &["WHEN", "THEN", "ELSE", "END"]));
        results.extend(is_result.then_some(part));
        match rest.split_first() {
            Some((end, rest)) if end.is("END") && is_alias(rest) => return results,
            Some((word, rest)) if !word.is("END") => (tokens, is_result) = (rest, !word.is("WHEN")),
            _ => return Vec::new(),
        }
    }
}

/// Whether what follows a value only names it.
fn is_alias(rest: Tokens<'_>) -> bool {
    starts(rest, "AS")
        || match rest {
            [] => true,
            [name] => is_name(name) && !is_any(name, &["ISNULL", "NOTNULL"]),
            _ => false,
        }
}
