//! Ends routes, and corrects them when an operator changes a destination's lanes or cursors.
//!
//! These functions run in the caller's transaction, while nobody delivers to the destination.

use std::ops::ControlFlow;

use litepost_core::{Event, LaneAssignment, Millis, Seq, SeqRanges};

use super::lane::LaneView;
use super::queue::BlockedKeyPlan;
use super::ranges::{common, gapless_end, top, up_to, without};
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{
    BAD_SETTING, StoredState, UnsettledLedgerRows, aside_upto, cover_pruned, each_event, envelope, number,
    oldest_stored, set, unrouted,
};
use crate::StoreError;
use crate::meta;

/// Ends the open route of a lane that has settled `through`, and deletes its routes that apply to no stored event.
fn end(store: &dyn StoredState, route: &LaneRoute, through: SeqRanges, ended_at: Seq) -> Result<(), StoreError> {
    let oldest = oldest_stored(store)?.unwrap_or_default();
    routes::update(store, (route.destination(), route.lane), |routes| {
        routes.retain(|route| route.through.as_ref().is_some_and(|through| top(through).max(route.ended_at) >= oldest));
        routes.push(LaneRoute { through: Some(through), ended_at, is_new: false, stopped: None, ..route.clone() });
    })
}

/// As [`end`], where the lane may not go on to deliver the events that are pending.
pub(super) fn give_up(store: &dyn StoredState, route: &LaneRoute, through: SeqRanges) -> Result<(), StoreError> {
    let ended_at = if route.routing.statements_only { store.newest_position()? } else { Seq::ZERO };
    end(store, route, through, ended_at)
}

/// How often the destination was rewound or forgotten. While this number stays, an event that it gets again is a duplicate.
pub fn restarts(store: &dyn StoredState, destination: &str) -> Result<i64, StoreError> {
    number(store, &meta::restarts(destination))
}

fn count_restart(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    set(store, &meta::restarts(destination), &(restarts(store, destination)? + 1))
}

/// What is kept of a lane that is forgotten.
#[derive(Debug)]
pub struct FinalLaneState {
    /// The lane.
    pub lane: u32,
    /// What it has settled.
    pub settled: SeqRanges,
    /// Set if it has a ledger.
    pub unsettled: Option<UnsettledLedgerRows>,
}

/// Ends the routes of a destination that is being forgotten. Its pending events are then checked for other destinations.
pub fn close(store: &dyn StoredState, destination: &str, lanes: &[FinalLaneState]) -> Result<(), StoreError> {
    for FinalLaneState { lane, settled, unsettled } in lanes {
        if let Some(route) = routes::open(store, destination, *lane)? {
            give_up(store, &LaneRoute { unsettled: unsettled.clone(), ..route }, settled.clone())?;
            unrouted::check_again(store, gapless_end(settled))?;
        }
    }
    count_restart(store, destination)
}

/// Marks the routes of a destination as forgotten, once it has the lane assignment that a later one of its name will start with.
pub fn disown(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    let has_ledger = store.lane_positions()?.iter().any(|at| at.destination == destination && at.has_ledger);
    let end =
        if has_ledger { (number(store, meta::EPOCH)?, store.load_lane(destination, 0)?.1.generation) } else { (0, 0) };
    update_all(store, destination, |route| route.forgotten = route.forgotten.or(Some(end)))
}

/// Gives the routes of `from` to `to`. Those of a forgotten destination named `to` stay, unless they describe a ledger: the
/// rename replaces that, so it is refused while the ledger is the only proof that a stored statement was applied.
pub fn rename(store: &dyn StoredState, from: &str, to: &str) -> Result<(), StoreError> {
    let forgotten = routes::take(store, to)?.into_iter().filter(|route| route.forgotten.is_some());
    let (sql, kept): (Vec<LaneRoute>, Vec<LaneRoute>) = forgotten.partition(|route| route.routing.statements_only);
    let last = sql.iter().map(LaneRoute::last).max().unwrap_or_default();
    each_event(store, Seq::ZERO, last, |envelope| {
        let event = envelope.event();
        if !sql.iter().any(|route| route.took(&event) || (route.unsettled.is_some() && route.had(&event))) {
            return Ok(ControlFlow::Continue(()));
        }
        Err(StoreError::Refused {
            message: format!("{to} is the name of a forgotten destination whose statements are still stored"),
            way_out: "choose another name, or wait until they are pruned",
        })
    })?;
    for route in kept.into_iter().chain(routes::take(store, from)?) {
        routes::update(store, (to, route.lane), |routes| routes.push(route))?;
    }
    unrouted::check_again(store, Seq::ZERO)?;
    routes::touch(store)
}

/// What the lanes of a destination have settled, before and after they are replaced.
#[derive(Debug)]
pub struct SettledByLanes {
    pub(crate) old: Vec<SeqRanges>,
    pub(crate) new: Vec<SeqRanges>,
}

/// Records that a lane was taken from a holder that did not stop cleanly, and may have applied statements beyond its cursor.
pub fn note_interrupted(store: &dyn StoredState, destination: &str, lane: u32) -> Result<(), StoreError> {
    match routes::open(store, destination, lane)?.filter(|route| route.routing.statements_only) {
        Some(route) => routes::save(store, &LaneRoute { doubt_upto: store.newest_position()?, ..route }),
        None => Ok(()),
    }
}

