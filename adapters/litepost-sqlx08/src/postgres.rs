//! Writes events in a sqlx transaction on PostgreSQL.
//!
//! The statement, its values and the errors are those of [`litepost_postgres::contract`]. No statement is prepared by name, so a
//! pooler in transaction mode works.
//!
//! ```no_run
//! # async fn order(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
//! use litepost_sqlx::NewEvent;
//! use litepost_sqlx::postgres::enqueue;
//!
//! let mut tx = pool.begin().await?;
//! sqlx::query("INSERT INTO orders (id, total) VALUES (501, 4999)").execute(&mut *tx).await?;
//! enqueue(&mut tx, &NewEvent::new("orders", r#"{"total":4999}"#).key("501").kind("OrderCreated")).await?;
//! tx.commit().await?;
//! # Ok(()) }
//! ```

use litepost::{Cancellation, EnqueueError, NewEvent};
pub use litepost_postgres::contract::Enqueued;
use litepost_postgres::contract::{self, CANCEL, ENQUEUE, ENQUEUE_MANY, InsertBatch, OutboxInsert};
use sqlx::postgres::PgRow;
use sqlx::{Executor as _, PgConnection, Postgres, Row as _, Transaction};

/// Writes one event in the transaction. It is delivered once the transaction has committed, and not otherwise.
///
/// Lock or update the aggregate's row first, so that its events keep their order. The call uses a savepoint, so the transaction is
/// still usable after a refusal. If you drop the future before it completes, roll the transaction back.
pub async fn enqueue(tx: &mut Transaction<'_, Postgres>, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
    execute_raw(tx, SAVEPOINT).await?;
    let result = insert_event(tx, OutboxInsert::new(event)).await;
    finish_savepoint(tx, result).await
}

/// Writes events in the transaction, all or none, with one savepoint for all of them.
pub async fn enqueue_many<'e>(
    tx: &mut Transaction<'_, Postgres>,
    events: impl IntoIterator<Item = &'e NewEvent>,
) -> Result<Vec<Enqueued>, EnqueueError> {
    execute_raw(tx, SAVEPOINT).await?;

    let mut enqueued_events = Vec::new();
    for batch in InsertBatch::divide(events) {
        match insert_batch(tx, batch).await {
            Ok(enqueued) => enqueued_events.extend(enqueued),
            Err(error) => return finish_savepoint(tx, Err(error)).await,
        }
    }

    finish_savepoint(tx, Ok(enqueued_events)).await
}

/// Cancels a scheduled event in the transaction, and frees its `dedup_key`. If this returns true and the transaction commits, no
/// destination receives the event. False means that there is no such event, or that it is due or cancelled already.
pub async fn cancel(tx: &mut Transaction<'_, Postgres>, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    execute_raw(tx, SAVEPOINT).await?;

    let [id, topic, dedup_key] = cancellation.columns();
    let query = sqlx::query::<Postgres>(CANCEL).persistent(false).bind(id).bind(topic).bind(dedup_key);
    let was_cancelled = query.execute(&mut **tx).await.map(|result| result.rows_affected() > 0);

    finish_savepoint(tx, was_cancelled.map_err(|error| to_enqueue_error(&error))).await
}

// Not `Transaction::begin`: when its savepoint is refused, sqlx rolls back the caller's transaction.
const SAVEPOINT: &str = "SAVEPOINT litepost";

/// Keeps or undoes everything since the savepoint.
async fn finish_savepoint<T>(
    connection: &mut PgConnection,
    result: Result<T, EnqueueError>,
) -> Result<T, EnqueueError> {
    if result.is_ok() {
        execute_raw(connection, "RELEASE litepost").await?;
    } else {
        // If the connection is lost, the first error is the one to report.
        let _ = execute_raw(connection, "ROLLBACK TO litepost; RELEASE litepost").await;
    }
    result
}

async fn execute_raw(connection: &mut PgConnection, sql: &'static str) -> Result<(), EnqueueError> {
    connection.execute(sqlx::raw_sql(sql)).await.map(drop).map_err(|error| to_enqueue_error(&error))
}

async fn insert_batch(connection: &mut PgConnection, batch: InsertBatch) -> Result<Vec<Enqueued>, EnqueueError> {
    match batch {
        InsertBatch::One(row) => Ok(vec![insert_event(connection, *row).await?]),
        InsertBatch::Many(events) => {
            let query = sqlx::query::<Postgres>(ENQUEUE_MANY).persistent(false).bind(events);
            let returned_rows = query.fetch_all(connection).await.map_err(|error| to_enqueue_error(&error))?;
            returned_rows.iter().map(decode_enqueued).collect()
        }
    }
}

async fn insert_event(connection: &mut PgConnection, row: OutboxInsert) -> Result<Enqueued, EnqueueError> {
    litepost::contract::check_topic(&row.topic)?;

    // A statement that is not persistent is not prepared by name, so a pooler in transaction mode works.
    let query = sqlx::query::<Postgres>(ENQUEUE)
        .persistent(false)
        .bind(row.topic)
        .bind(row.payload)
        .bind(row.is_binary)
        .bind(row.key)
        .bind(row.kind)
        .bind(row.headers)
        .bind(row.version)
        .bind(row.next_version)
        .bind(row.dedup_key)
        .bind(row.source)
        .bind(row.deliver_after)
        .bind(row.expires_at)
        .bind(row.id);

    decode_enqueued(&query.fetch_one(connection).await.map_err(|error| to_enqueue_error(&error))?)
}

fn decode_enqueued(returned_row: &PgRow) -> Result<Enqueued, EnqueueError> {
    let id = returned_row.try_get(0).map_err(|error| to_enqueue_error(&error))?;
    let version = returned_row.try_get(1).map_err(|error| to_enqueue_error(&error))?;
    Ok(Enqueued::from_row(id, version))
}

fn to_enqueue_error(error: &sqlx::Error) -> EnqueueError {
    const CONNECTION_FAILURE: &str = "08006";

    match error.as_database_error() {
        Some(database_error) => contract::explain(&database_error.code().unwrap_or_default(), database_error.message()),
        None => contract::explain(CONNECTION_FAILURE, &error.to_string()),
    }
}
