//! The rules of routing, for every store. A store supplies the reads and writes of [`StoredState`].
//!
//! Invariants:
//!
//! - A lane is owed an event if the event is ahead of its cursor and passes its stored filter, or is in one of its blocked keys.
//!   An event that nobody is owed and nobody has received has a row in `litepost_unrouted`.
//! - Pruning deletes only events that have been checked for that since the last change of a filter.
//! - Filters change by the one procedure in `change.rs`.
//!
//! Earlier filters are kept with the positions that were settled under them (`routes.rs`). They show which destination has received an
//! event, so that it is neither sent twice nor reported as unrouted.
//!
//! A sink without a ledger stores a hash of its receiver with each filter (`receivers.rs`). A lane that gains a topic passes over what that
//! receiver has settled and given up (`writers.rs`). Under `start = "continue"`, every such sink that gives the topic up counts as having
//! the same receiver. If only the name differs, the relay renames the destination before it would register the new name. Housekeeping moves
//! a removed sink's cursor up to the first event that its filter takes (`removed.rs`).
//!
//! A change of lanes keeps the filter (`operations/lanes.rs`). It pauses the destination, copies the rows of single events to their new
//! lanes, switches the cursors in one transaction, and deletes the originals.
//!
//! A function that takes a lease, or that housekeeping calls, begins its own transactions. The others run in the caller's.

mod change;
mod ending;
mod first;
mod future_starts;
mod gains;
mod group;
mod lane;
mod ledger;
mod moved;
mod older;
mod queue;
mod ranges;
mod receivers;
mod removed;
mod replicas;
mod retention;
mod routes;
mod topics;
pub mod undelivered;
mod unrouted;
mod unsettled;
mod writers;

use std::fmt::Display;
use std::ops::ControlFlow;

use litepost_core::{Event, Seq};

pub use self::change::{FilterChange, FilterChangeOutcome, filter_change, lanes_to_change, set_routing};
pub use self::ending::{
    FinalLaneState, SettledByLanes, after_reinstating, after_rewind, close, disown, lost_after, note_interrupted,
    queue_lost, rename, restarts, with_new_lanes,
};
pub use self::lane::blocked_events;
pub use self::ledger::unsaved;
pub use self::moved::{PredecessorDestination, is_taking_over, predecessors};
pub use self::older::{OlderEvents, older_events, would_continue};
pub(crate) use self::ranges::{highest_seq, intersection, seqs_between, settled_in_lane};
pub(crate) use self::receivers::note_rename;
pub use self::receivers::{DestinationProfile, ReceiverDifferences, SinkRename, compare, renames};
pub use self::removed::{RemovedSinkReport, pass_removed, withdraw_empty_change};
pub use self::replicas::{effective_retention, has_event_destination};
pub use self::retention::{UnroutedRetention, retention, set_retention};
pub use self::routes::{LedgerEra, filter, first_era, has_other_filter, has_taken, routes_version};
pub(crate) use self::routes::{holds_keys, in_doubt_through, last_filter_change};
pub use self::unrouted::{UnroutedCheckpoint, check_upto, tend};
pub use self::unsettled::UnsettledLedgerRows;
pub use self::writers::check_ledger_change;
use crate::StoreError;
use crate::lanes::{DestinationFilter, StartPosition};
use crate::meta;
use crate::state::StoredState;
pub use crate::state::{
    DistinctEventKinds, EnvelopeVisitor, EventEnvelope, ExpiredRecord, LanePosition, StateTransaction, UnroutedExpiry,
};

const BAD_SETTING: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

/// A destination of the configuration.
#[derive(Clone, Debug)]
pub struct ConfiguredDestination {
    /// Its filter.
    pub routing: DestinationFilter,
    /// Where it starts.
    pub start: StartPosition,
    /// `start = "continue"`: every sink without a ledger that gives it a topic counts as having its receiver.
    pub continues: bool,
    /// Whether the outbox is a file of a `db_dir`. There, a destination that gains a table is registered like a new one, and the
    /// relay itself guards a move between a ledger and a `writer_class`.
    pub is_table_file: bool,
    /// The settings that are stored beside its filter.
    pub profile: DestinationProfile,
}

