//! Access to a SQL destination's ledger outside a delivery.

use futures_util::future::BoxFuture;
use litepost_core::{Seq, Unavailable};

use super::{SinkContext, SinkFactory};
use crate::recovery::Ledger;

/// Reads and renames a destination's ledger. Each call makes a connection of its own.
pub trait LedgerAccess: Send + Sync {
    /// The ledger in all epochs. Changes nothing. With `with_events`, it includes what the selected epoch has passed, or applied
    /// out of log order.
    fn read<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Ledger, Unavailable>>;

    /// Moves the rows of `from`, in all epochs, to the destination name `to`, in one transaction. Does nothing if there are none.
    fn rename<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>>;

    /// The pending events with an `expires_at` that were already applied by another destination, whose table moved to this one.
    /// They must not become dead letters, because a replay would apply them again.
    fn inherited<'a>(&'a self, _context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Seq>, Unavailable>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

/// The selected epoch's rows, one per lane. Empty if nothing is recorded, or the destination keeps no ledger.
pub async fn ledger_rows(factory: &dyn SinkFactory, selector: &LedgerSelector) -> Result<Vec<LedgerRow>, Unavailable> {
    let Some(ledger) = factory.ledger() else { return Ok(Vec::new()) };
    let with_events = true;
    Ok(ledger.read(selector, with_events).await?.summary(selector.epoch))
}

/// Selects the ledger rows of one outbox, epoch and destination.
#[derive(Clone, Debug)]
pub struct LedgerSelector {
    /// Random id of the outbox file.
    pub origin: String,
    /// The outbox's epoch, which increases when it is restored or adopted.
    pub epoch: i64,
    /// The destination's full name, `app.name`.
    pub destination: String,
}

/// A ledger's record of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerRow {
    /// The lane assignment that the row belongs to.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// The watermark: every event that the lane sent in order is applied up to this position.
    pub seq: i64,
    /// The newest fencing token that the destination has seen.
    pub token: i64,
    /// The hash of the event at `seq`; empty if nothing was applied yet.
    pub hash: String,
    /// The position and hash of each event that was applied out of order, until its entry is deleted.
    pub events: Vec<(i64, String)>,
}
