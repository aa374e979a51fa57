//! Enqueues in PostgreSQL, through the same calls as an application.

use litepost::{EnqueueError, NewEvent};
use litepost_postgres::refusal;
use litepost_relay::stores::PostgresOutbox;
use litepost_store::StoreError;
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{Client, IsolationLevel};

use super::producer::{Enqueued, Producer, Transaction, one_by_one};
use crate::failure::Failure;

pub(super) struct Connection {
    client: Client,
    runtime: Runtime,
}

pub(super) fn connect(outbox: &PostgresOutbox) -> Result<Connection, Failure> {
    // Its own thread, so that a dropped transaction is rolled back while the command waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime
        .map_err(|error| Failure::unexpected(format!("cannot start the async runtime: {error}"), "try again"))?;
    let client = runtime.block_on(outbox.connect());
    Ok(Connection {
        client: client.map_err(|reason| StoreError::Unavailable { doing: "connecting", reason })?,
        runtime,
    })
}

impl Producer for Connection {
    fn begin(&mut self) -> Result<Box<dyn Transaction + '_>, EnqueueError> {
        let begin = self.client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start();
        Ok(Box::new(Open {
            tx: self.runtime.block_on(begin).map_err(|error| refusal(&error))?,
            runtime: &self.runtime,
        }))
    }
}

struct Open<'a> {
    tx: tokio_postgres::Transaction<'a>,
    runtime: &'a Runtime,
}

impl Open<'_> {
    /// All of `events` or none; the transaction stays usable after a refusal.
    fn attempt(&self, events: &[&NewEvent]) -> Result<Vec<Enqueued>, EnqueueError> {
        let results = self.runtime.block_on(litepost_postgres::enqueue_many(&self.tx, events.iter().copied()))?;
        Ok(results.into_iter().map(enqueued).collect())
    }
}

impl Transaction for Open<'_> {
    fn enqueue(&mut self, event: &NewEvent) -> Result<Enqueued, EnqueueError> {
        self.runtime.block_on(litepost_postgres::enqueue(&self.tx, event)).map(enqueued)
    }

    fn enqueue_each(
        &mut self,
        events: &[&NewEvent],
        continues: &dyn Fn(&EnqueueError) -> bool,
    ) -> Vec<Result<Enqueued, EnqueueError>> {
        match self.attempt(events) {
            Ok(results) => results.into_iter().map(Ok).collect(),
            Err(_) => one_by_one(events, continues, |event| Ok(self.attempt(&[event])?.remove(0))),
        }
    }

    fn commit(self: Box<Self>) -> Result<(), EnqueueError> {
        self.runtime.block_on(self.tx.commit()).map_err(|error| refusal(&error))
    }
}

fn enqueued(result: litepost_postgres::Enqueued) -> Enqueued {
    match result {
        litepost_postgres::Enqueued::Written { id, version } => Enqueued::Written { seq: None, id, version },
        litepost_postgres::Enqueued::Duplicate => Enqueued::Duplicate,
    }
}
