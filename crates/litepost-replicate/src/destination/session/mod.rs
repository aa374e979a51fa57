//! A blocking connection to a target.
//!
//! Invariant: dropping a session rolls its transaction back.

mod libsql;
#[cfg(feature = "mysql")]
mod mysql;
mod pool;
#[cfg(feature = "postgres")]
mod postgres;
mod sqlite;

use std::time::Duration;

use litepost_core::{Rejection, Unavailable, UnavailableKind};

pub(super) use self::libsql::LibsqlSession;
#[cfg(feature = "mysql")]
pub(super) use self::mysql::MySqlSession;
pub(super) use self::pool::SessionPool;
#[cfg(feature = "postgres")]
pub(super) use self::postgres::PostgresSession;
pub(super) use self::sqlite::{SqliteSession, to_source_value};
use super::ReplicaOwner;
use super::batch::RowBatch;
use super::dialect::ServerProfile;
use crate::Error;
use crate::table::{SourceRow, SourceValue};

/// The text in the error that a failed guard causes in PostgreSQL.
const GUARD_FAILED_MESSAGE: &str = "litepost: the ledger has moved";

/// The time allowed for a statement that works on a whole table.
const WHOLE_TABLE_TIMEOUT: Duration = Duration::from_hours(6);

/// How long a server lets a transaction be silent before it releases the locks. A longer `timeout` extends it.
#[cfg(any(feature = "mysql", feature = "postgres"))]
fn idle_transaction_timeout(timeout: Duration) -> Duration {
    (timeout * 2).clamp(Duration::from_secs(75), Duration::from_secs(120))
}

#[derive(Debug)]
pub(super) enum TransactionStep {
    /// Updates and locks one of litepost's own rows. Fails with [`StepFault::GuardFailed`] unless `filter` finds it.
    Guard {
        table: &'static str,
        set: String,
        filter: String,
    },
    Sql(String),
    /// A statement whose duration depends on the size of a table.
    SlowSql(String),
    Rows(RowBatch),
}

impl TransactionStep {
    /// Fails with [`StepFault::GuardFailed`] unless `condition` holds. Only for PostgreSQL.
    pub(super) fn require(condition: &str) -> Self {
        // The cast fails with an error that quotes the text, by which the session recognises it.
        Self::Sql(format!("SELECT (CASE WHEN {condition} THEN '1' ELSE '{GUARD_FAILED_MESSAGE}' END)::integer"))
    }

    fn sql(&self) -> String {
        match self {
            Self::Guard { table, set, filter } => format!("UPDATE {table} SET {set} WHERE {filter}"),
            Self::Sql(sql) | Self::SlowSql(sql) => sql.clone(),
            Self::Rows(batch) => batch.sql(),
        }
    }
}

/// Why a step failed: a [`litepost_sql::SqlFault`] without the row's values, or a failed fencing check.
#[derive(Debug)]
pub(super) enum StepFault {
    /// Another connection has changed the ledger's row, or taken a table.
    GuardFailed,
    /// The server refuses the statement or its values. `context` may name a column, and may contain values.
    Rejected {
        code: String,
        message: String,
        context: String,
    },
    Unavailable(Unavailable),
}

impl From<litepost_sql::SqlFault> for StepFault {
    fn from(fault: litepost_sql::SqlFault) -> Self {
        match fault {
            litepost_sql::SqlFault::Rejected(rejection) => rejection.into(),
            litepost_sql::SqlFault::Unavailable(unavailable) => Self::Unavailable(unavailable),
        }
    }
}

impl From<Rejection> for StepFault {
    fn from(Rejection { code, message, .. }: Rejection) -> Self {
        Self::Rejected { code, message: without_values(&message), context: message }
    }
}

impl From<StepFault> for Error {
    fn from(fault: StepFault) -> Self {
        Self::Target(match fault {
            StepFault::GuardFailed => {
                Unavailable::new(UnavailableKind::Busy, "another process has written this replica")
            }
            StepFault::Rejected { code, message, .. } => {
                Unavailable::new(UnavailableKind::Server, format!("the target refused a statement: {message} ({code})"))
            }
            StepFault::Unavailable(unavailable) => unavailable,
        })
    }
}

