//! Keeps the outbox's [record](litepost_store::out_of_order) of the events that a SQL destination applies out of log order.
//!
//! Invariant: such an event is recorded before it is settled. A connection records what an earlier relay could not.

use std::sync::Arc;

use litepost_core::pipeline::OvertakingEvent;
use litepost_core::{Unavailable, UnavailableKind};
use litepost_store::lanes::Lease;
pub use litepost_store::out_of_order::{AppliedTransaction, LedgerStamp, OutOfOrderRecord};
use litepost_store::{LaneWrite, StoreError};
use parking_lot::Mutex;

use crate::sink::SinkContext;
use crate::verdicts::UnwrittenVerdicts;

/// The outcomes that the outbox must record before a lane's next settlement.
#[derive(Clone, Debug, Default)]
pub struct UnrecordedOutcomes(Arc<Mutex<OutcomesToRecord>>);

#[derive(Clone, Debug, Default)]
struct OutcomesToRecord {
    /// Committed transactions.
    transactions: Vec<AppliedTransaction>,
    verdicts: UnwrittenVerdicts,
    overtaking_events: Vec<OvertakingEvent>,
}

impl UnrecordedOutcomes {
    /// The unrecorded state of the lane that `context` belongs to.
    #[must_use]
    pub fn of(context: &SinkContext) -> Self {
        context.unrecorded.clone()
    }

    /// Adds a transaction, which is recorded with the lane's next settlement.
    pub fn push(&self, transaction: AppliedTransaction) {
        self.0.lock().transactions.push(transaction);
    }

    /// Adds events that were delivered after a dead letter of their key.
    pub(crate) fn add_overtaking(&self, events: Vec<OvertakingEvent>) {
        self.0.lock().overtaking_events.extend(events);
    }

    /// Runs `access`, under the lock, on the `where` filter's verdicts that are not written yet.
    pub(crate) fn with_verdicts<T>(&self, access: impl FnOnce(&mut UnwrittenVerdicts) -> T) -> T {
        access(&mut self.0.lock().verdicts)
    }

    /// Writes the pending transactions, and the `where` filter's verdicts, to the outbox. Only the writer's thread
    /// calls this.
    pub(crate) fn write_to(&self, store: &mut dyn LaneWrite, lease: &Lease) -> Result<(), StoreError> {
        // The lane can add more during the writes, so only the items of this copy are removed afterwards.
        let OutcomesToRecord { transactions, verdicts, overtaking_events } = self.0.lock().clone();

        if !transactions.is_empty() {
            store.record_out_of_order(lease, &transactions)?;
            self.0.lock().transactions.drain(..transactions.len());
        }

        if !overtaking_events.is_empty() {
            store.record_overtaking(&lease.destination, &overtaking_events)?;
            self.0.lock().overtaking_events.drain(..overtaking_events.len());
        }

        let verdict_list = verdicts.to_vec();
        if !verdict_list.is_empty() {
            store.record_left_out(lease, &verdict_list)?;
        }
        self.0.lock().verdicts.remove_written(&verdicts);
        Ok(())
    }
}

/// Writes the lane's unrecorded outcomes to the outbox, then reads its record of the transactions out of log order.
pub(crate) async fn flush_and_read(context: &SinkContext) -> Result<OutOfOrderRecord, Unavailable> {
    let (Some(writer), Some(lease)) = (&context.writer, context.lease.clone()) else {
        return Ok(OutOfOrderRecord::default());
    };

    let unrecorded = UnrecordedOutcomes::of(context);
    let request = writer.call(move |store| {
        unrecorded.write_to(store, &lease)?;
        store.out_of_order(&lease.destination)
    });

    request
        .await
        .map_err(|error| error.to_outage(UnavailableKind::Busy, "the outbox's record of retried events is unavailable"))
}

/// Writes to the outbox those of the ledger's `transactions` that `record` lacks. Each is identified by a stamp.
/// Returns the stamp that marks the last recovery of lost data, if no lane has written it to the ledger yet.
pub(crate) async fn record_missing_transactions(
    context: &SinkContext,
    record: &OutOfOrderRecord,
    mut transactions: Vec<AppliedTransaction>,
) -> Result<Option<i64>, Unavailable> {
    transactions.retain(|(stamp, _)| !record.has(stamp));
    if transactions.is_empty() {
        return Ok(record.due_stamp());
    }

    context.unrecorded.0.lock().transactions.extend(transactions);
    flush_and_read(context).await.map(|updated_record| updated_record.due_stamp())
}

/// Records the lane's transactions without waiting for its next settlement.
pub async fn record_now(context: &SinkContext) -> Result<(), Unavailable> {
    flush_and_read(context).await.map(drop)
}
