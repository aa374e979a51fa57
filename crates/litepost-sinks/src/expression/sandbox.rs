//! A private in-memory SQLite connection that only evaluates expressions.
//!
//! Invariant: it reads no table and opens no file, and an evaluation is limited in time and in the size of its values.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use litepost_core::Event;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, ErrorCode};

use super::query::EventExpression;
use crate::clock;

const TIME_MAX: Duration = Duration::from_secs(1);
/// SQLite's instructions between two checks of the time.
const CHECK_EVERY: i32 = 100;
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
    fn is_over(&mut self) -> bool {
        let now = clock::instant();
        self.elapsed += now.duration_since(self.checked_at.replace(now).unwrap_or(now)).min(INTERVAL_MAX);
        self.elapsed >= TIME_MAX
    }
}

pub(super) struct ExpressionSandbox {
    connection: Connection,
    stopwatch: Arc<Mutex<Stopwatch>>,
}

impl ExpressionSandbox {
    pub(super) fn open() -> Result<Self, String> {
        let stopwatch = Arc::<Mutex<Stopwatch>>::default();
        let shared = Arc::clone(&stopwatch);
        let is_over = move || shared.lock().unwrap_or_else(PoisonError::into_inner).is_over();
        #[allow(unused_mut, reason = "older versions of rusqlite set hooks through a shared reference")]
        let mut connection = Connection::open_in_memory().map_err(describe)?;
        connection.pragma_update(None, "temp_store", "MEMORY").map_err(describe)?;
        connection.progress_handler(CHECK_EVERY, Some(is_over)).map_err(describe)?;
        super::form::register(&connection).map_err(describe)?;
        connection.authorizer(Some(authorize)).map_err(describe)?;
        Ok(Self { connection, stopwatch })
    }

    pub(super) fn compile(&self, sql: &str) -> Result<(), String> {
        self.connection.prepare(sql).map(drop).map_err(describe)
    }

    /// Evaluates `query` for `event`, and passes the result to `read`.
    pub(super) fn evaluate<T>(
        &self,
        query: &EventExpression,
        event: &Event,
        read: impl FnOnce(ValueRef<'_>) -> T,
    ) -> Result<T, String> {
        self.evaluate_row(query, query.values(event), event.weight(), read)
    }

    /// The same for the values of `row`, which have about this many `bytes`.
    pub(super) fn evaluate_row<'a, T>(
        &self,
        query: &EventExpression,
        row: impl IntoIterator<Item = ValueRef<'a>>,
        bytes: usize,
        read: impl FnOnce(ValueRef<'_>) -> T,
    ) -> Result<T, String> {
        *self.stopwatch.lock().unwrap_or_else(PoisonError::into_inner) = Stopwatch::default();
        let bytes_max = i32::try_from(EXTRA_BYTES_MAX + 2 * bytes).unwrap_or(i32::MAX);
        self.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, bytes_max).map_err(describe)?;
        let values = rusqlite::params_from_iter(row.into_iter().map(ToSqlOutput::Borrowed));
        let mut statement = self.connection.prepare_cached(&query.sql).map_err(describe)?;
        statement.query_row(values, |row| row.get_ref(0).map(read)).map_err(describe)
    }
}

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
fn describe(error: rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg,
        _ if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
            format!("it ran longer than the time limit of {TIME_MAX:?}")
        }
        _ => error.to_string(),
    }
}
