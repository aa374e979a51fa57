//! The one procedure by which a lane's filter changes, whatever was added, removed or moved.
//!
//! 1. Each affected lane stops, and its ledger is read into its cursor. Lanes that gain or lose one topic wait for each other.
//! 2. The older events that each lane gains are queued, in short transactions that can be repeated.
//! 3. One transaction stores the new filters of all those lanes.
//!
//! Any holder of one of the lanes can do steps 2 and 3. Invariants: until step 3 the old filters are in effect; nothing is deleted
//! from step 1 on; no step is written if a route or a lane's token has changed since it was planned.

use std::time::Duration;

use litepost_core::{Hint, LaneAssignment, Millis, Seq, SeqRanges, hint};

use super::group::{ChangingLane, configured_lanes, lanes_changing_together};
use super::lane::LaneView;
use super::queue::{self, BlockedKeyPlan, ChangedKey, PlannedWrite};
use super::ranges::subtract;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{ConfiguredDestination, LanePosition, StoredState, ending, first, gains, topics, unrouted, writers};
use crate::lanes::{DestinationFilter, Lease};
use crate::{StoreError, clock};

const DOING: &str = "applying a routing change";
const APPLIED_WITH_NOTHING_QUEUED: FilterChangeOutcome = FilterChangeOutcome::Applied(0);

/// The result of [`crate::LaneWrite::set_routing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterChangeOutcome {
    /// The configured filter is in effect. This many older events were queued for it.
    Applied(usize),
    /// The destination's ledger must be given to [`crate::LaneWrite::record_applied`] first.
    NeedsLedger,
    /// The change cannot be made safely yet.
    Waiting {
        /// What the change waits for, and what to do about it.
        reason: Hint,
        /// How long it is worth asking again.
        patience: Duration,
        /// A removed destination whose lanes are held. Nobody else ends those leases when they expire.
        removed: Option<String>,
    },
    /// The lane has another holder.
    LeaseLost,
}

/// Writes a plan that was made in one snapshot.
struct FilterChangeWriter<'a> {
    store: &'a dyn StoredState,
    expected_routes_version: i64,
    /// The lanes whose fencing tokens must not change.
    fenced_lanes: Vec<&'a LanePosition>,
}

impl FilterChangeWriter<'_> {
    /// Runs `step` in a transaction. Returns false, and writes nothing, if the plan is stale.
    fn try_write(&mut self, step: &dyn Fn(&dyn StoredState) -> Result<(), StoreError>) -> Result<bool, StoreError> {
        let tx = self.store.begin_write(DOING)?;
        let current_lanes = self.store.lane_positions()?;
        let has_same_token = |fenced_lane: &&LanePosition| {
            let expected = (&fenced_lane.destination, fenced_lane.lane, fenced_lane.token);
            current_lanes.iter().any(|lane| (&lane.destination, lane.lane, lane.token) == expected)
        };
        let have_routes_changed = routes::routes_version(self.store)? != self.expected_routes_version;
        if have_routes_changed || !self.fenced_lanes.iter().all(has_same_token) {
            return Ok(false);
        }

        step(self.store)?;

        routes::increment_version(self.store)?;
        self.expected_routes_version = routes::routes_version(self.store)?;
        tx.commit().map(|()| true)
    }

    /// Runs each step in its own transaction. Returns false as soon as the plan is stale.
    fn try_write_all<'s>(&mut self, steps: impl Iterator<Item = PlannedWrite<'s>>) -> Result<bool, StoreError> {
        let mut last_step_duration = Duration::ZERO;
        for step in steps {
            // Producers get the write lock for as long as the previous step had it.
            std::thread::sleep(last_step_duration);

            let started_at = clock::instant();
            if !self.try_write(&step)? {
                return Ok(false);
            }
            last_step_duration = clock::instant().duration_since(started_at);
        }
        Ok(true)
    }
}

