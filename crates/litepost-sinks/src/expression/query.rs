//! Turns an expression into a query over one row of bound values.
//!
//! Invariant: the text is a single scalar expression, and an event's values are never part of any SQL text.

use litepost_core::{Event, Payload};
use litepost_sql::dialect::Dialect;
use litepost_sql::dialect::lexer::{Token, TokenKind, lex};
use rusqlite::types::ValueRef;

use super::sandbox::ExpressionSandbox;

struct OutboxColumn {
    name: &'static str,
    /// A parameter has no affinity, so without a cast `key = 7` would differ from the same test on the table.
    parameter: &'static str,
    value: fn(&Event) -> ValueRef<'_>,
}

const TEXT_PARAMETER: &str = "CAST(? AS TEXT)";
const INTEGER_PARAMETER: &str = "CAST(? AS INTEGER)";

fn integer_or_null(value: Option<i64>) -> ValueRef<'static> {
    value.map_or(ValueRef::Null, ValueRef::Integer)
}

fn payload_value(event: &Event) -> ValueRef<'_> {
    match &event.payload {
        Payload::Text(bytes) => ValueRef::Text(bytes),
        Payload::Blob(bytes) => ValueRef::Blob(bytes),
    }
}

static COLUMNS: [OutboxColumn; 12] = [
    OutboxColumn { name: "seq", parameter: INTEGER_PARAMETER, value: |event| ValueRef::Integer(event.seq.0) },
    OutboxColumn { name: "id", parameter: TEXT_PARAMETER, value: |event| (&*event.id).into() },
    OutboxColumn { name: "topic", parameter: TEXT_PARAMETER, value: |event| (&*event.topic).into() },
    OutboxColumn { name: "key", parameter: TEXT_PARAMETER, value: |event| event.key.as_deref().into() },
    OutboxColumn { name: "type", parameter: TEXT_PARAMETER, value: |event| (&*event.kind).into() },
    OutboxColumn { name: "payload", parameter: "?", value: payload_value },
    OutboxColumn { name: "headers", parameter: TEXT_PARAMETER, value: |event| event.headers.as_deref().into() },
    OutboxColumn { name: "version", parameter: INTEGER_PARAMETER, value: |event| integer_or_null(event.version) },
    OutboxColumn { name: "source", parameter: TEXT_PARAMETER, value: |event| event.source.as_deref().into() },
    OutboxColumn {
        name: "created_at",
        parameter: INTEGER_PARAMETER,
        value: |event| ValueRef::Integer(event.created_at.0),
    },
    OutboxColumn {
        name: "deliver_after",
        parameter: INTEGER_PARAMETER,
        value: |event| integer_or_null(event.deliver_after.map(|time| time.0)),
    },
    OutboxColumn {
        name: "expires_at",
        parameter: INTEGER_PARAMETER,
        value: |event| integer_or_null(event.expires_at.map(|time| time.0)),
    },
];

/// A valid SQLite expression over an event's columns. It may contain a secret.
pub struct EventExpression {
    pub(super) sql: String,
    /// Only the columns that the expression may name are bound.
    columns: Vec<&'static OutboxColumn>,
    /// Only a subquery can loop.
    pub(super) has_subquery: bool,
}

impl EventExpression {
    /// Compiles `expression`. The error may quote parts of it.
    pub fn new(expression: &str) -> Result<Self, String> {
        // Only the columns whose names occur in the text are bound.
        let lowercase_text = expression.to_ascii_lowercase();
        let columns: Vec<_> = COLUMNS.iter().filter(|column| lowercase_text.contains(column.name)).collect();

        let select_items: Vec<_> =
            columns.iter().map(|column| format!("{} AS {}", column.parameter, column.name)).collect();
        let from_clause = if select_items.is_empty() {
            String::new()
        } else {
            format!("FROM (SELECT {}) AS event", select_items.join(", "))
        };
        Ok(Self { columns, ..Self::compile(expression, &from_clause)? })
    }

    /// As [`EventExpression::new`], over the columns `status` and `response`.
    pub(crate) fn of_response(expression: &str) -> Result<Self, String> {
        Self::compile(expression, &format!("FROM (SELECT {INTEGER_PARAMETER} AS status, {TEXT_PARAMETER} AS response)"))
    }

    /// As [`EventExpression::of_response`], with the further column `location`.
    pub(crate) fn of_redirect(expression: &str) -> Result<Self, String> {
        let columns =
            format!("{INTEGER_PARAMETER} AS status, {TEXT_PARAMETER} AS response, {TEXT_PARAMETER} AS location");
        Self::compile(expression, &format!("FROM (SELECT {columns})"))
    }

    /// Checks that `expression` is one scalar expression over the columns of `from_clause`, and builds its query.
    fn compile(expression: &str, from_clause: &str) -> Result<Self, String> {
        let tokens = lex(expression, Dialect::Sqlite).map_err(|error| error.to_string())?;
        require_one_expression(&tokens)?;

        // Unlike a result column, a condition cannot be an aggregate. The line break ends a comment.
        ExpressionSandbox::open()?.compile(&format!("SELECT 1 {from_clause} WHERE ({expression}\n)"))?;

        let has_subquery = tokens.iter().any(|token| token.is("select"));
        Ok(Self { sql: format!("SELECT ({expression}\n) {from_clause}"), columns: Vec::new(), has_subquery })
    }

    /// Whether an evaluation over this many bytes may take longer than handing it to another thread.
    pub(crate) fn may_block(&self, bytes: usize) -> bool {
        const INLINE_BYTES_MAX: usize = 16 << 10;
        self.has_subquery || bytes > INLINE_BYTES_MAX
    }

    /// The names that an expression can use.
    #[must_use]
    pub fn column_names() -> Vec<&'static str> {
        COLUMNS.iter().map(|column| column.name).collect()
    }

    /// The event's values for the query's parameters, in order.
    pub(super) fn values<'a>(&'a self, event: &'a Event) -> impl Iterator<Item = ValueRef<'a>> {
        self.columns.iter().map(move |column| (column.value)(event))
    }
}

/// Refuses double quotes, parameters, and anything that could break out of the parentheses around the expression.
fn require_one_expression(tokens: &[Token<'_>]) -> Result<(), String> {
    let mut depth = 0_usize;
    for Token { kind, text } in tokens {
        match (kind, *text) {
            // SQLite would take "id" for the column, and "total" for a string.
            _ if text.starts_with('"') => {
                return Err(format!(
                    "{text} is in double quotes; write strings in single quotes, and columns without quotes"
                ));
            }
            (TokenKind::Anonymous | TokenKind::Numbered | TokenKind::Named, _) => {
                return Err(format!("{text} is a parameter"));
            }
            (TokenKind::Semicolon, _) => return Err("an expression cannot contain a semicolon".into()),
            (TokenKind::Symbol, "(") => depth += 1,
            (TokenKind::Symbol, ")") => depth = depth.checked_sub(1).ok_or("a ) has no matching (")?,
            _ => {}
        }
    }

    if depth > 0 { Err("a ( is never closed".into()) } else { Ok(()) }
}
