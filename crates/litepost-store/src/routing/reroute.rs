//! Applies a change of routing to one lane: recounts its blocked lines, and queues the unrouted events that it takes now.
//! The pending events of a removed destination or a moved table are queued in the same way.
//!
//! An unrouted event is queued by blocking its line at its own position, so it is delivered before the later events of
//! that line and recorded by a ledger like any other retry. Invariants: only the holder of the lane calls this, while
//! nothing is in flight; the counters reconcile afterwards; no event is queued for a destination that took it before.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedLine, BlockedState, LaneState};
use litepost_core::{Event, Line, Millis, Seq, SeqRanges, Split};

use super::backlog::{self, Backlog};
use super::routes::{self, History, Route, top, up_to};
use super::{RouteState, aside_upto, cover_pruned, each_event, envelope, unrouted};
use crate::StoreError;
use crate::lanes::{Lease, Routing, Start};

const DOING: &str = "applying a routing change";

/// The durable state of a lane.
pub(super) struct LaneView<'a> {
    destination: &'a str,
    pub(super) index: u32,
    pub(super) split: Split,
    pub(super) start_after: Seq,
    pub(super) state: LaneState,
}

/// What a lane's blocked lines contain under some routing.
#[derive(Default)]
pub(super) struct Plan {
    /// By line: the first event that the routing takes, and how many it takes.
    lines: BTreeMap<Line, (Seq, i64)>,
    /// Lines that get unrouted events, with the position and due time of the first.
    opened: BTreeMap<Line, (Seq, Option<Millis>)>,
    /// The unrouted events that are queued.
    queued: Vec<Seq>,
    /// The events that only their retention as unrouted events keeps.
    expiring: SeqRanges,
    /// Settled events that now follow a queued event in its line.
    settled: Vec<Seq>,
    /// Events that the cursor has passed and that were in blocked lines before.
    blocked: Vec<Seq>,
}

impl<'a> LaneView<'a> {
    pub(super) fn load(store: &dyn RouteState, destination: &'a str, index: u32) -> Result<Self, StoreError> {
        let (state, row) = store.load_lane(destination, index)?;
        Ok(Self { destination, index, split: store.lane_split(destination)?, start_after: row.start_after, state })
    }

    pub(super) fn has_passed(&self, seq: Seq) -> bool {
        seq <= self.state.acked || self.state.acked_above.contains(seq)
    }

    /// Whether the event belongs to this lane, which has passed it since its start.
    pub(super) fn has_skipped(&self, event: &Event) -> bool {
        event.seq > self.start_after && self.has_passed(event.seq) && self.split.lane_of(event) == self.index
    }

    pub(super) fn top(&self) -> Seq {
        top(&self.state.acked_above).max(self.state.acked)
    }

    /// Everything up to here is settled.
    pub(super) fn floor(&self) -> Seq {
        self.state.blocked.values().map(|line| line.first.prev()).fold(self.state.acked, Seq::min)
    }

    /// What the cursor has passed, without the events in blocked lines.
    pub(super) fn settled(&self, plan: &Plan) -> SeqRanges {
        let mut passed = up_to(self.state.acked);
        for &(first, last) in self.state.acked_above.as_slice() {
            passed.insert_range(first, last);
        }
        without(&passed, &plan.blocked)
    }

