//! Ends routes, and corrects them when an operator changes a destination's lanes or cursors.
//!
//! These functions run in the caller's transaction, while nobody delivers to the destination.

use std::ops::ControlFlow;

use litepost_core::{Event, LaneAssignment, Millis, Seq, SeqRanges};

use super::lane::LaneView;
use super::queue::BlockedKeyPlan;
use super::ranges::{gapless_end, highest_seq, intersection, subtract, up_to};
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{
    BAD_SETTING, StoredState, UnsettledLedgerRows, aside_upto, cover_pruned, envelope, oldest_stored_seq, read_number,
    save_setting, scan_events, unrouted,
};
use crate::StoreError;
use crate::meta;

/// Closes a lane's open route (the record of its current filter), and deletes its earlier routes that apply to no
/// stored event.
fn close_route(
    store: &dyn StoredState,
    open_route: &LaneRoute,
    settled_seqs: SeqRanges,
    log_end_at_close: Seq,
) -> Result<(), StoreError> {
    let oldest_seq = oldest_stored_seq(store)?.unwrap_or_default();
    let is_closed_and_needed = |route: &LaneRoute| {
        route.settled_at_close.as_ref().is_some_and(|seqs| highest_seq(seqs).max(route.log_end_at_close) >= oldest_seq)
    };

    routes::update_lane_routes(store, (open_route.destination(), open_route.lane), |routes| {
        routes.retain(is_closed_and_needed);
        routes.push(LaneRoute {
            settled_at_close: Some(settled_seqs),
            log_end_at_close,
            // These two mark an unfinished filter change, which a closed route cannot have.
            is_new: false,
            stopped_under_token: None,
            ..open_route.clone()
        });
    })
}

/// Closes the route of a lane that might not deliver its pending events. A SQL destination also records the end of the
/// log, which identifies the statements that it abandons.
pub(super) fn abandon_route(
    store: &dyn StoredState,
    route: &LaneRoute,
    settled_seqs: SeqRanges,
) -> Result<(), StoreError> {
    let log_end_at_close = if route.is_sql() { store.newest_position()? } else { Seq::ZERO };
    close_route(store, route, settled_seqs, log_end_at_close)
}

/// How often the destination was rewound or forgotten. While this number stays, an event that it gets again is a duplicate.
pub fn restarts(store: &dyn StoredState, destination: &str) -> Result<i64, StoreError> {
    read_number(store, &meta::restarts(destination))
}

fn count_position_reset(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    save_setting(store, &meta::restarts(destination), &(restarts(store, destination)? + 1))
}

/// The state that is kept of a forgotten lane.
#[derive(Debug)]
pub struct FinalLaneState {
    /// The lane.
    pub lane: u32,
    /// The positions that it has settled.
    pub settled: SeqRanges,
    /// Set if it has a ledger.
    pub unsettled: Option<UnsettledLedgerRows>,
}

/// Ends the routes (stored filters) of a destination that is being forgotten. Its pending events are checked again,
/// because they are unrouted unless another destination takes them.
pub fn close(store: &dyn StoredState, destination: &str, lanes: &[FinalLaneState]) -> Result<(), StoreError> {
    for FinalLaneState { lane, settled: settled_seqs, unsettled: unsettled_rows } in lanes {
        if let Some(route) = routes::load_open_route(store, destination, *lane)? {
            // A successor checks these ledger rows, which may show pending events as applied.
            let route = LaneRoute { unsettled_rows: unsettled_rows.clone(), ..route };
            abandon_route(store, &route, settled_seqs.clone())?;

            let all_settled_through = gapless_end(settled_seqs);
            unrouted::recheck_after(store, all_settled_through)?;
        }
    }

    // An event that a later destination with this name gets again must not count as a duplicate.
    count_position_reset(store, destination)
}