/// Puts the leased lane's configured filter into effect, or reports why it must wait. See
/// [`crate::LaneWrite::set_routing`].
pub fn set_routing(
    store: &dyn StoredState,
    lease: &Lease,
    configs: &[ConfiguredDestination],
    ledger_is_read: bool,
    now: Millis,
) -> Result<FilterChangeOutcome, StoreError> {
    // Events may be pending again, after a rewind or for a new destination, which restarts their retention.
    crate::retention::restart_for_pending_events(store)?;

    let config = ConfiguredDestination::find(configs, &lease.destination);
    let may_be_sql = config.is_none_or(|config| config.routing.statements_only);
    // The previous holder did not stop cleanly, and may have applied statements beyond the cursor.
    if lease.taken_over && may_be_sql {
        let tx = store.begin_write(DOING)?;
        ending::note_interrupted(store, &lease.destination, lease.lane)?;
        tx.commit()?;
    }

    // A destination that is not configured keeps its filter.
    let Some(config) = config else { return Ok(APPLIED_WITH_NOTHING_QUEUED) };
    loop {
        let open_route = routes::load_open_route(store, &lease.destination, lease.lane)?;
        if open_route.as_ref().is_some_and(|route| route.has_filter(&config.routing) && !route.is_changing()) {
            return Ok(APPLIED_WITH_NOTHING_QUEUED);
        }

        match advance_change(store, lease, configs, ledger_is_read, now) {
            Ok(None) => {}
            Ok(Some(outcome)) => return Ok(outcome),
            Err(StoreError::Refused { message, way_out }) => {
                let reason = hint!("{message}; {way_out}");
                let max_wait = Duration::ZERO;
                let removed_destination = None;
                return Ok(FilterChangeOutcome::Waiting { reason, patience: max_wait, removed: removed_destination });
            }
            Err(error) => return Err(error),
        }
    }
}

/// The lanes that must change before they have the filter and lane assignment in `targets`. Only reads.
pub fn lanes_to_change(
    store: &dyn StoredState,
    targets: &[(DestinationFilter, LaneAssignment)],
) -> Result<Vec<LanePosition>, StoreError> {
    let mut outdated_lanes = Vec::new();
    for lane in store.lane_positions()? {
        let Some((filter, assignment)) = targets.iter().find(|(filter, _)| filter.destination == lane.destination)
        else {
            continue;
        };

        let route = routes::load_open_route(store, &lane.destination, lane.lane)?;
        let has_filter = route.is_some_and(|route| route.has_filter(filter) && !route.is_changing());
        if !has_filter || lane.split != *assignment || lane.is_changing_lanes() {
            outdated_lanes.push(lane);
        }
    }
    Ok(outdated_lanes)
}

