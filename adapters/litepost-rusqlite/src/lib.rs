//! Writes litepost events in a transaction of the application's own rusqlite, 0.32 or later.
//!
//! The crate `litepost` needs rusqlite 0.39 and bundles SQLite. This one accepts older versions and leaves the choice of
//! SQLite to the application. The statement, its values and the errors come from [`litepost::contract`].

use litepost::contract::{CANCEL, INSERT, INSERT_NEXT, InsertValue, OutboxInsert};
pub use litepost::{Cancellation, EnqueueError, Enqueued, NewEvent, NewPayload};
use rusqlite::types::Null;
use rusqlite::{Connection, ToSql, params_from_iter};

/// Writes one event, which is delivered only if the transaction commits.
///
/// Pass a `Transaction`, a `Savepoint`, or a connection on which `BEGIN` was run. Without an open transaction, this
/// returns [`EnqueueError::NoTransaction`].
pub fn enqueue(tx: &Connection, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    require_transaction(tx)?;
    litepost::contract::check_topic(event.topic())?;
    insert_event(tx, OutboxInsert::new(event)).map_err(to_enqueue_error)
}

/// Writes all of the events or none: after an error, the transaction is as it was before the call.
pub fn enqueue_many<'e>(
    tx: &Connection,
    events: impl IntoIterator<Item = &'e NewEvent>,
) -> Result<Vec<Enqueued>, EnqueueError> {
    require_transaction(tx)?;
    tx.execute_batch("SAVEPOINT litepost_enqueue_many").map_err(to_enqueue_error)?;
    let result: Result<Vec<_>, _> = events.into_iter().map(|event| enqueue(tx, event)).collect();

    // SQLite may have rolled the whole transaction back by itself, and then the savepoint is gone.
    if result.is_ok() {
        tx.execute_batch("RELEASE litepost_enqueue_many").map_err(to_enqueue_error)?;
    } else if !tx.is_autocommit() {
        tx.execute_batch("ROLLBACK TO litepost_enqueue_many; RELEASE litepost_enqueue_many")
            .map_err(to_enqueue_error)?;
    }
    result
}

/// Cancels a scheduled event in the transaction, and frees its `dedup_key`. If this returns true and the transaction commits, no
/// destination receives the event. False means that there is no such event, or that it is due or cancelled already.
pub fn cancel(tx: &Connection, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    require_transaction(tx)?;
    let changed_rows = tx.prepare_cached(CANCEL).and_then(|mut statement| statement.execute(cancellation.columns()));
    Ok(changed_rows.map_err(to_enqueue_error)? > 0)
}

/// SQLite rolls back by itself when the disk is full. Without this check, the event would then be committed alone.
fn require_transaction(tx: &Connection) -> Result<(), EnqueueError> {
    if tx.is_autocommit() { Err(EnqueueError::NoTransaction) } else { Ok(()) }
}

fn insert_event(tx: &Connection, row: OutboxInsert<'_>) -> rusqlite::Result<Enqueued> {
    let binds = row.binds();
    let values = params_from_iter(binds.iter().map(as_sql_value));

    // The database assigns the version, and returns it with the position. A duplicate returns no row.
    if row.takes_next_version() {
        let mut statement = tx.prepare_cached(INSERT_NEXT)?;
        let seqs_and_versions = statement.query_map(values, |row| Ok((row.get(0)?, row.get(1)?)))?;
        let mut seqs_and_versions: Vec<(i64, i64)> = seqs_and_versions.collect::<Result<_, _>>()?;
        return Ok(row.enqueued_next(seqs_and_versions.pop()));
    }

    let changed_rows = tx.prepare_cached(INSERT)?.execute(values)?;
    Ok(row.enqueued(changed_rows as u64, tx.last_insert_rowid()))
}

fn as_sql_value<'a>(bind: &'a InsertValue<'_>) -> &'a dyn ToSql {
    match bind {
        InsertValue::Null => &Null,
        InsertValue::Integer(number) => number,
        InsertValue::Text(text) => text,
        InsertValue::Blob(bytes) => bytes,
    }
}

#[allow(clippy::useless_conversion, reason = "the code is a NonZero from rusqlite 0.44 on")]
fn to_enqueue_error(error: rusqlite::Error) -> EnqueueError {
    let code = error.sqlite_error().map_or(0, |failure| i32::from(failure.extended_code));
    match error {
        rusqlite::Error::SqliteFailure(_, Some(message)) => EnqueueError::from_sqlite(code, &message),
        other => EnqueueError::from_sqlite(code, &other.to_string()),
    }
}
