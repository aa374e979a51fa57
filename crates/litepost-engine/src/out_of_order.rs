//! Keeps the outbox's [record](litepost_store::out_of_order) of the events that a SQL destination applies out of log order.
//!
//! Invariant: such an event is recorded before it is settled. A connection records what an earlier relay could not.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost_core::{Unavailable, UnavailableKind};
use litepost_store::lanes::Lease;
pub use litepost_store::out_of_order::{AppliedTransaction, LedgerStamp, OutOfOrderRecord};
use litepost_store::{LaneWrite, StoreError};

use crate::sink::SinkContext;
use crate::verdicts::UnwrittenVerdicts;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    AppliedTransaction as Applied, LedgerStamp as Stamp, OutOfOrderRecord as Record, UnrecordedOutcomes as Unrecorded,
};

/// What the outbox must record before a lane's next settlement.
#[derive(Clone, Debug, Default)]
pub struct UnrecordedOutcomes(Arc<Mutex<OutcomesToRecord>>);

#[derive(Clone, Debug, Default)]
struct OutcomesToRecord {
    /// Committed transactions.
    applied: Vec<AppliedTransaction>,
    left_out: UnwrittenVerdicts,
}

impl UnrecordedOutcomes {
    /// The unrecorded state of the lane that `context` belongs to.
    #[must_use]
    pub fn of(context: &SinkContext) -> Self {
        context.log.context.unrecorded.clone()
    }

    /// Adds a transaction, which is recorded with the lane's next settlement.
    pub fn push(&self, applied: AppliedTransaction) {
        self.lock().applied.push(applied);
    }

    pub(crate) fn with_verdicts<T>(&self, change: impl FnOnce(&mut UnwrittenVerdicts) -> T) -> T {
        change(&mut self.lock().left_out)
    }

    /// Writes the pending transactions and verdicts to the outbox. Only the writer's thread calls this.
    pub(crate) fn record(&self, store: &mut dyn LaneWrite, lease: &Lease) -> Result<(), StoreError> {
        let OutcomesToRecord { applied, left_out } = self.lock().clone();
        if !applied.is_empty() {
            store.record_out_of_order(lease, &applied)?;
            self.lock().applied.drain(..applied.len());
        }
        let verdicts = left_out.verdicts();
        if !verdicts.is_empty() {
            store.record_left_out(lease, &verdicts)?;
        }
        self.lock().left_out.remove(&left_out);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, OutcomesToRecord> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Brings the outbox's record up to date, and reads it.
pub(crate) async fn read(context: &SinkContext) -> Result<OutOfOrderRecord, Unavailable> {
    let (Some(writer), Some(lease)) = (&context.log.context.writer, context.log.context.lease.clone()) else {
        return Ok(OutOfOrderRecord::default());
    };
    let unrecorded = UnrecordedOutcomes::of(context);
    let read = writer.call(move |store| {
        unrecorded.record(store, &lease)?;
        store.out_of_order(&lease.destination)
    });
    read.await.map_err(|error| {
        Unavailable::new(
            UnavailableKind::Busy,
            format!("the outbox's record of retried events is unavailable: {error}"),
        )
    })
}

/// Records the transactions among `applied` that `record` lacks, and returns [`OutOfOrderRecord::due_stamp`].
pub(crate) async fn catch_up(
    context: &SinkContext,
    record: &OutOfOrderRecord,
    mut applied: Vec<AppliedTransaction>,
) -> Result<Option<i64>, Unavailable> {
    applied.retain(|(stamp, _)| !record.has(stamp));
    if applied.is_empty() {
        return Ok(record.due_stamp());
    }
    context.log.context.unrecorded.lock().applied.extend(applied);
    read(context).await.map(|record| record.due_stamp())
}

/// Records the lane's transactions without waiting for its next settlement.
pub async fn record_now(context: &SinkContext) -> Result<(), Unavailable> {
    read(context).await.map(drop)
}