/// Takes the next step of the leased lane's filter change. Returns `None` if it must be called again, because another
/// step follows or the plan has become stale.
fn advance_change(
    store: &dyn StoredState,
    lease: &Lease,
    configs: &[ConfiguredDestination],
    ledger_is_read: bool,
    now: Millis,
) -> Result<Option<FilterChangeOutcome>, StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;
    let is_leased = |lane: &&LanePosition| lane.lane == lease.lane && lane.token == lease.token;
    let Some(leased_lane) = history.lanes_of(&lease.destination).find(is_leased) else {
        return Ok(Some(FilterChangeOutcome::LeaseLost));
    };
    let expected_routes_version = routes::routes_version(store)?;
    let mut writer = FilterChangeWriter { store, expected_routes_version, fenced_lanes: vec![leased_lane] };

    // A change starts from stored filters, so the lanes that have none get theirs first.
    let initial_routes = first::initial_routes(store, &history, configs)?;
    let leased_member = configured_lanes(&history, configs).find(|member| std::ptr::eq(member.lane, leased_lane));
    let Some(leased_member) = leased_member.filter(|_| initial_routes.is_empty()) else {
        snapshot.commit()?;
        return writer.try_write(&|store| first::save_initial_routes(store, &initial_routes)).map(|_| None);
    };

    // The plan needs exact cursors: the ledger must be read into the cursor, and the lane must stop delivering.
    if leased_member.route.stopped_under_token != Some(lease.token) {
        if !ledger_is_read && leased_member.needs_ledger(store)? {
            return Ok(Some(FilterChangeOutcome::NeedsLedger));
        }
        snapshot.commit()?;
        let stopped_route = LaneRoute { stopped_under_token: Some(lease.token), ..leased_member.route.clone() };
        return writer.try_write(&|store| routes::save_route(store, &stopped_route)).map(|_| None);
    }

    // Lanes that gain or lose the same topic change together, including those of removed destinations. A predecessor
    // is a route from which a lane takes a topic over.
    let removed_configs = writers::narrow_removed_destinations(&history, configs)?;
    let members = lanes_changing_together(leased_member, &history, configs, &removed_configs);
    for member in &members {
        let check_predecessors =
            || member.reason_to_await_predecessor(&history, configs, leased_lane.holder.as_deref());
        if let Some(outcome) = member.reason_to_wait(store)?.or_else(check_predecessors) {
            return Ok(Some(outcome));
        }
    }
    writer.fenced_lanes = members.iter().map(|member| member.lane).collect();

    let mut changes = Vec::new();
    for &member in &members {
        let ChangingLane { lane, route, config, .. } = member;
        let lane_view = LaneView::load(store, lane)?;
        let predecessors = writers::predecessor_routes(store, (&history, configs), lane, &member.gained_patterns())?;
        for predecessor in &predecessors {
            let is_configured = ConfiguredDestination::find(configs, predecessor.destination()).is_some();
            predecessor.require_exact_cursor(lane, is_configured, store.newest_position()?)?;
        }

        // Before it gains a topic, the lane passes over the events that it must not deliver a second time.
        let pass_over = writers::plan_pass_over(store, &predecessors, (&lane_view, route), &config.routing)?;
        if let Some((mut acked_above, passed_count)) = pass_over {
            snapshot.commit()?;
            // The cursor absorbs the range of passed positions that directly follows it.
            let cursor = acked_above.advance(lane_view.state.acked);
            return writer.try_write(&|store| store.pass_over(lane, cursor, &acked_above, passed_count)).map(|_| None);
        }

        let mut plan =
            gains::plan_change(store, (&history, configs), (&lane_view, route), (config, &predecessors), now)?;
        let settled_under_old_filter = lane_view.settled_seqs(store)?;
        let emptied_keys = plan.take_emptied_keys();
        changes.push(PlannedLaneChange { member, lane_view, plan, settled_under_old_filter, emptied_keys });
    }
    snapshot.commit()?;

    if !writer.try_write_all(write_steps(&changes))? {
        return Ok(None);
    }

    // The new filters change which events are unrouted.
    unrouted::check_upto(store, Seq(i64::MAX), now)?;
    Ok(Some(FilterChangeOutcome::Applied(changes.iter().map(|change| change.plan.queued_seqs.len()).sum())))
}

struct PlannedLaneChange<'a> {
    member: ChangingLane<'a>,
    lane_view: LaneView<'a>,
    plan: BlockedKeyPlan,
    settled_under_old_filter: SeqRanges,
    /// The blocked keys of which its new filter takes no event.
    emptied_keys: Vec<ChangedKey>,
}

