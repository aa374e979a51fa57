//! Writes and cancels events in the caller's tokio-postgres transaction.
//!
//! Invariant: no statement is prepared by name, so a pooler in transaction mode works.

use litepost::{Cancellation, EnqueueError, NewEvent};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use crate::contract::{CANCEL, ENQUEUE, ENQUEUE_MANY, Enqueued, InsertBatch, OutboxInsert, explain};
use crate::db::{Param, typed_params};

/// Writes one event in the transaction. It is delivered once the transaction has committed, and not otherwise.
///
/// Lock or update the aggregate's row first, so that its events keep their order. After an error, PostgreSQL has aborted the
/// transaction, and a commit rolls it back; use [`enqueue_many`] to continue after a refusal.
///
/// ```no_run
/// # async fn order(client: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use litepost_postgres::{NewEvent, enqueue};
///
/// let tx = client.transaction().await?;
/// tx.execute("INSERT INTO orders (id, total) VALUES (501, 4999)", &[]).await?;
/// enqueue(&tx, &NewEvent::new("orders", r#"{"total":4999}"#).key("501").kind("OrderCreated")).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
pub async fn enqueue(tx: &Transaction<'_>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    insert_one(tx, &OutboxInsert::new(event)).await
}

async fn insert_one(tx: &Transaction<'_>, row: &OutboxInsert) -> Result<Enqueued, EnqueueError> {
    litepost::contract::check_topic(&row.topic)?;

    let values = insert_params(row);
    let values = typed_params(&values);
    let rows = tx.query_typed(ENQUEUE, &values).await.map_err(|error| refusal(&error))?;
    decode_enqueued(rows.first().ok_or(EnqueueError::NotMigrated)?)
}

async fn insert_batch(tx: &Transaction<'_>, batch: InsertBatch) -> Result<Vec<Enqueued>, EnqueueError> {
    match batch {
        InsertBatch::One(row) => Ok(vec![insert_one(tx, &row).await?]),
        InsertBatch::Many(events) => {
            let rows = tx.query_typed(ENQUEUE_MANY, &[(&events, Type::TEXT)]).await.map_err(|error| refusal(&error))?;
            rows.iter().map(decode_enqueued).collect()
        }
    }
}

/// Writes events in the transaction, all or none: after a refusal, the transaction is as it was before the call.
pub async fn enqueue_many<'a>(
    tx: &Transaction<'_>,
    events: impl IntoIterator<Item = &'a NewEvent>,
) -> Result<Vec<Enqueued>, EnqueueError> {
    tx.batch_execute("SAVEPOINT litepost_events").await.map_err(|error| refusal(&error))?;

    let mut enqueued_events = Vec::new();
    for batch in InsertBatch::divide(events) {
        match insert_batch(tx, batch).await {
            Ok(enqueued) => enqueued_events.extend(enqueued),
            Err(error) => {
                // If this fails too, the connection is lost, which the first error says.
                let _ = tx.batch_execute("ROLLBACK TO litepost_events; RELEASE litepost_events").await;
                return Err(error);
            }
        }
    }

    tx.batch_execute("RELEASE litepost_events").await.map_err(|error| refusal(&error))?;
    Ok(enqueued_events)
}

/// Cancels a scheduled event in the transaction, and frees its `dedup_key`. If this returns true and the transaction commits, no
/// destination receives the event. False means that there is no such event, or that it is due or cancelled already.
pub async fn cancel(tx: &Transaction<'_>, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    let [id, topic, dedup_key] = cancellation.columns();
    let values: [&dyn Param; 3] = [&id, &topic, &dedup_key];
    let values = typed_params(&values);
    let changed_rows = tx.execute_typed(CANCEL, &values).await.map_err(|error| refusal(&error))?;
    Ok(changed_rows > 0)
}

fn insert_params(row: &OutboxInsert) -> [&dyn Param; 13] {
    [
        &row.topic,
        &row.payload,
        &row.is_binary,
        &row.key,
        &row.kind,
        &row.headers,
        &row.version,
        &row.next_version,
        &row.dedup_key,
        &row.source,
        &row.deliver_after,
        &row.expires_at,
        &row.id,
    ]
}

fn decode_enqueued(row: &tokio_postgres::Row) -> Result<Enqueued, EnqueueError> {
    let decode_id_and_version = || Ok(Enqueued::from_row(row.try_get(0)?, row.try_get(1)?));
    decode_id_and_version().map_err(|error: tokio_postgres::Error| refusal(&error))
}

/// Converts a driver error. It uses only the primary message, because the detail may quote the event.
pub fn refusal(error: &tokio_postgres::Error) -> EnqueueError {
    const CONNECTION_FAILURE: &str = "08006";

    match error.as_db_error() {
        Some(error) => explain(error.code().code(), error.message()),
        None => explain(CONNECTION_FAILURE, &error.to_string()),
    }
}
