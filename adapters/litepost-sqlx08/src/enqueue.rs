//! Runs the INSERT through sqlx. `litepost-sqlx` and `litepost-sqlx08` have identical copies of this file.

use litepost::contract::{CANCEL, INSERT, INSERT_NEXT, InsertValue, OutboxInsert};
use litepost::{Cancellation, EnqueueError, Enqueued, NewEvent};
use sqlx::sqlite::{Sqlite, SqliteRow};
use sqlx::{Connection as _, Row as _, Transaction};

/// Writes one event in the transaction. It is delivered once the transaction has committed, and not otherwise.
///
/// The future must be driven to its end: one that is dropped on the way leaves it open whether the event is in the
/// transaction; roll that back.
pub async fn enqueue(tx: &mut Transaction<'_, Sqlite>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    require_transaction(tx).await?;
    write(tx, event).await
}

async fn write(tx: &mut Transaction<'_, Sqlite>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    litepost::contract::check_topic(event.topic())?;
    let row = OutboxInsert::new(event);
    let next = row.takes_next_version();
    let mut query = sqlx::query::<Sqlite>(if next { INSERT_NEXT } else { INSERT });
    for value in row.binds() {
        query = match value {
            InsertValue::Null => query.bind(None::<i64>),
            InsertValue::Integer(number) => query.bind(number),
            InsertValue::Text(text) => query.bind(text.into_owned()),
            InsertValue::Blob(bytes) => query.bind(bytes.to_vec()),
        };
    }
    if next {
        let returned = query.fetch_all(&mut **tx).await.map_err(|error| explain(&error))?;
        let read = |row: &SqliteRow| -> sqlx::Result<(i64, i64)> { Ok((row.try_get(0)?, row.try_get(1)?)) };
        let returned = returned.first().map(read).transpose().map_err(|error| explain(&error))?;
        return Ok(row.enqueued_next(returned));
    }
    let done = query.execute(&mut **tx).await.map_err(|error| explain(&error))?;
    Ok(row.enqueued(done.rows_affected(), done.last_insert_rowid()))
}

/// Writes events in the transaction, all or none: after an error the transaction is as it was before the call.
pub async fn enqueue_many<'e>(
    tx: &mut Transaction<'_, Sqlite>,
    events: impl IntoIterator<Item = &'e NewEvent>,
) -> Result<Vec<Enqueued>, EnqueueError> {
    require_transaction(tx).await?;
    // A transaction within a transaction is a savepoint; dropped without a commit it is rolled back.
    let mut savepoint = tx.begin().await.map_err(|error| explain(&error))?;
    let mut written = Vec::new();
    for event in events {
        match write(&mut savepoint, event).await {
            Ok(one) => written.push(one),
            Err(error) => {
                // After a full disk SQLite may have rolled back everything, the savepoint included: then this fails,
                // and the error that is told stays the first one.
                let _ = savepoint.rollback().await;
                return Err(error);
            }
        }
    }
    savepoint.commit().await.map_err(|error| explain(&error))?;
    Ok(written)
}

/// Cancels a scheduled event in the transaction, and frees its `dedup_key`. If this returns true and the transaction commits, no
/// destination receives the event. False means that there is no such event, or that it is due or cancelled already.
pub async fn cancel(tx: &mut Transaction<'_, Sqlite>, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    require_transaction(tx).await?;
    let [id, topic, dedup_key] = cancellation.columns();
    let query = sqlx::query::<Sqlite>(CANCEL).bind(id).bind(topic).bind(dedup_key);
    Ok(query.execute(&mut **tx).await.map_err(|error| explain(&error))?.rows_affected() > 0)
}

/// SQLite rolls a transaction back by itself when the disk is full; sqlx does not notice. Without this check the event
/// would then be committed alone. SQLite has no statement that asks; but inside a transaction it refuses another one.
async fn require_transaction(tx: &mut Transaction<'_, Sqlite>) -> Result<(), EnqueueError> {
    match sqlx::query("BEGIN").execute(&mut **tx).await {
        Ok(_) => {
            sqlx::query("ROLLBACK").execute(&mut **tx).await.map_err(|error| explain(&error))?;
            Err(EnqueueError::NoTransaction)
        }
        Err(error) if error.as_database_error().is_some_and(|e| e.message().contains("within a transaction")) => Ok(()),
        Err(error) => Err(explain(&error)),
    }
}

/// The same errors as every other way in, from SQLite's extended result code and message.
fn explain(error: &sqlx::Error) -> EnqueueError {
    let Some(database) = error.as_database_error() else {
        return EnqueueError::from_sqlite(0, &error.to_string());
    };
    let code = database.code().and_then(|code| code.parse().ok()).unwrap_or(0);
    EnqueueError::from_sqlite(code, database.message())
}