impl PlannedLaneChange<'_> {
    /// Marks the lane as stopped, or as free to deliver.
    fn set_stopped(&self, store: &dyn StoredState, is_stopped: bool) -> Result<(), StoreError> {
        let lane = self.member.lane;
        routes::update_lane_routes(store, (&lane.destination, lane.lane), |routes| {
            if let Some(open_route) = routes.last_mut() {
                open_route.stopped_under_token = is_stopped.then_some(lane.token);
            }
        })
    }

    /// Puts the configured filter into effect by opening a route, which stores the filter and the positions that were
    /// settled before it. The lane stays stopped while it has blocked keys to delete.
    fn switch_filter(&self, store: &dyn StoredState) -> Result<(), StoreError> {
        let ChangingLane { lane, route: old_route, config, .. } = self.member;

        // If the filter stays the same, as it may for a new lane, the open route is only updated.
        let mut settled_or_blocked_seqs = old_route.settled_at_open.clone();
        if self.member.changes_filter() {
            ending::abandon_route(store, old_route, self.settled_under_old_filter.clone())?;
            settled_or_blocked_seqs = self.lane_view.passed_seqs();
        }

        let settled_at_open = subtract(&settled_or_blocked_seqs, &self.plan.blocked_seqs);
        let has_keys_to_delete = !self.emptied_keys.is_empty();
        let new_route = LaneRoute {
            stopped_under_token: has_keys_to_delete.then_some(lane.token),
            // A holder that crashed may have applied statements up to here.
            in_doubt_through: old_route.in_doubt_through,
            profile: config.profile.clone(),
            ..LaneRoute::new(config.routing.clone(), lane, settled_at_open)
        };
        routes::save_route(store, &new_route)?;

        // Any event that is pending under either filter may have gained or lost its only destination.
        let before_first_blocked = self.plan.blocked_seqs.first().map_or(Seq(i64::MAX), |seq| seq.prev());
        unrouted::recheck_after(store, before_first_blocked.min(self.lane_view.settled_through()))
    }
}

/// The transactions of a filter change, in order. A blocked key is emptied if the new filter takes none of its events.
/// It is deleted only after the switch, because the old filter needs it; its lane stays stopped until then.
fn write_steps<'a>(changes: &'a [PlannedLaneChange<'_>]) -> impl Iterator<Item = PlannedWrite<'a>> {
    let stop_lanes: PlannedWrite<'_> =
        Box::new(|store| changes.iter().try_for_each(|change| change.set_stopped(store, true)));
    let queue_events = changes.iter().flat_map(|change| change.plan.write_steps(&change.lane_view));
    let switch_filters: PlannedWrite<'_> =
        Box::new(|store| changes.iter().try_for_each(|change| change.switch_filter(store)));
    let delete_emptied_keys = changes.iter().filter(|change| !change.emptied_keys.is_empty()).flat_map(|change| {
        let resume_lane: PlannedWrite<'a> = Box::new(move |store| change.set_stopped(store, false));
        queue::deletion_steps(change.member.lane, &change.emptied_keys).chain([resume_lane])
    });

    // A single change is that of the leased lane, which is already stopped.
    let stop_other_lanes = (changes.len() > 1).then_some(stop_lanes);
    stop_other_lanes.into_iter().chain(queue_events).chain([switch_filters]).chain(delete_emptied_keys)
}

/// A change of a destination's filter that is not in effect yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterChange {
    /// It only loses events.
    Loses,
    /// Older events may still be queued for it.
    MayGain,
}

/// The destination's unfinished filter change. A change that no relay has begun is found only with `configured_filter`.
pub fn filter_change(
    store: &dyn StoredState,
    destination: &str,
    configured_filter: Option<&DestinationFilter>,
) -> Result<Option<FilterChange>, StoreError> {
    let history = RoutingHistory::load(store)?;

    let change_of_lane = |lane: &LanePosition| {
        let Some(route) = history.open_route_of(lane) else {
            // The lane has yet to store its first filter, unless it is run by version 0.1.0, which records none.
            let records_filters = !history.recorded_routes().is_empty();
            let is_at_start = lane.acked == lane.start_after;
            let awaits_first_filter = records_filters && (configured_filter.is_some() || is_at_start);
            return awaits_first_filter.then_some(FilterChange::MayGain);
        };

        if route.stopped_under_token.is_some() || route.is_new {
            return Some(FilterChange::MayGain);
        }

        let new_filter = configured_filter.filter(|filter| !route.has_filter(filter))?;
        let gained_patterns = topics::difference(new_filter, &route.filter);
        Some(if gained_patterns.is_empty() { FilterChange::Loses } else { FilterChange::MayGain })
    };

    // `MayGain` outranks `Loses`.
    Ok(history.lanes_of(destination).filter_map(change_of_lane).max())
}