/// Marks the routes of a destination as forgotten. Call it after invalidating the destination's ledger, which begins a
/// new generation of its lane assignment.
///
/// The mark is the current era: the epoch and that generation. Ledger rows from this era on belong to a later
/// destination with the same name. Without a ledger, the era is zero.
pub fn disown(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    let has_ledger = store.lane_positions()?.iter().any(|lane| lane.destination == destination && lane.has_ledger);
    let current_era = if has_ledger {
        let epoch = read_number(store, meta::EPOCH)?;
        let first_lane = 0;
        let (_, cursor_row) = store.load_lane(destination, first_lane)?;
        (epoch, cursor_row.generation)
    } else {
        (0, 0)
    };

    update_each_route(store, destination, |route| route.forgotten_at_era = route.forgotten_at_era.or(Some(current_era)))
}

/// Moves the routes of `old_name` to `new_name`.
///
/// The routes of a forgotten destination that had the new name stay, unless they describe a ledger. The rename replaces
/// that ledger, so it is refused while the ledger is the only proof that a stored statement was applied.
pub fn rename(store: &dyn StoredState, old_name: &str, new_name: &str) -> Result<(), StoreError> {
    let forgotten_routes = routes::remove_routes(store, new_name)?.into_iter().filter(LaneRoute::is_forgotten);
    let (sql_routes, kept_routes): (Vec<LaneRoute>, Vec<LaneRoute>) = forgotten_routes.partition(LaneRoute::is_sql);

    let max_applied_seq = sql_routes.iter().map(LaneRoute::max_applied_seq).max().unwrap_or_default();
    scan_events(store, Seq::ZERO, max_applied_seq, |envelope| {
        let event = envelope.event();
        let may_be_applied = sql_routes.iter().any(|route| {
            let is_ledger_unread = route.unsettled_rows.is_some();
            route.took_or_will_take(&event) || (is_ledger_unread && route.was_owed_before_close(&event))
        });
        if !may_be_applied {
            return Ok(ControlFlow::Continue(()));
        }
        Err(StoreError::refused(
            format!("{new_name} is the name of a forgotten destination whose statements are still stored"),
            "choose another name, or wait until they are pruned",
        ))
    })?;

    let moved_routes = routes::remove_routes(store, old_name)?;
    for route in kept_routes.into_iter().chain(moved_routes) {
        routes::update_lane_routes(store, (new_name, route.lane), |routes| routes.push(route))?;
    }

    // Routes may have been deleted, so the check for unrouted events starts over.
    unrouted::recheck_after(store, Seq::ZERO)?;
    routes::increment_version(store)
}

/// The positions that each lane of a destination has settled, before and after the lanes are replaced.
#[derive(Debug)]
pub struct SettledByLanes {
    pub(crate) old: Vec<SeqRanges>,
    pub(crate) new: Vec<SeqRanges>,
}

/// Records that a lane was taken from a holder that did not stop cleanly, and may have applied statements beyond its cursor.
pub fn note_interrupted(store: &dyn StoredState, destination: &str, lane: u32) -> Result<(), StoreError> {
    match routes::load_open_route(store, destination, lane)?.filter(LaneRoute::is_sql) {
        Some(route) => routes::save_route(store, &LaneRoute { in_doubt_through: store.newest_position()?, ..route }),
        None => Ok(()),
    }
}

