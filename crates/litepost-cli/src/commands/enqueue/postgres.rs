//! Enqueues in PostgreSQL, through the same calls as an application.

use litepost::{EnqueueError, NewEvent};
use litepost_postgres::refusal;
use litepost_relay::stores::PostgresOutbox;
use litepost_store::{Store, StoreError};
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{Client, IsolationLevel};

use super::producer::{EnqueueOutcome, Producer, ProducerTransaction, enqueue_one_by_one};
use crate::failure::CommandError;

pub(super) struct PostgresProducer {
    client: Client,
    runtime: Runtime,
}

pub(super) fn connect(outbox: &PostgresOutbox) -> Result<PostgresProducer, CommandError> {
    // The runtime has its own thread, so that a dropped transaction is rolled back while the command waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime
        .map_err(|error| CommandError::unexpected(format!("cannot start the async runtime: {error}"), "try again"))?;

    let client = runtime.block_on(outbox.connect());
    let client = client.map_err(|reason| StoreError::Unavailable { doing: "connecting", reason })?;

    // A producer finds an outbox anywhere in its search path, so the store is asked only if there is none.
    let is_missing = runtime.block_on(client.query_typed("SELECT WHERE to_regclass('litepost_outbox') IS NULL", &[]));
    if is_missing.is_ok_and(|rows| !rows.is_empty())
        && let Err(error @ StoreError::OutboxInOtherSchema { .. }) = (&outbox.store() as &dyn Store).read(|_| Ok(()))
    {
        return Err(error.into());
    }
    Ok(PostgresProducer { client, runtime })
}

impl Producer for PostgresProducer {
    fn begin(&mut self) -> Result<Box<dyn ProducerTransaction + '_>, EnqueueError> {
        let builder = self.client.build_transaction().isolation_level(IsolationLevel::ReadCommitted);
        let tx = self.runtime.block_on(builder.start()).map_err(|error| refusal(&error))?;
        Ok(Box::new(PostgresTransaction { tx, runtime: &self.runtime }))
    }
}

struct PostgresTransaction<'a> {
    tx: tokio_postgres::Transaction<'a>,
    runtime: &'a Runtime,
}

impl PostgresTransaction<'_> {
    /// Enqueues all of `events` or none. The transaction stays usable after a refusal.
    fn enqueue_atomically(&self, events: &[&NewEvent]) -> Result<Vec<EnqueueOutcome>, EnqueueError> {
        let results = self.runtime.block_on(litepost_postgres::enqueue_many(&self.tx, events.iter().copied()))?;
        Ok(results.into_iter().map(to_outcome).collect())
    }
}

impl ProducerTransaction for PostgresTransaction<'_> {
    fn enqueue(&mut self, event: &NewEvent) -> Result<EnqueueOutcome, EnqueueError> {
        self.runtime.block_on(litepost_postgres::enqueue(&self.tx, event)).map(to_outcome)
    }

    fn enqueue_each(
        &mut self,
        events: &[&NewEvent],
        should_continue: &dyn Fn(&EnqueueError) -> bool,
    ) -> Vec<Result<EnqueueOutcome, EnqueueError>> {
        match self.enqueue_atomically(events) {
            Ok(outcomes) => outcomes.into_iter().map(Ok).collect(),
            // Nothing was written. Single attempts show which events are refused.
            Err(_) => {
                enqueue_one_by_one(events, should_continue, |event| Ok(self.enqueue_atomically(&[event])?.remove(0)))
            }
        }
    }

    fn commit(self: Box<Self>) -> Result<(), EnqueueError> {
        self.runtime.block_on(self.tx.commit()).map_err(|error| refusal(&error))
    }
}

fn to_outcome(result: litepost_postgres::Enqueued) -> EnqueueOutcome {
    match result {
        litepost_postgres::Enqueued::Written { id, version } => EnqueueOutcome::Written { seq: None, id, version },
        litepost_postgres::Enqueued::Duplicate => EnqueueOutcome::Duplicate,
    }
}