/// Removes the value that PostgreSQL quotes after a colon, and MySQL before "for column" or "for key".
fn without_values(message: &str) -> String {
    let value_end = [" for column ", " for key "].iter().find_map(|words| message.rfind(words));
    match (message.find('\''), value_end) {
        (Some(value_start), Some(value_end)) if value_start < value_end => {
            format!("{}{}", message[..value_start].trim_end_matches([' ', ':']), &message[value_end..])
        }
        _ => message.split(": \"").next().unwrap_or(message).to_owned(),
    }
}

pub(super) trait TargetSession: Send {
    fn server(&self) -> &ServerProfile;

    /// Runs a query outside any transaction. PostgreSQL and MySQL return every value as text.
    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault>;

    /// Runs `steps` in the open transaction, or in a new one. After an error the transaction is still open.
    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault>;

    fn run_and_commit(&mut self, steps: &[TransactionStep]) -> Result<(), StepFault> {
        let should_commit = true;
        self.run(steps, should_commit)
    }

    /// Runs `steps`, and leaves the transaction open.
    fn run_uncommitted(&mut self, steps: &[TransactionStep]) -> Result<(), StepFault> {
        let should_commit = false;
        self.run(steps, should_commit)
    }

    fn rollback(&mut self) -> Result<(), StepFault>;

    /// Multiplies the time that [`TargetSession::run`] allows for a statement.
    fn set_timeout_factor(&mut self, _factor: u32) {}

    /// Ends a session that has locked the owner's ledger row and lost its client, where the server would not.
    fn terminate_orphaned_session(&mut self, _owner: &ReplicaOwner, _token: i64) -> Result<(), StepFault> {
        Ok(())
    }
}

/// A field of a catalog query as text; empty for NULL.
pub(super) fn text_at(row: &[SourceValue], index: usize) -> String {
    match row.get(index) {
        Some(SourceValue::Text(bytes) | SourceValue::Blob(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
        Some(SourceValue::Integer(number)) => number.to_string(),
        _ => String::new(),
    }
}

/// A field of a catalog query as an integer; 0 if it is NULL or not a number.
pub(super) fn integer_at(row: &[SourceValue], index: usize) -> i64 {
    text_at(row, index).parse().unwrap_or(0)
}

/// A field of a catalog query as a boolean. NULL, 0 and PostgreSQL's `f` are false.
pub(super) fn bool_at(row: &[SourceValue], index: usize) -> bool {
    !matches!(text_at(row, index).as_str(), "" | "0" | "f")
}

fn timeout_for_steps(steps: &[TransactionStep], usual_timeout: Duration) -> Duration {
    if steps.iter().any(|step| matches!(step, TransactionStep::SlowSql(_))) {
        WHOLE_TABLE_TIMEOUT
    } else {
        usual_timeout
    }
}

/// Drives an asynchronous driver on the calling thread.
struct BlockingRuntime(Option<tokio::runtime::Runtime>);

impl BlockingRuntime {
    fn new() -> Result<Self, StepFault> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime
            .map(|runtime| Self(Some(runtime)))
            .map_err(|error| unavailable(UnavailableKind::Connect, error.to_string()))
    }

    fn block_on<T>(&self, timeout: Duration, work: impl Future<Output = Result<T, StepFault>>) -> Result<T, StepFault> {
        let Self(runtime) = self;
        let answer = runtime
            .as_ref()
            .and_then(|runtime| runtime.block_on(async { tokio::time::timeout(timeout, work).await.ok() }));
        answer.unwrap_or_else(|| {
            Err(unavailable(
                UnavailableKind::Timeout,
                format!("the target did not answer within {} ms", timeout.as_millis()),
            ))
        })
    }
}

impl Drop for BlockingRuntime {
    /// An ordinary drop panics inside an asynchronous task, and waits for a name lookup that has timed out.
    fn drop(&mut self) {
        let Self(runtime) = self;
        if let Some(runtime) = runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(super) fn unavailable(kind: UnavailableKind, message: impl Into<String>) -> StepFault {
    StepFault::Unavailable(Unavailable::new(kind, message.into()))
}
