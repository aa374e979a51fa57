//! The rules of routing, for every store: which filter each lane applied, which events no destination takes, and what a change
//! of a filter queues. A store supplies the reads and writes of [`RouteState`].
//!
//! A function that takes a lease, or that housekeeping calls, begins its own transactions. The others run in the caller's.

mod backlog;
mod handover;
mod moved;
mod removed;
mod replicas;
mod reroute;
mod routes;
mod state;
mod unrouted;

use std::fmt::Display;
use std::ops::ControlFlow;

use litepost_core::{Event, Seq};

pub use self::handover::is_taking_over;
pub use self::moved::{Predecessor, changes_filter, in_force, lost_after, predecessors, record_applied, reopen};
pub use self::replicas::{effective_retention, has_event_destination};
pub use self::reroute::{after_rewind, check_routing, close, ready_to_queue, set_routing};
pub use self::routes::{Route, after_rename, filter, routes_version};
pub use self::state::{Envelope, EnvelopeVisitor, Kinds, LanePosition, RouteState, Transaction};
pub use self::unrouted::{Checked, check_upto, count_in_log, retention, set_retention, tend};
use crate::StoreError;

/// How long unrouted events are kept unless configured otherwise, in milliseconds.
pub const DEFAULT_RETAIN_UNROUTED_MS: i64 = 7 * 86_400_000;

/// The setting that holds the position up to which every needed event is set aside.
pub const ASIDE_UPTO: &str = "aside_upto";

const BAD_SETTING: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

/// Up to this position, an event that is neither in the log nor set aside was pruned, not lost.
pub fn aside_upto(store: &dyn RouteState) -> Result<Seq, StoreError> {
    number(store, ASIDE_UPTO).map(Seq)
}

/// Declares everything before the oldest event of the log pruned, so that a blocked line may start there.
pub fn cover_pruned(store: &dyn RouteState) -> Result<(), StoreError> {
    let oldest = store.oldest_position()?.unwrap_or(Seq(1));
    set(store, ASIDE_UPTO, &aside_upto(store)?.0.max(oldest.0 - 1))
}

/// The stored event at `seq`, without its id and payload.
pub fn envelope(store: &dyn RouteState, seq: Seq) -> Result<Option<Event>, StoreError> {
    let mut found = None;
    each_envelope(store, Seq(seq.0.saturating_sub(1)), seq, &mut |event| found = Some(event))?;
    Ok(found)
}

/// Visits a range of stored events in order, without their ids and payloads.
pub fn each_envelope(
    store: &dyn RouteState,
    after: Seq,
    last: Seq,
    visit: &mut dyn FnMut(Event),
) -> Result<(), StoreError> {
    each_event(store, after, last, |envelope| {
        visit(envelope.event());
        Ok(ControlFlow::Continue(()))
    })
}

fn each_event(
    store: &dyn RouteState,
    after: Seq,
    last: Seq,
    mut visit: impl FnMut(&dyn Envelope) -> Result<ControlFlow<()>, StoreError>,
) -> Result<(), StoreError> {
    store.each_stored(after, last, &mut visit)
}

/// The registered destinations, sorted.
fn destinations(store: &dyn RouteState) -> Result<Vec<String>, StoreError> {
    let mut names: Vec<String> = store.lane_positions()?.into_iter().map(|lane| lane.destination).collect();
    names.dedup();
    Ok(names)
}

/// A numeric setting; 0 if it is not set.
fn number(store: &dyn RouteState, name: &str) -> Result<i64, StoreError> {
    store.setting(name)?.map_or(Ok(0), |text| text.parse().map_err(|_| BAD_SETTING))
}

fn set(store: &dyn RouteState, name: &str, value: &dyn Display) -> Result<(), StoreError> {
    store.save_setting(name, &value.to_string())
}
