//! The one procedure by which a lane's filter changes, whatever was added, removed or moved.
//!
//! 1. Each affected lane stops, and its ledger is read into its cursor. Lanes that gain or lose one topic wait for each other.
//! 2. The older events that each lane gains are queued, in short transactions that can be repeated.
//! 3. One transaction stores the new filters of all those lanes.
//!
//! Any holder of one of the lanes can do steps 2 and 3. Invariants: until step 3 the old filters are in effect; nothing is deleted
//! from step 1 on; no step is written if a route or a lane's token has changed since it was planned.

use std::time::Duration;

use litepost_core::{LaneAssignment, Millis, Seq, SeqRanges};

use super::group::{ChangingLane, group, members};
use super::lane::LaneView;
use super::queue::{self, BlockedKeyPlan, ChangedKey, PlannedWrite};
use super::ranges::without;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{ConfiguredDestination, LanePosition, StoredState, ending, first, gains, topics, unrouted, writers};
use crate::lanes::{DestinationFilter, Lease};
use crate::{StoreError, clock};

const DOING: &str = "applying a routing change";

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
        reason: String,
        /// How long it is worth asking again.
        patience: Duration,
        /// A removed destination whose lanes are held. Nobody else ends those leases when they expire.
        removed: Option<String>,
    },
    /// The lane has another holder.
    LeaseLost,
}

/// Writes what was planned in one snapshot.
struct FilterChangeWriter<'a> {
    store: &'a dyn StoredState,
    version: i64,
    lanes: Vec<&'a LanePosition>,
}

impl FilterChangeWriter<'_> {
    /// Runs `step` in a transaction, unless the plan is stale.
    fn write(&mut self, step: &dyn Fn(&dyn StoredState) -> Result<(), StoreError>) -> Result<bool, StoreError> {
        let tx = self.store.begin_write(DOING)?;
        let current = self.store.lane_positions()?;
        let is_same = |old: &&LanePosition| {
            current.iter().any(|at| (&at.destination, at.lane, at.token) == (&old.destination, old.lane, old.token))
        };
        if routes::routes_version(self.store)? != self.version || !self.lanes.iter().all(is_same) {
            return Ok(false);
        }
        step(self.store)?;
        routes::touch(self.store)?;
        self.version = routes::routes_version(self.store)?;
        tx.commit().map(|()| true)
    }

    /// As [`FilterChangeWriter::write`] for each step. Producers get the write lock for as long as each step had it.
    fn write_all<'s>(&mut self, steps: impl Iterator<Item = PlannedWrite<'s>>) -> Result<bool, StoreError> {
        let mut pause = Duration::ZERO;
        for step in steps {
            std::thread::sleep(pause);
            let began = clock::instant();
            if !self.write(&step)? {
                return Ok(false);
            }
            pause = clock::instant().duration_since(began);
        }
        Ok(true)
    }
}

/// See [`crate::LaneWrite::set_routing`].
pub fn set_routing(
    store: &dyn StoredState,
    lease: &Lease,
    wanted: &[ConfiguredDestination],
    ledger_is_read: bool,
    now: Millis,
) -> Result<FilterChangeOutcome, StoreError> {
    crate::retention::reopen(store)?;
    let next = ConfiguredDestination::find(wanted, &lease.destination);
    if lease.taken_over && next.is_none_or(|next| next.routing.statements_only) {
        let tx = store.begin_write(DOING)?;
        ending::note_interrupted(store, &lease.destination, lease.lane)?;
        tx.commit()?;
    }
    let Some(next) = next else { return Ok(FilterChangeOutcome::Applied(0)) };
    loop {
        let open = routes::open(store, &lease.destination, lease.lane)?;
        if open.as_ref().is_some_and(|route| route.has_filter_of(&next.routing) && !route.is_changing()) {
            return Ok(FilterChangeOutcome::Applied(0));
        }
        match advance(store, lease, wanted, ledger_is_read, now) {
            Ok(None) => {}
            Ok(Some(answer)) => return Ok(answer),
            Err(StoreError::Refused { message, way_out }) => {
                let reason = format!("{message}; {way_out}");
                return Ok(FilterChangeOutcome::Waiting { reason, patience: Duration::ZERO, removed: None });
            }
            Err(error) => return Err(error),
        }
    }
}

