//! Runs the INSERT through sqlx. `litepost-sqlx` and `litepost-sqlx08` have identical copies of this file.

use litepost::contract::{CANCEL, INSERT, INSERT_NEXT, InsertValue, OutboxInsert};
use litepost::{Cancellation, EnqueueError, Enqueued, NewEvent};
use sqlx::sqlite::{Sqlite, SqliteRow};
use sqlx::{Connection as _, Row as _, Transaction};

/// Writes one event in the transaction. It is delivered once the transaction has committed, and not otherwise.
///
/// If you drop the future before it completes, the event may or may not be in the transaction, so roll that back.
pub async fn enqueue(tx: &mut Transaction<'_, Sqlite>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    require_transaction(tx).await?;
    insert_event(tx, event).await
}

async fn insert_event(tx: &mut Transaction<'_, Sqlite>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    litepost::contract::check_topic(event.topic())?;

    let row = OutboxInsert::new(event);
    let takes_next_version = row.takes_next_version();
    let mut query = sqlx::query::<Sqlite>(if takes_next_version { INSERT_NEXT } else { INSERT });
    for value in row.binds() {
        query = match value {
            InsertValue::Null => query.bind(None::<i64>),
            InsertValue::Integer(number) => query.bind(number),
            InsertValue::Text(text) => query.bind(text.into_owned()),
            InsertValue::Blob(bytes) => query.bind(bytes.to_vec()),
        };
    }

    // The database assigns the version, and returns it with the position. A duplicate returns no row.
    if takes_next_version {
        let rows = query.fetch_all(&mut **tx).await.map_err(|error| to_enqueue_error(&error))?;
        let decode_row = |row: &SqliteRow| -> sqlx::Result<(i64, i64)> { Ok((row.try_get(0)?, row.try_get(1)?)) };
        let seq_and_version = rows.first().map(decode_row).transpose().map_err(|error| to_enqueue_error(&error))?;
        return Ok(row.enqueued_next(seq_and_version));
    }

    let result = query.execute(&mut **tx).await.map_err(|error| to_enqueue_error(&error))?;
    Ok(row.enqueued(result.rows_affected(), result.last_insert_rowid()))
}

/// Writes events in the transaction, all or none: after an error the transaction is as it was before the call.
pub async fn enqueue_many<'e>(
    tx: &mut Transaction<'_, Sqlite>,
    events: impl IntoIterator<Item = &'e NewEvent>,
) -> Result<Vec<Enqueued>, EnqueueError> {
    require_transaction(tx).await?;

    // A transaction within a transaction is a savepoint; dropped without a commit it is rolled back.
    let mut savepoint = tx.begin().await.map_err(|error| to_enqueue_error(&error))?;
    let mut enqueued_events = Vec::new();
    for event in events {
        match insert_event(&mut savepoint, event).await {
            Ok(enqueued) => enqueued_events.push(enqueued),
            Err(error) => {
                // After a full disk SQLite may have rolled back everything, the savepoint included: then this fails,
                // and the first error is the one to report.
                let _ = savepoint.rollback().await;
                return Err(error);
            }
        }
    }

    savepoint.commit().await.map_err(|error| to_enqueue_error(&error))?;
    Ok(enqueued_events)
}

/// Cancels a scheduled event in the transaction, and frees its `dedup_key`. If this returns true and the transaction commits, no
/// destination receives the event. False means that there is no such event, or that it is due or cancelled already.
pub async fn cancel(tx: &mut Transaction<'_, Sqlite>, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    require_transaction(tx).await?;

    let [id, topic, dedup_key] = cancellation.columns();
    let query = sqlx::query::<Sqlite>(CANCEL).bind(id).bind(topic).bind(dedup_key);
    let result = query.execute(&mut **tx).await.map_err(|error| to_enqueue_error(&error))?;
    Ok(result.rows_affected() > 0)
}

/// SQLite rolls a transaction back by itself when the disk is full; sqlx does not notice. Without this check the event
/// would then be committed alone. No statement reports an open transaction, but `BEGIN` fails inside one.
async fn require_transaction(tx: &mut Transaction<'_, Sqlite>) -> Result<(), EnqueueError> {
    match sqlx::query("BEGIN").execute(&mut **tx).await {
        Ok(_) => {
            sqlx::query("ROLLBACK").execute(&mut **tx).await.map_err(|error| to_enqueue_error(&error))?;
            Err(EnqueueError::NoTransaction)
        }
        Err(error) if error.as_database_error().is_some_and(|e| e.message().contains("within a transaction")) => Ok(()),
        Err(error) => Err(to_enqueue_error(&error)),
    }
}

/// Converts a driver error by SQLite's extended result code (0 if it has none) and message, as every producer does.
fn to_enqueue_error(error: &sqlx::Error) -> EnqueueError {
    let Some(database_error) = error.as_database_error() else {
        return EnqueueError::from_sqlite(0, &error.to_string());
    };
    let code = database_error.code().and_then(|code| code.parse().ok()).unwrap_or(0);
    EnqueueError::from_sqlite(code, database_error.message())
}