/// Runs `replace`, which gives the destination other lanes, and gives those the filter of the old ones.
pub fn with_new_lanes(
    store: &dyn StoredState,
    destination: &str,
    settled: &SettledByLanes,
    replace: impl FnOnce() -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let history = RoutingHistory::load(store)?;
    let old: Vec<_> = history.open().filter(|(at, _)| at.destination == destination).collect();
    let Some((_, first)) = old.first() else { return replace() };
    if !old.iter().all(|(_, route)| route.has_filter_of(&first.routing)) {
        return Err(StoreError::Refused {
            message: format!("not all lanes of {destination} have applied the last change of its tables or topics"),
            way_out: "make one change at a time: set `lanes`, `ordering` and `priority` back until it has delivered again",
        });
    }
    for (at, route) in &old {
        end(store, route, settled.old.get(at.lane as usize).ok_or(BAD_SETTING)?.clone(), Seq::ZERO)?;
    }
    replace()?;
    let doubt_upto = old.iter().map(|(_, route)| route.doubt_upto).max().unwrap_or_default();
    let is_new = old.iter().any(|(_, route)| route.is_new);
    // No lane has this token, so the new ones stop again.
    let stopped = old.iter().any(|(_, route)| route.stopped.is_some()).then_some(-1);
    for (at, before) in store.lane_positions()?.iter().filter(|at| at.destination == destination).zip(&settled.new) {
        let (before, profile) = (before.clone(), first.profile.clone());
        routes::save(
            store,
            &LaneRoute { doubt_upto, is_new, stopped, profile, ..LaneRoute::new(first.routing.clone(), at, before) },
        )?;
    }
    Ok(())
}

/// Corrects a lane whose cursor was moved back. Its filter applies to what it reads again, and its blocked keys may start
/// before those events.
pub fn after_rewind(store: &dyn StoredState, destination: &str, index: u32, now: Millis) -> Result<(), StoreError> {
    count_restart(store, destination)?;
    let history = RoutingHistory::load(store)?;
    let Some(at) = history.lanes_of(destination).find(|at| at.lane == index) else { return Ok(()) };
    let route = history.route_of(at);
    if let Some(route) = route.filter(|route| top(&route.before) > at.acked) {
        let before = common(&route.before, &LaneView::load(store, at)?.passed());
        routes::save(store, &LaneRoute { before, ..route.clone() })?;
        unrouted::check_again(store, at.acked)?;
    }
    // Loading a lane reads every dead letter after its cursor, and most rewinds have nothing to correct.
    let mut settled = store.settled_in_lines(destination)?;
    if !store.can_set_aside()?
        || (settled.is_empty() && !store.reaches_back_to(destination, index, aside_upto(store)?)?)
    {
        return Ok(());
    }
    let lane = LaneView::load(store, at)?;
    settled.retain(|seq| !lane.has_passed(*seq));
    for seq in settled {
        if envelope(store, seq)?.is_none_or(|event| lane.owns(&event)) {
            store.mark_settled(destination, &[seq], false)?;
        }
    }
    if lane.floor() >= aside_upto(store)? {
        return Ok(());
    }
    let routing = route.map_or_else(|| routes::everything(destination), |route| route.routing.clone());
    BlockedKeyPlan::read(store, &lane, &routing, (lane.floor(), now), |_, is_blocked| is_blocked)?
        .steps(&lane)
        .try_for_each(|step| step(store))
}

/// Records that a lane of the destination has lost what it applied after `last`, under earlier filters too.
pub fn lost_after(
    store: &dyn StoredState,
    destination: &str,
    (split, lane): (&LaneAssignment, u32),
    last: Seq,
) -> Result<(), StoreError> {
    update_all(store, destination, |route| {
        if route.lane == lane || route.split != *split {
            route.through = route.through.as_ref().map(|through| common(through, &up_to(last)));
        }
    })
}

/// Makes a lane owe the events among `lost` that it has settled. Returns those that its filter no longer takes.
pub fn queue_lost(
    store: &dyn StoredState,
    (destination, index): (&str, u32),
    lost: &SeqRanges,
    now: Millis,
) -> Result<Vec<Seq>, StoreError> {
    let history = RoutingHistory::load(store)?;
    let at = history.lanes_of(destination).find(|at| at.lane == index);
    let Some((at, (first, _))) = at.zip(lost.as_slice().first()) else { return Ok(Vec::new()) };
    let lane = LaneView::load(store, at)?;
    let routing = history.route_of(at).map_or_else(|| routes::everything(destination), |route| route.routing.clone());
    let mut dropped = Vec::new();
    for &(first, last) in lost.as_slice() {
        each_event(store, first.prev(), last, |envelope| {
            let event = envelope.event();
            dropped.extend((lane.owns(&event) && !routing.takes(&event)).then_some(event.seq));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    let is_owed = |event: &Event, is_blocked| is_blocked || lost.contains(event.seq);
    let plan = BlockedKeyPlan::read(store, &lane, &routing, (first.prev(), now), is_owed)?;
    plan.steps(&lane).try_for_each(|step| step(store))?;
    if !plan.queued.is_empty() {
        after_reinstating(store, destination, &plan.queued)?;
    }
    Ok(dropped)
}

/// Records that dead letters are pending again at their own positions, which are ascending.
pub fn after_reinstating(store: &dyn StoredState, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
    if events.first().copied() < store.oldest_position()? {
        cover_pruned(store)?;
    }
    update_all(store, destination, |route| match &mut route.through {
        Some(through) => *through = without(through, events),
        None => route.before = without(&route.before, events),
    })
}

/// Changes every route of a destination.
fn update_all(store: &dyn StoredState, destination: &str, change: impl Fn(&mut LaneRoute)) -> Result<(), StoreError> {
    let mut lanes: Vec<u32> = RoutingHistory::load(store)?.of(destination).map(|route| route.lane).collect();
    lanes.dedup();
    lanes
        .into_iter()
        .try_for_each(|lane| routes::update(store, (destination, lane), |routes| routes.iter_mut().for_each(&change)))
}