impl ConfiguredDestination {
    /// Lists the destination of `filter`, then the other destinations of `configured_filters`. All get the same
    /// `start`, and not `start = "continue"`. They count as having `on_dead = "hold"`, under which a change of filter
    /// is checked more strictly.
    #[must_use]
    pub fn list(
        filter: &DestinationFilter,
        start: StartPosition,
        configured_filters: &[DestinationFilter],
    ) -> Vec<Self> {
        let other_filters = configured_filters.iter().filter(|other| other.destination != filter.destination);
        [filter]
            .into_iter()
            .chain(other_filters)
            .map(|filter| Self {
                routing: filter.clone(),
                start,
                continues: false,
                is_table_file: false,
                profile: DestinationProfile { holds: true, ..DestinationProfile::default() },
            })
            .collect()
    }

    fn find<'a>(configs: &'a [Self], destination: &str) -> Option<&'a Self> {
        configs.iter().find(|config| config.routing.destination == destination)
    }
}

/// Up to this position, an event that is neither in the log nor set aside was pruned, not lost.
pub fn aside_upto(store: &dyn StoredState) -> Result<Seq, StoreError> {
    read_number(store, meta::ASIDE_UPTO).map(Seq)
}

/// In a detached copy of an outbox, the last position that belongs to the original; otherwise 0. `filter` gains no
/// event up to it. It is also 0 for a replica, which takes only internal topics and needs no event.
fn detachment_seq(store: &dyn StoredState, filter: &DestinationFilter) -> Result<Seq, StoreError> {
    if filter.topics.is_internal() { Ok(Seq::ZERO) } else { read_number(store, meta::DETACHED_AT).map(Seq) }
}

/// Declares every position before the oldest event of the log pruned, so that a blocked group may start there.
pub fn cover_pruned(store: &dyn StoredState) -> Result<(), StoreError> {
    let oldest_seq = store.oldest_position()?.unwrap_or(Seq(1));
    let pruned_through = aside_upto(store)?.0.max(oldest_seq.0 - 1);
    save_setting(store, meta::ASIDE_UPTO, &pruned_through)
}

/// The stored event at `seq`, without its id and payload.
pub fn envelope(store: &dyn StoredState, seq: Seq) -> Result<Option<Event>, StoreError> {
    let previous_seq = Seq(seq.0.saturating_sub(1));
    let mut stored_event = None;
    each_envelope(store, previous_seq, seq, &mut |event| stored_event = Some(event))?;
    Ok(stored_event)
}

/// Visits a range of stored events in order, without their ids and payloads.
pub fn each_envelope(
    store: &dyn StoredState,
    after_seq: Seq,
    last_seq: Seq,
    visit: &mut dyn FnMut(Event),
) -> Result<(), StoreError> {
    scan_events(store, after_seq, last_seq, |envelope| {
        visit(envelope.event());
        Ok(ControlFlow::Continue(()))
    })
}

/// Visits the stored events after `after_seq` and up to `last_seq` in order, until `visit` breaks or fails.
fn scan_events(
    store: &dyn StoredState,
    after_seq: Seq,
    last_seq: Seq,
    mut visit: impl FnMut(&dyn EventEnvelope) -> Result<ControlFlow<()>, StoreError>,
) -> Result<(), StoreError> {
    store.each_stored(after_seq, last_seq, &mut visit)
}

/// The position of the first stored event, in the log or set aside.
fn oldest_stored_seq(store: &dyn StoredState) -> Result<Option<Seq>, StoreError> {
    let mut oldest_seq = None;
    scan_events(store, Seq::ZERO, Seq(i64::MAX), |envelope| {
        oldest_seq = Some(envelope.seq());
        Ok(ControlFlow::Break(()))
    })?;
    Ok(oldest_seq)
}

/// Reads a numeric setting; 0 if it is not set.
fn read_number(store: &dyn StoredState, name: &str) -> Result<i64, StoreError> {
    store.setting(name)?.map_or(Ok(0), |text| text.parse().map_err(|_| BAD_SETTING))
}

fn save_setting(store: &dyn StoredState, name: &str, value: &dyn Display) -> Result<(), StoreError> {
    store.save_setting(name, &value.to_string())
}
