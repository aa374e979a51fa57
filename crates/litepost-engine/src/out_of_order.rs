//! Keeps the outbox's [record](litepost_store::out_of_order) of the events that a SQL destination applies out of log order.
//!
//! Invariant: such an event is recorded before it is settled. A connection records what an earlier relay could not.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost_core::{Seq, Unavailable, UnavailableKind};
use litepost_store::lanes::Lease;
pub use litepost_store::out_of_order::{Applied, Record, Stamp};
use litepost_store::{LaneWrite, StoreError};

use crate::loss;
use crate::sink::{SinkContext, SinkFactory};

/// What went wrong when a lane's stamp is behind.
pub const LOSS: &str = "the destination has lost data: its ledger lacks transactions that were out of log order, such as \
    retries and scheduled events";

/// The transactions of a lane that are committed and not recorded yet.
#[derive(Clone, Debug, Default)]
pub struct Unrecorded(Arc<Mutex<Vec<Applied>>>);

impl Unrecorded {
    /// Those of the lane that `context` belongs to.
    #[must_use]
    pub fn of(context: &SinkContext) -> Self {
        context.log.unrecorded.clone()
    }

    /// Adds a transaction, which is recorded with the lane's next settlement.
    pub fn push(&self, applied: Applied) {
        self.lock().push(applied);
    }

    /// Writes them to the outbox. Only the writer's thread calls this.
    pub(crate) fn record(&self, store: &mut dyn LaneWrite, lease: &Lease) -> Result<(), StoreError> {
        let applied = self.lock().clone();
        if !applied.is_empty() {
            store.record_out_of_order(lease, &applied)?;
            self.lock().drain(..applied.len());
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Applied>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Brings the outbox's record up to date, and reads it.
async fn read(context: &SinkContext) -> Result<Record, Unavailable> {
    let (Some(writer), Some(lease)) = (&context.log.writer, context.log.lease.clone()) else {
        return Ok(Record::default());
    };
    let unrecorded = Unrecorded::of(context);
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

/// Whether the ledger lacks events of this lane, or of one that no longer delivers. The other lanes may have moved since `found`.
fn has_loss(context: &SinkContext, record: &Record, found: &[Stamp]) -> bool {
    let is_current = |stamp: &Stamp| (stamp.epoch, stamp.generation) == (context.epoch, context.generation);
    record.behind(context.epoch, found).any(|stamp| !is_current(&stamp) || stamp.lane == context.lane.index)
}

/// Stops a connecting lane whose ledger, with the stamps `found`, has lost events. Otherwise records the transactions among
/// `applied` that the outbox lacks, and returns [`Record::due_stamp`].
pub async fn compare(
    context: &SinkContext,
    found: &[Stamp],
    mut applied: Vec<Applied>,
) -> Result<Option<i64>, Unavailable> {
    let record = read(context).await?;
    if has_loss(context, &record, found) {
        return Err(loss::stop_for(context, LOSS));
    }
    // A destination that confirmed no watermark has nothing carried over, by which a new database is otherwise recognised.
    let (lineage, is_new) = (context.lineage(), found.iter().all(|stamp| stamp.epoch >= context.epoch));
    if let Some(end) = lineage
        .ends
        .last()
        .filter(|_| is_new && lineage.carried_over.is_none() && record.has_epoch_before(context.epoch))
    {
        loss::record(context, Seq(end.head)).await?;
    }
    applied.retain(|(stamp, _)| !record.has(stamp));
    if applied.is_empty() {
        return Ok(record.due_stamp());
    }
    context.log.unrecorded.lock().extend(applied);
    read(context).await.map(|record| record.due_stamp())
}

/// Records the lane's transactions without waiting for its next settlement.
pub async fn record_now(context: &SinkContext) -> Result<(), Unavailable> {
    read(context).await.map(drop)
}

/// Asks the destination of an idle lane. The outbox is read first, because the ledger is written first.
pub(crate) async fn is_lost(factory: &dyn SinkFactory, context: &SinkContext) -> Result<bool, Unavailable> {
    let record = read(context).await?;
    if record.is_empty() {
        return Ok(false);
    }
    Ok(factory.stamps(&context.ledger_of()).await?.is_some_and(|found| has_loss(context, &record, &found)))
}