/// Runs `replace_lanes`, which gives the destination other lanes, and gives those the filter of the old ones.
pub fn with_new_lanes(
    store: &dyn StoredState,
    destination: &str,
    settled_by_lane: &SettledByLanes,
    replace_lanes: impl FnOnce() -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let history = RoutingHistory::load(store)?;
    let old_routes: Vec<_> = history.open_routes().filter(|(lane, _)| lane.destination == destination).collect();
    let Some((_, first_route)) = old_routes.first() else { return replace_lanes() };
    if !old_routes.iter().all(|(_, route)| route.has_filter(&first_route.filter)) {
        return Err(StoreError::refused(
            format!("not all lanes of {destination} have applied the last change of its tables or topics"),
            "make one change at a time: set `lanes`, `ordering` and `priority` back until it has delivered again",
        ));
    }

    for (lane, route) in &old_routes {
        let settled_seqs = settled_by_lane.old.get(lane.lane as usize).ok_or(BAD_SETTING)?;
        // The new lanes take over the pending events, so none is abandoned.
        let abandoned_through = Seq::ZERO;
        close_route(store, route, settled_seqs.clone(), abandoned_through)?;
    }
    replace_lanes()?;

    // The new lanes inherit the statements that a crash has left in doubt, and any unfinished filter change.
    let in_doubt_through = old_routes.iter().map(|(_, route)| route.in_doubt_through).max().unwrap_or_default();
    let is_new = old_routes.iter().any(|(_, route)| route.is_new);
    let was_stopped = old_routes.iter().any(|(_, route)| route.stopped_under_token.is_some());
    // No lane has this fencing token, so each new one must stop for that change again.
    let stopped_under_token = was_stopped.then_some(-1);

    let all_lanes = store.lane_positions()?;
    let new_lanes = all_lanes.iter().filter(|lane| lane.destination == destination);
    for (lane, settled_seqs) in new_lanes.zip(&settled_by_lane.new) {
        let new_route = LaneRoute {
            in_doubt_through,
            is_new,
            stopped_under_token,
            profile: first_route.profile.clone(),
            ..LaneRoute::new(first_route.filter.clone(), lane, settled_seqs.clone())
        };
        routes::save_route(store, &new_route)?;
    }
    Ok(())
}

/// Corrects the route and the blocked keys of a lane whose cursor was moved back.
pub fn after_rewind(
    store: &dyn StoredState,
    destination: &str,
    lane_index: u32,
    now: Millis,
) -> Result<(), StoreError> {
    count_position_reset(store, destination)?;
    let history = RoutingHistory::load(store)?;
    let Some(lane) = history.lanes_of(destination).find(|lane| lane.lane == lane_index) else { return Ok(()) };

    // The present filter applies to the events that are read again, even if they precede the route.
    let route = history.open_route_of(lane);
    if let Some(route) = route.filter(|route| highest_seq(&route.settled_at_open) > lane.acked) {
        let passed_seqs = LaneView::load(store, lane)?.passed_seqs();
        let settled_at_open = intersection(&route.settled_at_open, &passed_seqs);
        routes::save_route(store, &LaneRoute { settled_at_open, ..route.clone() })?;
        unrouted::recheck_after(store, lane.acked)?;
    }

    // Only settled marks and a lane that reaches into the pruned range (`aside_upto`) need a correction.
    // Check that first, because loading a lane reads every dead letter after its cursor.
    let mut seqs_marked_settled = store.settled_in_lines(destination)?;
    let has_nothing_to_correct =
        seqs_marked_settled.is_empty() && !store.reaches_back_to(destination, lane_index, aside_upto(store)?)?;
    if has_nothing_to_correct {
        return Ok(());
    }

    // A mark keeps a settled event out of its blocked key. The events that are read again lose theirs.
    let lane_view = LaneView::load(store, lane)?;
    seqs_marked_settled.retain(|seq| !lane_view.has_passed(*seq));
    for seq in seqs_marked_settled {
        if envelope(store, seq)?.is_none_or(|event| lane_view.owns(&event)) {
            store.mark_settled(destination, &[seq], /* is_settled */ false)?;
        }
    }

    // A lane that reaches into the pruned range has its blocked keys recounted, because they may start before the
    // events that are read again.
    let pruned_through = aside_upto(store)?;
    if lane_view.settled_through() >= pruned_through {
        return Ok(());
    }
    let filter = route.map_or_else(|| routes::match_all_filter(destination), |route| route.filter.clone());
    let is_owed = |_: &Event, is_blocked| is_blocked;
    let plan = BlockedKeyPlan::build(store, &lane_view, &filter, (lane_view.settled_through(), now), is_owed)?;
    plan.write_steps(&lane_view).try_for_each(|step| step(store))
}

