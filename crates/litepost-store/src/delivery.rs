//! What a relay needs of a store.
//!
//! Invariants: positions in the log are consecutive and in commit order; a write that names a lease changes nothing once a newer
//! fencing token was granted.

use std::sync::Arc;

use litepost_core::pipeline::{LaneState, Settlement};
use litepost_core::{Applied, Chunk, EventRef, Millis, Seq, Split};

use crate::StoreError;
use crate::lanes::{
    Acquire, Beat, CursorRow, Lease, LeaseClaim, Pruned, Retention, Routing, Settled, Start, Tended, Wish,
};

/// Reads the log.
pub trait LogRead: Send {
    /// Reads the events after `after` as they are stored, including those that were set aside. Returns at least one if there is any.
    fn read_stored_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<Chunk>, StoreError>;

    /// Reads single events, leaving out those that are gone.
    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError>;

    /// Fails with [`StoreError::Restored`] if an event that was read has changed since.
    fn recognise(&mut self) -> Result<(), StoreError>;

    /// The newest position; [`Seq::ZERO`] if the log was never written to.
    fn head(&self) -> Result<Seq, StoreError>;

    /// A number that changes when another connection commits.
    fn data_version(&self) -> Result<i64, StoreError>;

    /// The open requests for lanes.
    fn wishes(&self) -> Result<Vec<Wish>, StoreError>;

    /// Makes the events up to `seq` survive a power failure. True if that took a sync.
    fn make_durable_upto(&mut self, seq: Seq) -> Result<bool, StoreError>;

    /// Makes everything that is committed survive a power failure.
    fn make_durable(&mut self) -> Result<(), StoreError>;

    /// The random id of the outbox.
    fn origin(&self) -> Result<String, StoreError>;

    /// The incarnation of the outbox, which grows when a copy is adopted.
    fn epoch(&self) -> Result<i64, StoreError>;
}

/// Writes the delivery state. Each call is atomic, except [`LaneWrite::write_receipts`] and [`LaneWrite::tend_aside`], which take
/// several atomic steps.
pub trait LaneWrite: Send {
    /// Creates the lanes of a new destination. Fails if it exists with another split.
    fn register(&mut self, destination: &str, split: Split, start: Start) -> Result<(), StoreError>;

    /// Records whether the destination keeps a ledger.
    fn note_ledger(&mut self, destination: &str, ledger: bool) -> Result<(), StoreError>;

    /// Records why the destination cannot be delivered to.
    fn note_stalled(&mut self, destination: &str, why: &str) -> Result<(), StoreError>;

    /// Takes a lane that is free, or whose heartbeat still equals `observed`.
    fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        observed: Option<&Beat>,
    ) -> Result<Acquire, StoreError>;

    /// Requests a lane from a relay that has more than its share. True if the request was made.
    fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError>;

    /// Removes an abandoned request. True if it was still there.
    fn lapse(&mut self, wish: &Wish) -> Result<bool, StoreError>;

    /// Renews leases; false for each one that is lost.
    fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError>;

    /// Gives a lane back. False if the lease was lost.
    fn release(&mut self, lease: &Lease) -> Result<bool, StoreError>;

    /// The saved state of a lane.
    fn load(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError>;

    /// The destination's name before any rename, under which it keeps its own state.
    fn state_name(&self, destination: &str) -> Result<String, StoreError>;

    /// Whether [`LaneWrite::set_routing`] would replace the lane's filter.
    fn changes_filter(&mut self, lease: &Lease, routing: &Routing, configured: &[Routing]) -> Result<bool, StoreError>;

    /// Records what the destination applied under the filter that is about to be replaced.
    fn record_applied(&mut self, lease: &Lease, routing: &Routing, applied: &Applied) -> Result<(), StoreError>;

    /// Records the lane's filter and queues the unrouted events that it matches. Returns their number.
    fn set_routing(
        &mut self,
        lease: &Lease,
        routing: &Routing,
        configured: &[Routing],
        start: Start,
        now_wall: Millis,
    ) -> Result<usize, StoreError>;

    /// The destinations that would queue unrouted events if their lanes were acquired again.
    fn ready_to_queue(&mut self, now_wall: Millis) -> Result<Vec<String>, StoreError>;

    /// Saves the progress of several lanes in one transaction.
    fn settle(&mut self, items: &[(&Lease, &Settlement)], now_wall: Millis) -> Result<Vec<Settled>, StoreError>;

    /// Records the state of the lane's circuit breaker. False if the lease is lost.
    fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError>;

    /// Adds up to `limit` settled events to each lane's receipts. Returns how many lanes have more.
    fn write_receipts(&mut self, keep_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError>;

    /// Takes up to `steps` steps of classifying, expiring and deleting events that are set aside.
    fn tend_aside(&mut self, steps: u32, now_wall: Millis) -> Result<Tended, StoreError>;

    /// A number that changes when another program commits, and not by [`LaneWrite::prune_some`].
    fn data_version(&mut self) -> Result<i64, StoreError>;

    /// Deletes some of the oldest events that nothing needs, without delaying producers for long.
    fn prune_some(&mut self, keep: Retention, now_wall: Millis) -> Result<Pruned, StoreError>;
}