    /// Reads the passed events after `after`. `queues` picks the settled ones that are to be delivered after all.
    fn plan(
        &self,
        store: &dyn RouteState,
        routing: &Routing,
        after: Seq,
        queues: impl Fn(&Event) -> bool,
    ) -> Result<Plan, StoreError> {
        let (mut plan, decisions) = (Plan::default(), &self.state.decisions);
        each_event(store, after, self.top(), |envelope| {
            let event = envelope.event();
            let seq = event.seq;
            if !self.has_passed(seq) || self.split.lane_of(&event) != self.index {
                return Ok(ControlFlow::Continue(()));
            }
            let line = Line::of(&event, self.split.ordering);
            let takes = routing.takes(&event) && !decisions.replayed.contains(&seq);
            if self.state.blocked.get(&line).is_some_and(|row| row.first <= seq) && !decisions.buried.contains(&seq) {
                plan.blocked.push(seq);
            } else if takes && queues(&event) {
                plan.queued.push(seq);
                plan.opened.entry(line.clone()).or_insert((seq, event.deliver_after));
            } else {
                plan.settled.extend(plan.opened.contains_key(&line).then_some(seq));
                return Ok(ControlFlow::Continue(()));
            }
            if takes {
                plan.lines.entry(line).or_insert((seq, 0)).1 += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(plan)
    }

    /// The plan that queues nothing.
    pub(super) fn recount(&self, store: &dyn RouteState, routing: &Routing) -> Result<Plan, StoreError> {
        self.plan(store, routing, self.floor(), |_| false)
    }

    /// Writes the lines, and moves the difference in waiting events to or from the count of events for others.
    fn apply(&self, store: &dyn RouteState, plan: &Plan, now: Millis) -> Result<(), StoreError> {
        let (mut added, mut changed) = (0, Vec::new());
        let new = plan.opened.keys().filter(|line| !self.state.blocked.contains_key(line));
        for line in self.state.blocked.keys().chain(new) {
            let old = self.state.blocked.get(line);
            let row = replanned(old, plan.opened.get(line).copied(), plan.lines.get(line).copied(), now);
            added += row.waiting - old.map_or(0, |old| old.waiting);
            if old != Some(&row) {
                changed.push((line.clone(), row));
            }
        }
        store.save_lines(self.destination, self.index, &changed)?;
        store.add_waiting(self.destination, self.index, added)?;
        // Its retention ended after the plan was made. The next attempt plans without it.
        if let Some(seq) = store.mark_taken(&plan.queued)?.into_iter().find(|seq| plan.expiring.contains(*seq)) {
            return Err(StoreError::EventMissing { seq });
        }
        store.unmark_settled(self.destination, &plan.queued)?;
        store.mark_settled(self.destination, &plan.settled)?;
        if plan.queued.is_empty() { Ok(()) } else { cover_pruned(store) }
    }

    /// Whether a ledger may have applied, before a crash, an event that the plan would put into a blocked line. Events of
    /// blocked lines are not compared with the ledger's watermark, so it would be applied twice.
    fn may_repeat(&self, store: &dyn RouteState, plan: &Plan, old: &Routing) -> Result<bool, StoreError> {
        let ledger = store.has_ledger(self.destination)?;
        let mut found = false;
        if ledger && !plan.opened.is_empty() {
            each_event(store, self.state.acked, Seq(i64::MAX), |envelope| {
                let event = envelope.event();
                found = !self.has_passed(event.seq)
                    && old.takes(&event)
                    && plan.opened.contains_key(&Line::of(&event, self.split.ordering));
                Ok(if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }
        Ok(found)
    }
}

/// `ranges` without `gaps`, which are ascending.
fn without(ranges: &SeqRanges, gaps: &[Seq]) -> SeqRanges {
    let mut gaps = gaps.iter().copied().peekable();
    let mut rest = SeqRanges::default();
    for &(mut first, last) in ranges.as_slice() {
        while let Some(gap) = gaps.next_if(|gap| *gap <= last) {
            if first < gap {
                rest.insert_range(first, gap.prev());
            }
            first = first.max(gap.next());
        }
        if first <= last {
            rest.insert_range(first, last);
        }
    }
    rest
}

/// The row of a line after a plan. Attempts belong to the first event, so they are reset when another one is first.
fn replanned(
    old: Option<&BlockedLine>,
    opened: Option<(Seq, Option<Millis>)>,
    taken: Option<(Seq, i64)>,
    now: Millis,
) -> BlockedLine {
    let due = opened.and_then(|(_, due)| due);
    let first = old.map(|old| old.first).into_iter().chain(opened.map(|(seq, _)| seq)).min().unwrap_or_default();
    let waiting = taken.map_or(0, |(_, count)| count);
    match old {
        Some(old) if old.state != BlockedState::Backoff || taken.is_some_and(|(seq, _)| seq == old.first) => {
            BlockedLine { first, waiting, ..old.clone() }
        }
        _ => BlockedLine {
            first,
            waiting,
            state: if due.is_some() { BlockedState::Scheduled } else { BlockedState::Releasing },
            attempts: 0,
            error_code: None,
            error: None,
            blocked_at: now,
            next_attempt: due.unwrap_or(now),
        },
    }
}

/// The recorded unrouted events whose topic the routing matches.
fn candidates(store: &dyn RouteState, routing: &Routing) -> Result<SeqRanges, StoreError> {
    let mut found = SeqRanges::default();
    if !store.can_set_aside()? {
        return Ok(found);
    }
    store.each_unrouted(Seq::ZERO, i64::MAX, &mut |seq, topic, _| {
        if routing.topics.matches(topic) {
            found.insert(seq);
        }
    })?;
    Ok(found)
}

/// Fails if the file has format 1 and `routing` newly takes unrouted events. That format cannot queue them, so later events
/// of their keys would overtake them. Also fails for a move of a table that the file's history cannot support.
pub fn check_routing(store: &dyn RouteState, routing: &Routing, configured: &[Routing]) -> Result<(), StoreError> {
    super::handover::check_first_run(store, routing, configured)?;
    if store.can_set_aside()? || unrouted::retention(store)? == Some(0) {
        return Ok(());
    }
    let history = History::load(store)?;
    let changed =
        history.open().filter(|open| open.routing.destination == routing.destination && !open.has_filter_of(routing));
    for open in changed {
        let lane = LaneView::load(store, &routing.destination, open.lane)?;
        if !lane.plan(store, routing, lane.start_after, |event| !history.is_routed(event))?.queued.is_empty() {
            return Err(StoreError::Refused {
                message: format!(
                    "{} now matches previously unrouted events, and a format 1 file cannot deliver them in order",
                    routing.destination
                ),
                way_out: "run `litepost migrate`, or set retain_unrouted = \"0s\" to drop them",
            });
        }
    }
    Ok(())
}

/// See [`crate::LaneWrite::set_routing`].
pub fn set_routing(
    store: &dyn RouteState,
    lease: &Lease,
    routing: &Routing,
    configured: &[Routing],
    start: Start,
    now: Millis,
) -> Result<usize, StoreError> {
    let (destination, available) = (&*lease.destination, store.can_set_aside()?);
    let lane = LaneView::load(store, destination, lease.lane)?;
    // First, because it marks the route if `forget` has left events unrouted that this lane takes.
    while unrouted::check(store, lane.top(), now)?.more {}
    let open = routes::open(store, destination, lease.lane)?;
    if open.as_ref().is_some_and(|open| !open.needs_update(routing, available)) {
        return Ok(0);
    }
    check_routing(store, routing, configured)?;
    // The lease keeps the lane as it is, so events are read without the write lock.
    let snapshot = store.begin_read(DOING)?;
    let (history, candidates) = (History::load(store)?, candidates(store, routing)?);
    let after = candidates.as_slice().first().map_or(lane.floor(), |range| range.0.prev().min(lane.floor()));
    // Without a recorded route, the history does not show which events the lane has delivered itself.
    let backlog =
        if open.is_some() { Backlog::load(store, &history, routing, configured)? } else { Backlog::default() };
    let after = backlog.after.map_or(after, |first| first.min(after));
    let mut plan = lane.plan(store, routing, after, |event| {
        let started = match start {
            Start::Earliest => true,
            Start::Now => event.seq > lane.start_after,
            Start::At(time) => event.seq > lane.start_after || event.created_at >= time,
        };
        started
            && (candidates.contains(event.seq) || backlog.contains(&history, event))
            && !history.is_taken_by(destination, event)
    })?;
    if !available && !plan.queued.is_empty() {
        return Err(backlog::format_1_cannot_hand_over(destination));
    }
    plan.expiring = candidates;
    // While the ledger is ahead, this also protects events that are found to be unrouted later.
    let ahead = open.as_ref().and_then(|open| open.recheck_at).filter(|at| *at > lane.state.acked);
    let mut recheck_at = ahead.or((!available).then_some(Seq::ZERO));
    let unsure = open.as_ref().filter(|_| lease.taken_over || ahead.is_some());
    if unsure.map_or(Ok(false), |open| lane.may_repeat(store, &plan, &open.routing))? {
        (plan, recheck_at) = (lane.recount(store, routing)?, Some(store.newest_position()?));
    }
    let given_up = match &open {
        Some(open) => backlog::given_up(store, &history, open, routing, configured)?,
        None => Vec::new(),
    };
    snapshot.commit()?;

    let tx = store.begin_write(DOING)?;
    if !store.is_held(lease)? {
        return Ok(0);
    }
    backlog::retain(store, &given_up, now)?;
    lane.apply(store, &plan, now)?;
    let mut routes = closed(store, &lane, &plan)?;
    // The first recorded filter is assumed for everything that the lane settled before.
    let known = open.is_some() || history.has_closed(destination);
    let before = without(&if known { lane.settled(&plan) } else { up_to(lane.start_after) }, &plan.queued);
    let (routing, split) = (routing.clone(), lane.split.clone());
    routes.push(Route { routing, split, lane: lane.index, before, through: None, recheck_at });
    routes::save(store, destination, lane.index, &routes)?;
    unrouted::check_again(store, lane.floor())?;
    tx.commit()?;
    Ok(plan.queued.len())
}

/// The lane's routes with the open one ended, without those that apply to no stored event.
fn closed(store: &dyn RouteState, lane: &LaneView<'_>, plan: &Plan) -> Result<Vec<Route>, StoreError> {
    let mut oldest = Seq::ZERO;
    each_event(store, Seq::ZERO, Seq(i64::MAX), |envelope| {
        oldest = envelope.seq();
        Ok(ControlFlow::Break(()))
    })?;
    let mut routes = routes::of_lane(store, lane.destination, lane.index)?;
    routes.retain(|route| route.through.as_ref().is_none_or(|through| top(through) >= oldest));
    if let Some(route) = routes.last_mut() {
        route.through.get_or_insert_with(|| lane.settled(plan));
    }
    Ok(routes)
}

/// Ends the open routes of a destination before its lanes are replaced or removed.
pub fn close(store: &dyn RouteState, destination: &str) -> Result<(), StoreError> {
    for index in 0..store.lane_split(destination)?.lanes {
        let Some(open) = routes::open(store, destination, index)? else { continue };
        let lane = LaneView::load(store, destination, index)?;
        routes::save(store, destination, index, &closed(store, &lane, &lane.recount(store, &open.routing)?)?)?;
        unrouted::check_again(store, lane.floor())?;
    }
    Ok(())
}

/// Corrects the lines of a lane whose cursor was moved back: they may start before the events that are read again.
pub fn after_rewind(store: &dyn RouteState, destination: &str, index: u32, now: Millis) -> Result<(), StoreError> {
    if !store.can_set_aside()? {
        return Ok(());
    }
    // Loading a lane reads every dead letter after its cursor, and most rewinds have nothing to correct.
    let settled = store.settled_in_lines(destination)?;
    let reaches_aside = store.reaches_back_to(destination, index, aside_upto(store)?)?;
    if settled.is_empty() && !reaches_aside {
        return Ok(());
    }
    let lane = LaneView::load(store, destination, index)?;
    for seq in settled.into_iter().filter(|seq| !lane.has_passed(*seq)) {
        if envelope(store, seq)?.is_none_or(|event| lane.split.lane_of(&event) == index) {
            store.unmark_settled(destination, &[seq])?;
        }
    }
    if lane.floor() >= aside_upto(store)? {
        return Ok(());
    }
    let routing = routes::open(store, destination, index)?.map(|route| route.routing);
    lane.apply(store, &lane.recount(store, &routing.unwrap_or_else(|| routes::everything(destination)))?, now)
}

/// The destinations with a lane that can queue unrouted events as soon as it is taken.
pub fn ready_to_queue(store: &dyn RouteState, now: Millis) -> Result<Vec<String>, StoreError> {
    let mut ready = Vec::new();
    if !store.can_set_aside()? {
        return Ok(ready);
    }
    while unrouted::check(store, Seq(i64::MAX), now)?.more {}
    for route in History::load(store)?.open() {
        let (Some(at), destination) = (route.recheck_at, &route.routing.destination) else { continue };
        if at <= LaneView::load(store, destination, route.lane)?.state.acked {
            ready.push(destination.clone());
        }
    }
    Ok(ready)
}

/// Asks relays to give back and retake the lanes that have unrouted events to queue.
pub(super) fn request_handovers(store: &dyn RouteState) -> Result<(), StoreError> {
    if !store.can_set_aside()? {
        return Ok(());
    }
    for route in History::load(store)?.open() {
        let Some(at) = route.recheck_at else { continue };
        store.request_handover(&route.routing.destination, route.lane, at)?;
    }
    Ok(())
}
