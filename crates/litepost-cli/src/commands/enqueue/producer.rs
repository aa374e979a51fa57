//! Transactions that enqueue, in either store.

use litepost::failpoint::{self, Failpoint};
use litepost::{EnqueueError, NewEvent};
use litepost_core::Seq;
use rusqlite::{Connection, TransactionBehavior};

/// The result of an accepted event.
pub(super) enum EnqueueOutcome {
    /// PostgreSQL assigns the position after the commit.
    Written {
        seq: Option<Seq>,
        id: String,
        version: Option<i64>,
    },
    Duplicate,
}

/// A connection that may enqueue.
pub(super) trait Producer {
    fn begin(&mut self) -> Result<Box<dyn ProducerTransaction + '_>, EnqueueError>;
}

/// Rolled back when dropped.
pub(super) trait ProducerTransaction {
    /// After an error, the transaction must be dropped.
    fn enqueue(&mut self, event: &NewEvent) -> Result<EnqueueOutcome, EnqueueError>;

    /// Returns the result of each event, up to the first error for which `should_continue` is false. The transaction
    /// keeps the events that were accepted.
    fn enqueue_each(
        &mut self,
        events: &[&NewEvent],
        should_continue: &dyn Fn(&EnqueueError) -> bool,
    ) -> Vec<Result<EnqueueOutcome, EnqueueError>> {
        enqueue_one_by_one(events, should_continue, |event| self.enqueue(event))
    }

    fn commit(self: Box<Self>) -> Result<(), EnqueueError>;
}

/// Calls `enqueue` for each event and returns the results, up to the first error for which `should_continue` is false.
pub(super) fn enqueue_one_by_one(
    events: &[&NewEvent],
    should_continue: &dyn Fn(&EnqueueError) -> bool,
    mut enqueue: impl FnMut(&NewEvent) -> Result<EnqueueOutcome, EnqueueError>,
) -> Vec<Result<EnqueueOutcome, EnqueueError>> {
    let mut results = Vec::with_capacity(events.len());
    for event in events {
        let result = enqueue(event);
        let should_stop = result.as_ref().is_err_and(|error| !should_continue(error));
        results.push(result);
        if should_stop {
            break;
        }
    }
    results
}

/// Commits `tx`. In tests, the failpoints simulate a failed commit, and a successful one whose answer is lost.
pub(super) fn commit(tx: Box<dyn ProducerTransaction + '_>) -> Result<(), EnqueueError> {
    if failpoint::hit(Failpoint::EnqueueBeforeCommit) {
        return Err(EnqueueError::Busy);
    }
    tx.commit()?;
    if failpoint::hit(Failpoint::EnqueueAfterCommit) {
        return Err(EnqueueError::Busy);
    }
    Ok(())
}

/// Whether the transaction whose commit failed with `error` may be committed anyway.
pub(super) fn may_have_committed(error: &EnqueueError) -> bool {
    matches!(error, EnqueueError::NotSynced { .. } | EnqueueError::Postgres { .. })
}

impl Producer for Connection {
    fn begin(&mut self) -> Result<Box<dyn ProducerTransaction + '_>, EnqueueError> {
        Ok(Box::new(self.transaction_with_behavior(TransactionBehavior::Immediate)?))
    }
}

/// SQLite undoes only the statement that it refuses.
impl ProducerTransaction for rusqlite::Transaction<'_> {
    fn enqueue(&mut self, event: &NewEvent) -> Result<EnqueueOutcome, EnqueueError> {
        Ok(match litepost::enqueue(&*self, event)? {
            litepost::Enqueued::Written { seq, id, version } => EnqueueOutcome::Written { seq: Some(seq), id, version },
            litepost::Enqueued::Duplicate => EnqueueOutcome::Duplicate,
        })
    }

    fn commit(self: Box<Self>) -> Result<(), EnqueueError> {
        Ok(rusqlite::Transaction::commit(*self)?)
    }
}
