//! Counts the older events that a change of the configuration sends to a sink.
//!
//! An event is older if some lane has passed it. A backlog that stays with its receiver does not count. Invariant: nothing is
//! written.

use std::ops::ControlFlow;

use litepost_core::{Event, Seq};

use super::group::{ChangingLane, members};
use super::lane::LaneView;
use super::routes::RoutingHistory;
use super::{ConfiguredDestination, StoredState, detached_at, each_event, first, gains, receivers, topics, writers};
use crate::lanes::StartPosition;
use crate::{StoreError, clock};

/// The older events that one sink will receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OlderEvents {
    /// The sink.
    pub destination: String,
    /// Whether it is new to the outbox. Otherwise its filter changes.
    pub is_new: bool,
    /// Their number, which is not 0.
    pub events: u64,
}

/// Counts them for each sink of `wanted` that `is_asked` accepts.
pub fn older_events(
    store: &dyn StoredState,
    wanted: &[ConfiguredDestination],
    is_asked: &dyn Fn(&str) -> bool,
) -> Result<Vec<OlderEvents>, StoreError> {
    let _snapshot = store.begin_read("counting older events")?;
    let history = history_under(store, wanted)?;
    let (differences, mut found) = (receivers::differences(store, &history, wanted)?, Vec::new());
    let last = history.lanes.iter().map(|at| at.acked).max().unwrap_or_default();
    for own in wanted.iter().filter(|own| !own.routing.statements_only && !own.routing.topics.is_internal()) {
        let name = &own.routing.destination;
        let is_renamed = differences.renames.iter().any(|rename| rename.to == *name);
        if is_renamed || !differences.changed.contains(name) || !is_asked(name) {
            continue;
        }
        let is_new = history.lanes_of(name).next().is_none();
        let mut events = if is_new { of_new_sink(store, (&history, wanted), own, last)? } else { 0 };
        for member in members(&history, wanted).filter(|lane| lane.at.destination == *name && lane.changes_filter()) {
            events += of_lane(store, (&history, wanted), member, last)?;
        }
        found.extend((events > 0).then(|| OlderEvents { destination: name.clone(), is_new, events }));
    }
    Ok(found)
}

/// The new sinks of `wanted` that take a topic from another sink, and that `start = "continue"` would make its successor.
pub fn would_continue(store: &dyn StoredState, wanted: &[ConfiguredDestination]) -> Result<Vec<String>, StoreError> {
    let _snapshot = store.begin_read("comparing the configuration with the outbox")?;
    let (history, mut found) = (history_under(store, wanted)?, Vec::new());
    let (known, renames) = ((&history, wanted), receivers::differences(store, &history, wanted)?.renames);
    let last = history.lanes.iter().map(|at| at.acked).max().unwrap_or_default();
    for own in wanted.iter().filter(|own| own.profile.receiver.is_some() && !own.continues) {
        let name = &own.routing.destination;
        if history.lanes_of(name).next().is_some() || renames.iter().any(|rename| rename.to == *name) {
            continue;
        }
        let [plain, continued] = [false, true].map(|continues| ConfiguredDestination {
            start: StartPosition::Earliest,
            continues,
            ..own.clone()
        });
        let givers = |heir: &ConfiguredDestination| {
            let former = writers::former_where(store, known, heir, &topics::patterns(&own.routing.topics), |_| false);
            former.map(|former| former.iter().filter(|old| old.is_open()).count())
        };
        // The topic may have been given up by an earlier edit.
        let gets_fewer = || Ok(of_new_sink(store, known, &continued, last)? < of_new_sink(store, known, &plain, last)?);
        let has_ended_routes = history.recorded().iter().any(|route| route.through.is_some());
        let is_late_move: Result<bool, StoreError> = if has_ended_routes { gets_fewer() } else { Ok(false) };
        if givers(&continued)? > if own.start == StartPosition::Now { 0 } else { givers(&plain)? } || is_late_move? {
            found.push(name.clone());
        }
    }
    Ok(found)
}

/// The routes that a relay with this configuration would begin with.
fn history_under(store: &dyn StoredState, wanted: &[ConfiguredDestination]) -> Result<RoutingHistory, StoreError> {
    let history = RoutingHistory::load(store)?.with_profiles(wanted);
    let first = first::routes(store, &history, wanted)?;
    Ok(history.with(first))
}

fn of_new_sink(
    store: &dyn StoredState,
    known: (&RoutingHistory, &[ConfiguredDestination]),
    own: &ConfiguredDestination,
    last: Seq,
) -> Result<u64, StoreError> {
    let first_time = match own.start {
        StartPosition::Now => return Ok(0),
        StartPosition::At(time) => Some(time),
        StartPosition::Earliest => None,
    };
    let former = writers::former_where(store, known, own, &topics::patterns(&own.routing.topics), |_| false)?;
    count(store, (detached_at(store, &own.routing)?, last), |event| {
        own.routing.takes(event)
            && first_time.is_none_or(|time| event.created_at >= time)
            && !former.iter().any(|old| old.accounts_for(event))
    })
}

fn of_lane(
    store: &dyn StoredState,
    known: (&RoutingHistory, &[ConfiguredDestination]),
    member: ChangingLane<'_>,
    last: Seq,
) -> Result<u64, StoreError> {
    let (lane, former) =
        (LaneView::load(store, member.at)?, writers::former(store, known, member.at, &member.gained())?);
    let queued = match gains::plan(store, known, (&lane, member.route), (member.next, &former), clock::wall()) {
        Ok(plan) => plan.queued,
        // The relay reports what the change waits for.
        Err(StoreError::Refused { .. }) => return Ok(0),
        Err(error) => return Err(error),
    };
    let after = queued.first().map_or(lane.state.acked, |first| first.prev().min(lane.state.acked));
    count(store, (after.max(detached_at(store, &member.next.routing)?), last.max(lane.top())), |event| {
        let is_ahead = lane.owns(event) && !lane.has_passed(event.seq) && !member.route.accepts(event);
        ((is_ahead && member.next.routing.takes(event)) || queued.binary_search(&event.seq).is_ok())
            && !former.iter().any(|old| old.accounts_for(event))
    })
}

fn count(
    store: &dyn StoredState,
    (after, last): (Seq, Seq),
    counts: impl Fn(&Event) -> bool,
) -> Result<u64, StoreError> {
    let mut events = 0;
    each_event(store, after, last, |envelope| {
        events += u64::from(counts(&envelope.event()));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(events)
}