/// The lanes that must change before they have this filter and split. Only reads.
pub fn lanes_to_change(
    store: &dyn StoredState,
    wanted: &[(DestinationFilter, LaneAssignment)],
) -> Result<Vec<LanePosition>, StoreError> {
    let mut lanes = Vec::new();
    for at in store.lane_positions()? {
        let Some((routing, split)) = wanted.iter().find(|(routing, _)| routing.destination == at.destination) else {
            continue;
        };
        let route = routes::open(store, &at.destination, at.lane)?;
        let has_filter = route.is_some_and(|route| route.has_filter_of(routing) && !route.is_changing());
        if !has_filter || at.split != *split || at.is_changing_lanes() {
            lanes.push(at);
        }
    }
    Ok(lanes)
}

/// Takes the next step. `None` if another one must follow.
fn advance(
    store: &dyn StoredState,
    lease: &Lease,
    wanted: &[ConfiguredDestination],
    ledger_is_read: bool,
    now: Millis,
) -> Result<Option<FilterChangeOutcome>, StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;
    let Some(at) = history.lanes_of(&lease.destination).find(|at| (at.lane, at.token) == (lease.lane, lease.token))
    else {
        return Ok(Some(FilterChangeOutcome::LeaseLost));
    };
    let mut writer = FilterChangeWriter { store, version: routes::routes_version(store)?, lanes: vec![at] };
    let first = first::routes(store, &history, wanted)?;
    let Some(own) = members(&history, wanted).find(|own| std::ptr::eq(own.at, at)).filter(|_| first.is_empty()) else {
        snapshot.commit()?;
        return writer.write(&|store| first::record(store, &first)).map(|_| None);
    };
    if own.route.stopped != Some(lease.token) {
        if !ledger_is_read && own.needs_ledger(store)? {
            return Ok(Some(FilterChangeOutcome::NeedsLedger));
        }
        snapshot.commit()?;
        let stopped = LaneRoute { stopped: Some(lease.token), ..own.route.clone() };
        return writer.write(&|store| routes::save(store, &stopped)).map(|_| None);
    }
    let narrowed = writers::narrowed(&history, wanted)?;
    let (group, mut planned) = (group(own, &history, wanted, &narrowed), Vec::new());
    for member in &group {
        let removed = || member.predecessor_at_work(&history, wanted, at.holder.as_deref());
        if let Some(waiting) = member.obstacle(store)?.or_else(removed) {
            return Ok(Some(waiting));
        }
    }
    writer.lanes = group.iter().map(|member| member.at).collect();
    for member in &group {
        let lane = LaneView::load(store, member.at)?;
        let former = writers::former(store, (&history, wanted), member.at, &member.gained())?;
        for old in &former {
            let is_configured = ConfiguredDestination::find(wanted, old.destination()).is_some();
            old.require_exact(member.at, is_configured, store.newest_position()?)?;
        }
        if let Some((mut above, events)) =
            writers::pass_over(store, &former, (&lane, member.route), &member.next.routing)?
        {
            snapshot.commit()?;
            let acked = above.advance(lane.state.acked);
            return writer.write(&|store| store.pass_over(member.at, acked, &above, events)).map(|_| None);
        }
        let mut plan = gains::plan(store, (&history, wanted), (&lane, member.route), (member.next, &former), now)?;
        planned.push(PlannedLaneChange {
            member: *member,
            settled: lane.settled(store)?,
            emptied: plan.take_emptied(),
            lane,
            plan,
        });
    }
    snapshot.commit()?;
    if !writer.write_all(steps(&planned))? {
        return Ok(None);
    }
    unrouted::check_upto(store, Seq(i64::MAX), now)?;
    Ok(Some(FilterChangeOutcome::Applied(planned.iter().map(|one| one.plan.queued.len()).sum())))
}

struct PlannedLaneChange<'a> {
    member: ChangingLane<'a>,
    lane: LaneView<'a>,
    plan: BlockedKeyPlan,
    /// What it has settled under its old filter.
    settled: SeqRanges,
    /// The blocked keys of which its new filter takes no event.
    emptied: Vec<ChangedKey>,
}

impl PlannedLaneChange<'_> {
    /// Marks the lane as stopped, or as free to deliver.
    fn mark(&self, store: &dyn StoredState, is_stopped: bool) -> Result<(), StoreError> {
        let at = self.member.at;
        routes::update(store, (&at.destination, at.lane), |routes| {
            if let Some(open) = routes.last_mut() {
                open.stopped = is_stopped.then_some(at.token);
            }
        })
    }

    /// Puts the configured filter into effect. The lane stays stopped while it has keys to delete.
    fn switch(&self, store: &dyn StoredState) -> Result<(), StoreError> {
        let ChangingLane { at, route, next, .. } = self.member;
        let mut before = route.before.clone();
        if self.member.changes_filter() {
            ending::give_up(store, route, self.settled.clone())?;
            before = self.lane.passed();
        }
        let (stopped, before) = ((!self.emptied.is_empty()).then_some(at.token), without(&before, &self.plan.blocked));
        routes::save(
            store,
            &LaneRoute {
                stopped,
                doubt_upto: route.doubt_upto,
                profile: next.profile.clone(),
                ..LaneRoute::new(next.routing.clone(), at, before)
            },
        )?;
        let first = self.plan.blocked.first().map_or(Seq(i64::MAX), |first| first.prev());
        unrouted::check_again(store, first.min(self.lane.floor()))
    }
}

