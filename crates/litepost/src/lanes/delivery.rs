//! Implements the delivery traits of `litepost-store` for SQLite.

use std::sync::Arc;

use litepost_core::pipeline::{LaneState, Settlement};
use litepost_core::{Applied, Chunk, EventRef, Millis, Seq, Split};
use litepost_store::lanes::Routing;
use litepost_store::{LaneWrite, LogRead, StoreError};

use super::{Acquire, Beat, CursorRow, LaneStore, Lease, LeaseClaim, Pruned, Retention, Settled, Start, Tended, Wish};
use crate::error::Doing as _;
use crate::log::LogReader;

impl LogRead for LogReader {
    fn read_stored_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<Chunk>, StoreError> {
        Self::read_stored_after(self, after, max_events, max_bytes)
    }

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError> {
        Self::fetch(self, seqs)
    }

    fn recognise(&mut self) -> Result<(), StoreError> {
        Self::recognise(self)
    }

    fn head(&self) -> Result<Seq, StoreError> {
        Self::head(self)
    }

    fn data_version(&self) -> Result<i64, StoreError> {
        Self::data_version(self)
    }

    fn wishes(&self) -> Result<Vec<Wish>, StoreError> {
        Self::wishes(self)
    }

    fn make_durable_upto(&mut self, seq: Seq) -> Result<bool, StoreError> {
        Self::make_durable_upto(self, seq)
    }

    fn make_durable(&mut self) -> Result<(), StoreError> {
        Self::make_durable(self)
    }

    fn origin(&self) -> Result<String, StoreError> {
        Self::origin(self)
    }

    fn epoch(&self) -> Result<i64, StoreError> {
        Self::epoch(self)
    }
}

impl LaneWrite for LaneStore {
    fn register(&mut self, destination: &str, split: Split, start: Start) -> Result<(), StoreError> {
        Self::register(self, destination, split, start)
    }

    fn note_ledger(&mut self, destination: &str, ledger: bool) -> Result<(), StoreError> {
        Self::note_ledger(self, destination, ledger)
    }

    fn note_stalled(&mut self, destination: &str, why: &str) -> Result<(), StoreError> {
        Self::note_stalled(self, destination, why)
    }

    fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        observed: Option<&Beat>,
    ) -> Result<Acquire, StoreError> {
        Self::acquire(self, destination, lane, claim, observed)
    }

    fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError> {
        Self::ask_for_share(self, destination, lane, claim)
    }

    fn lapse(&mut self, wish: &Wish) -> Result<bool, StoreError> {
        Self::lapse(self, wish)
    }

    fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
        Self::renew_all(self, leases)
    }

    fn release(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        Self::release(self, lease)
    }

    fn load(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        Self::load(self, destination, lane)
    }

    fn state_name(&self, destination: &str) -> Result<String, StoreError> {
        Self::state_name(self, destination)
    }

    fn changes_filter(&mut self, lease: &Lease, routing: &Routing, configured: &[Routing]) -> Result<bool, StoreError> {
        Self::changes_filter(self, lease, routing, configured)
    }

    fn record_applied(&mut self, lease: &Lease, routing: &Routing, applied: &Applied) -> Result<(), StoreError> {
        Self::record_applied(self, lease, routing, applied)
    }

    fn set_routing(
        &mut self,
        lease: &Lease,
        routing: &Routing,
        configured: &[Routing],
        start: Start,
        now_wall: Millis,
    ) -> Result<usize, StoreError> {
        Self::set_routing(self, lease, routing, configured, start, now_wall)
    }

    fn ready_to_queue(&mut self, now_wall: Millis) -> Result<Vec<String>, StoreError> {
        Self::ready_to_queue(self, now_wall)
    }

    fn settle(&mut self, items: &[(&Lease, &Settlement)], now_wall: Millis) -> Result<Vec<Settled>, StoreError> {
        Self::settle(self, items, now_wall)
    }

    fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError> {
        Self::set_health(self, lease, state, error, now_wall)
    }

    fn write_receipts(&mut self, keep_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError> {
        Self::write_receipts(self, keep_ms, now_wall, limit)
    }

    fn tend_aside(&mut self, steps: u32, now_wall: Millis) -> Result<Tended, StoreError> {
        Self::tend_aside(self, steps, now_wall)
    }

    fn data_version(&mut self) -> Result<i64, StoreError> {
        self.sweeper()?.0.pragma_query_value(None, "data_version", |row| row.get(0)).doing("checking for commits")
    }

    fn prune_some(&mut self, keep: Retention, now_wall: Millis) -> Result<Pruned, StoreError> {
        Self::prune_some(self, keep, now_wall)
    }
}
