//! Enqueues in PostgreSQL, through the same calls as an application.

use litepost::{EnqueueError, NewEvent};
use litepost_postgres::refusal;
use litepost_relay::stores::PostgresOutbox;
use litepost_store::StoreError;
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{Client, IsolationLevel};

use super::producer::{EnqueueOutcome, Producer, ProducerTransaction, one_by_one};
use crate::failure::CommandError;

pub(super) struct PostgresProducer {
    client: Client,
    runtime: Runtime,
}

pub(super) fn connect(outbox: &PostgresOutbox) -> Result<PostgresProducer, CommandError> {
    // Its own thread, so that a dropped transaction is rolled back while the command waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime
        .map_err(|error| CommandError::unexpected(format!("cannot start the async runtime: {error}"), "try again"))?;
    let client = runtime.block_on(outbox.connect());
    Ok(PostgresProducer {
        client: client.map_err(|reason| StoreError::Unavailable { doing: "connecting", reason })?,
        runtime,
    })
}

impl Producer for PostgresProducer {
    fn begin(&mut self) -> Result<Box<dyn ProducerTransaction + '_>, EnqueueError> {
        let begin = self.client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start();
        Ok(Box::new(PostgresTransaction {
            tx: self.runtime.block_on(begin).map_err(|error| refusal(&error))?,
            runtime: &self.runtime,
        }))
    }
}

struct PostgresTransaction<'a> {
    tx: tokio_postgres::Transaction<'a>,
    runtime: &'a Runtime,
}

impl PostgresTransaction<'_> {
    /// All of `events` or none; the transaction stays usable after a refusal.
    fn attempt(&self, events: &[&NewEvent]) -> Result<Vec<EnqueueOutcome>, EnqueueError> {
        let results = self.runtime.block_on(litepost_postgres::enqueue_many(&self.tx, events.iter().copied()))?;
        Ok(results.into_iter().map(enqueued).collect())
    }
}

impl ProducerTransaction for PostgresTransaction<'_> {
    fn enqueue(&mut self, event: &NewEvent) -> Result<EnqueueOutcome, EnqueueError> {
        self.runtime.block_on(litepost_postgres::enqueue(&self.tx, event)).map(enqueued)
    }

    fn enqueue_each(
        &mut self,
        events: &[&NewEvent],
        continues: &dyn Fn(&EnqueueError) -> bool,
    ) -> Vec<Result<EnqueueOutcome, EnqueueError>> {
        match self.attempt(events) {
            Ok(results) => results.into_iter().map(Ok).collect(),
            Err(_) => one_by_one(events, continues, |event| Ok(self.attempt(&[event])?.remove(0))),
        }
    }

    fn commit(self: Box<Self>) -> Result<(), EnqueueError> {
        self.runtime.block_on(self.tx.commit()).map_err(|error| refusal(&error))
    }
}

fn enqueued(result: litepost_postgres::Enqueued) -> EnqueueOutcome {
    match result {
        litepost_postgres::Enqueued::Written { id, version } => EnqueueOutcome::Written { seq: None, id, version },
        litepost_postgres::Enqueued::Duplicate => EnqueueOutcome::Duplicate,
    }
}