/// Records that a lane's destination has lost the events that it applied after `last_kept_seq`, so that its closed
/// routes (the records of its earlier filters) no longer count them as settled.
pub fn lost_after(
    store: &dyn StoredState,
    destination: &str,
    (assignment, lane): (&LaneAssignment, u32),
    last_kept_seq: Seq,
) -> Result<(), StoreError> {
    update_each_route(store, destination, |route| {
        // Under another assignment, any lane may have had this lane's events.
        if route.lane == lane || route.assignment != *assignment {
            route.settled_at_close =
                route.settled_at_close.as_ref().map(|settled_seqs| intersection(settled_seqs, &up_to(last_kept_seq)));
        }
    })
}

/// Queues again the events among `lost_seqs` that a lane has settled. Returns those that its filter no longer takes.
pub fn queue_lost(
    store: &dyn StoredState,
    (destination, lane_index): (&str, u32),
    lost_seqs: &SeqRanges,
    now: Millis,
) -> Result<Vec<Seq>, StoreError> {
    let history = RoutingHistory::load(store)?;
    let Some(lane) = history.lanes_of(destination).find(|lane| lane.lane == lane_index) else { return Ok(Vec::new()) };
    let Some((first_lost_seq, _)) = lost_seqs.as_slice().first() else { return Ok(Vec::new()) };
    let lane_view = LaneView::load(store, lane)?;
    let filter =
        history.open_route_of(lane).map_or_else(|| routes::match_all_filter(destination), |route| route.filter.clone());

    let mut unmatched_seqs = Vec::new();
    for &(first, last) in lost_seqs.as_slice() {
        scan_events(store, first.prev(), last, |envelope| {
            let event = envelope.event();
            if lane_view.owns(&event) && !filter.takes(&event) {
                unmatched_seqs.push(event.seq);
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }

    // A lost event is queued by blocking its key at its position. Events that are blocked already stay so.
    let is_owed = |event: &Event, is_blocked| is_blocked || lost_seqs.contains(event.seq);
    let plan = BlockedKeyPlan::build(store, &lane_view, &filter, (first_lost_seq.prev(), now), is_owed)?;
    plan.write_steps(&lane_view).try_for_each(|step| step(store))?;

    if !plan.queued_seqs.is_empty() {
        // The routes must no longer count these events as settled.
        after_reinstating(store, destination, &plan.queued_seqs)?;
    }
    Ok(unmatched_seqs)
}

/// Records that settled events, such as dead letters, are pending again at their own positions, which are ascending.
pub fn after_reinstating(store: &dyn StoredState, destination: &str, seqs: &[Seq]) -> Result<(), StoreError> {
    // If an event is older than the log, the positions before the log are recorded as pruned, so that the gaps among
    // them do not count as losses.
    if seqs.first().copied() < store.oldest_position()? {
        cover_pruned(store)?;
    }

    // A route covers the events that are settled between its opening and its closing. These move to the open route.
    update_each_route(store, destination, |route| match &mut route.settled_at_close {
        Some(settled_at_close) => *settled_at_close = subtract(settled_at_close, seqs),
        None => route.settled_at_open = subtract(&route.settled_at_open, seqs),
    })
}

/// Applies `edit_route` to every route of a destination, and saves them.
fn update_each_route(
    store: &dyn StoredState,
    destination: &str,
    edit_route: impl Fn(&mut LaneRoute),
) -> Result<(), StoreError> {
    let mut lanes: Vec<u32> = RoutingHistory::load(store)?.routes_of(destination).map(|route| route.lane).collect();
    lanes.dedup();

    for lane in lanes {
        routes::update_lane_routes(store, (destination, lane), |routes| routes.iter_mut().for_each(&edit_route))?;
    }
    Ok(())
}