/// The transactions of a change, in order.
fn steps<'a>(planned: &'a [PlannedLaneChange<'_>]) -> impl Iterator<Item = PlannedWrite<'a>> {
    let stop: PlannedWrite<'_> = Box::new(|store| planned.iter().try_for_each(|one| one.mark(store, true)));
    let queue = planned.iter().flat_map(|one| one.plan.steps(&one.lane));
    let switch: PlannedWrite<'_> = Box::new(|store| planned.iter().try_for_each(|one| one.switch(store)));
    let delete = planned.iter().filter(|one| !one.emptied.is_empty()).flat_map(|one| {
        let resume: PlannedWrite<'a> = Box::new(move |store| one.mark(store, false));
        queue::deletions(one.member.at, &one.emptied).chain([resume])
    });
    (planned.len() > 1).then_some(stop).into_iter().chain(queue).chain([switch]).chain(delete)
}

/// Fails if a relay would refuse to give the destination its filter in `wanted`. Nothing is written.
pub fn check_routing(
    store: &dyn StoredState,
    destination: &str,
    wanted: &[ConfiguredDestination],
) -> Result<(), StoreError> {
    if store.can_set_aside()? {
        return Ok(());
    }
    let history = RoutingHistory::load(store)?;
    let first = first::routes(store, &history, wanted)?;
    let history = history.with(first);
    for member in members(&history, wanted).filter(|own| own.at.destination == destination && own.changes_filter()) {
        let lane = LaneView::load(store, member.at)?;
        gains::plan(store, (&history, wanted), (&lane, member.route), (member.next, &[]), clock::wall())?;
    }
    Ok(())
}

/// Whether [`set_routing`] would answer [`FilterChangeOutcome::NeedsLedger`]. Stores the first filter of the lanes that have none.
pub fn needs_ledger(
    store: &dyn StoredState,
    lease: &Lease,
    wanted: &[ConfiguredDestination],
) -> Result<bool, StoreError> {
    let tx = store.begin_write(DOING)?;
    first::record(store, &first::routes(store, &RoutingHistory::load(store)?, wanted)?)?;
    let history = RoutingHistory::load(store)?;
    let own =
        members(&history, wanted).find(|own| (&*own.at.destination, own.at.lane) == (&*lease.destination, lease.lane));
    let is_needed = own
        .filter(|own| own.changes_filter() || own.route.is_changing())
        .map_or(Ok(false), |own| own.needs_ledger(store))?;
    tx.commit().map(|()| is_needed)
}

/// The destinations that have a lane with an unfinished change.
pub fn unfinished(store: &dyn StoredState) -> Result<Vec<String>, StoreError> {
    let history = RoutingHistory::load(store)?;
    Ok(history.in_force().filter(|route| route.is_changing()).map(|route| route.destination().to_owned()).collect())
}

/// A change of a destination's filter that is not in effect yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterChange {
    /// It only loses events.
    Loses,
    /// Older events may still be queued for it.
    MayGain,
}

/// The destination's unfinished change. A change that no relay has begun is found only with the `configured` filter.
pub fn filter_change(
    store: &dyn StoredState,
    destination: &str,
    configured: Option<&DestinationFilter>,
) -> Result<Option<FilterChange>, StoreError> {
    let (history, can_set_aside) = (RoutingHistory::load(store)?, store.can_set_aside()?);
    let of_lane = |at: &LanePosition| {
        let Some(route) = history.route_of(at) else {
            // Version 0.1.0 records no filters.
            let is_expected = !history.recorded().is_empty() && (configured.is_some() || at.acked == at.start_after);
            return is_expected.then_some(FilterChange::MayGain);
        };
        // Version 0.1.1 leaves every lane of a format 1 file marked as new.
        if route.stopped.is_some() || (route.is_new && can_set_aside) {
            return Some(FilterChange::MayGain);
        }
        let gained = topics::only_in(configured.filter(|next| !route.has_filter_of(next))?, &route.routing);
        Some(if gained.is_empty() { FilterChange::Loses } else { FilterChange::MayGain })
    };
    Ok(history.lanes_of(destination).filter_map(of_lane).max())
}
