//! A private in-memory SQLite connection that only evaluates expressions.
//!
//! Invariant: it reads no table and opens no file, and an evaluation is limited in time and in the size of its values.

use std::sync::Arc;
use std::time::{Duration, Instant};

use litepost_core::Event;
use parking_lot::Mutex;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, ErrorCode};

use super::query::EventExpression;
use crate::clock;

const TIME_MAX: Duration = Duration::from_secs(1);
/// SQLite's instructions between two checks of the time.
const INSTRUCTIONS_PER_CHECK: i32 = 100;
/// At most this much of the time between two checks counts, so that a suspended process rejects no event.
const INTERVAL_MAX: Duration = Duration::from_millis(250);
/// A value may have this many bytes more than twice the event.
const EXTRA_BYTES_MAX: usize = 16 << 20;

/// The running time of one evaluation.
#[derive(Default)]
struct Stopwatch {
    checked_at: Option<Instant>,
    elapsed: Duration,
}

impl Stopwatch {
    /// Adds the time since the last check. Each interval is capped, so that a suspended process rejects no event.
    fn is_out_of_time(&mut self) -> bool {
        let now = clock::instant();
        let previous_check = self.checked_at.replace(now).unwrap_or(now);
        self.elapsed += now.duration_since(previous_check).min(INTERVAL_MAX);
        self.elapsed >= TIME_MAX
    }
}

pub(super) struct ExpressionSandbox {
    connection: Connection,
    stopwatch: Arc<Mutex<Stopwatch>>,
}

impl ExpressionSandbox {
    /// Opens an in-memory database that has `form_encode`, a time limit and an authorizer.
    pub(super) fn open() -> Result<Self, String> {
        let stopwatch = Arc::<Mutex<Stopwatch>>::default();
        let handler_stopwatch = Arc::clone(&stopwatch);
        let is_out_of_time = move || handler_stopwatch.lock().is_out_of_time();

        #[allow(unused_mut, reason = "older versions of rusqlite set hooks through a shared reference")]
        let mut connection = Connection::open_in_memory().map_err(describe_error)?;
        connection.pragma_update(None, "temp_store", "MEMORY").map_err(describe_error)?;
        connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(is_out_of_time)).map_err(describe_error)?;
        super::form::register(&connection).map_err(describe_error)?;
        connection.authorizer(Some(authorize)).map_err(describe_error)?;
        Ok(Self { connection, stopwatch })
    }

    pub(super) fn compile(&self, sql: &str) -> Result<(), String> {
        self.connection.prepare(sql).map(drop).map_err(describe_error)
    }

    /// Evaluates `expression` for `event`, and passes the result to `read_result`.
    pub(super) fn evaluate<T>(
        &self,
        expression: &EventExpression,
        event: &Event,
        read_result: impl FnOnce(ValueRef<'_>) -> T,
    ) -> Result<T, String> {
        self.evaluate_row(expression, expression.values(event), event.weight(), read_result)
    }

    /// Evaluates `expression` for `row`, within the limits on time and on the size of values. `row_bytes` is the row's
    /// approximate size.
    pub(super) fn evaluate_row<'a, T>(
        &self,
        expression: &EventExpression,
        row: impl IntoIterator<Item = ValueRef<'a>>,
        row_bytes: usize,
        read_result: impl FnOnce(ValueRef<'_>) -> T,
    ) -> Result<T, String> {
        *self.stopwatch.lock() = Stopwatch::default();
        let max_value_bytes = i32::try_from(EXTRA_BYTES_MAX + 2 * row_bytes).unwrap_or(i32::MAX);
        self.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, max_value_bytes).map_err(describe_error)?;

        let values = rusqlite::params_from_iter(row.into_iter().map(ToSqlOutput::Borrowed));
        let mut statement = self.connection.prepare_cached(&expression.sql).map_err(describe_error)?;
        statement.query_row(values, |row| row.get_ref(0).map(read_result)).map_err(describe_error)
    }
}

/// Allows only queries that load no code and read none of SQLite's own tables.
fn authorize(context: AuthContext<'_>) -> Authorization {
    let is_allowed = match context.action {
        AuthAction::Select | AuthAction::Recursive => true,
        AuthAction::Function { function_name } => !matches!(function_name, "load_extension" | "fts3_tokenizer"),
        // The database is empty, so any other name is that of a function such as `json_each`, or of a WITH clause.
        AuthAction::Read { table_name, .. } => {
            !["sqlite_", "pragma_", "dbstat"].iter().any(|prefix| table_name.to_ascii_lowercase().starts_with(prefix))
        }
        _ => false,
    };
    if is_allowed { Authorization::Allow } else { Authorization::Deny }
}

/// SQLite's message, without the query that rusqlite adds.
fn describe_error(error: rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg,
        _ if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
            format!("it ran longer than the time limit of {TIME_MAX:?}")
        }
        _ => error.to_string(),
    }
}
