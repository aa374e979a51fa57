//! What a SQL destination applied of topics that it no longer takes, so that their next destination does not repeat it.
//!
//! The routing history is the record. Invariant: an event is attributed to a destination only if its cursor, its counters
//! or its ledger show that it took the event.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use litepost_core::{Applied, Event, Line, Seq, SeqRanges, Split, TopicFilter};

use super::removed::{self, Unsettled};
use super::reroute::LaneView;
use super::routes::{self, History, Route, top, up_to};
use super::{RouteState, destinations, each_event};
use crate::StoreError;
use crate::lanes::{Lease, Routing};

const DOING: &str = "reading a destination's previous topics";

/// A destination with a ledger that took events which its configuration no longer gives it.
#[derive(Clone, Debug)]
pub struct Predecessor {
    configured: Routing,
    /// Its routes with another filter.
    routes: Vec<Route>,
    /// Topics that it has delivered, if it has recorded no route yet.
    unrecorded: TopicFilter,
    /// The successor was told to apply everything up to here again.
    reapplied: Seq,
    /// What it had not settled when it was removed from the configuration.
    unsettled: Unsettled,
    /// If it was forgotten, the successor's filters. Only topics that were added to them count as moved: a destination that
    /// began with a topic gets all of it.
    forgotten: Option<Vec<Routing>>,
}

impl Predecessor {
    /// Its name.
    #[must_use]
    pub fn destination(&self) -> &str {
        &self.configured.destination
    }

    /// The lane that settled the event under an earlier filter.
    #[must_use]
    pub fn settled_in(&self, event: &Event) -> Option<u32> {
        let mut closed = self.routes.iter().filter(|route| route.through.is_some());
        closed.find(|route| route.took(event)).filter(|_| self.has_moved(event)).map(|route| route.lane)
    }

    /// Whether an earlier filter that takes the event is still in force, so that the answer is not final.
    #[must_use]
    pub fn may_take(&self, event: &Event) -> bool {
        let open = self.routes.iter().any(|route| route.through.is_none() && route.took(event));
        (open || self.unrecorded.matches(&event.topic)) && self.has_moved(event)
    }

    /// For an event that a removed destination took and did not settle, the ledger rows (lane assignment and lane) that may
    /// show it as applied, and whether their watermark counts for it.
    #[must_use]
    pub fn unsettled_in(&self, event: &Event) -> Option<(Vec<(i64, u32)>, bool)> {
        self.unsettled.rows_of(event).filter(|_| self.has_moved(event))
    }

    /// Whether the file no longer knows what the destination's database has confirmed.
    #[must_use]
    pub fn is_forgotten(&self) -> bool {
        self.forgotten.is_some()
    }

    fn has_moved(&self, event: &Event) -> bool {
        let added = self.forgotten.as_ref().is_none_or(|filters| filters.iter().any(|filter| !filter.takes(event)));
        added && event.seq > self.reapplied && event.only_for.is_none() && !self.configured.takes(event)
    }
}

/// The destinations that may have applied events which are now for `successor`: some of `others`, given with their
/// configured filters, and those that are no longer configured.
pub fn predecessors(
    store: &dyn RouteState,
    successor: &str,
    others: &[Routing],
) -> Result<Vec<Predecessor>, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let reapplied = store.reapplied_upto(successor)?;
    let (history, mut found) = (History::load(store)?, Vec::new());
    for configured in others {
        let mut routes: Vec<Route> = history.of(&configured.destination).cloned().collect();
        let topics = if routes.is_empty() { dropped_topics(store, configured)? } else { BTreeMap::new() };
        // An inferred route stays the last of its lane until the ledger has been read, so it is not final.
        let last: BTreeMap<u32, Route> = routes.iter().map(|route| (route.lane, route.clone())).collect();
        for mut route in last.into_values() {
            if let Some(through) = route.through.take()
                && store.has_ledger(&configured.destination)?
                && route.split == store.lane_split(&configured.destination)?
            {
                routes.push(Route { before: through, ..route });
            }
        }
        routes.retain(|route| !route.has_filter_of(configured));
        if store.has_ledger(&configured.destination)? && !(routes.is_empty() && topics.is_empty()) {
            let unrecorded = TopicFilter::exact(topics.keys());
            let (configured, unsettled) = (configured.clone(), Unsettled::default());
            found.push(Predecessor { configured, routes, unrecorded, reapplied, unsettled, forgotten: None });
        }
    }
    let registered = destinations(store)?;
    let mut names: BTreeSet<&str> = history.destinations().chain(registered.iter().map(String::as_str)).collect();
    names.retain(|name| *name != successor && others.iter().all(|other| other.destination != *name));
    for name in names {
        let configured = routes::nothing(name);
        let mut routes: Vec<Route> = history.of(name).cloned().collect();
        let (mut unsettled, mut forgotten) = (Unsettled::default(), None);
        if store.has_ledger(name)? {
            if routes.is_empty() {
                routes = inferred(store, &configured)?;
            }
            unsettled = removed::end_routes(store, name, &mut routes)?;
        } else if registered.iter().any(|known| known == name) {
            continue;
        } else {
            forgotten = Some(history.of(successor).map(|route| route.routing.clone()).collect());
        }
        routes.retain(|route| route.routing.statements_only);
        let unrecorded = configured.topics.clone();
        found.push(Predecessor { configured, routes, unrecorded, reapplied, unsettled, forgotten });
    }
    Ok(found)
}

/// The delivered topics that `routing` does not take, each with the number of settled events that are not pruned.
pub(super) fn dropped_topics(store: &dyn RouteState, routing: &Routing) -> Result<BTreeMap<String, i64>, StoreError> {
    let mut topics = store.unpruned_by_topic(&routing.destination)?;
    topics.retain(|topic, _| !routing.topics.matches(topic));
    Ok(topics)
}

/// For a destination that an earlier version ran, which recorded no history: an open route for each lane with the topics that
/// `routing` no longer takes. A topic counts as taken if the counters account for each of its events that the cursor has passed.
fn inferred(store: &dyn RouteState, routing: &Routing) -> Result<Vec<Route>, StoreError> {
    let destination = &*routing.destination;
    let (mut topics, mut found) = (dropped_topics(store, routing)?, Vec::new());
    if topics.is_empty() {
        return Ok(found);
    }
    for index in 0..store.lane_split(destination)?.lanes {
        let lane = LaneView::load(store, destination, index)?;
        let settled = lane.settled(&lane.recount(store, routing)?);
        each_event(store, lane.start_after, lane.top(), |envelope| {
            if let Some(left) = topics.get_mut(&*envelope.topic()) {
                *left -= i64::from(settled.contains(envelope.seq()) && lane.split.lane_of(&envelope.event()) == index);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let (routing, before) = (routing.clone(), up_to(lane.start_after));
        found.push(Route { routing, split: lane.split, lane: index, before, through: None, recheck_at: None });
    }
    topics.retain(|_, left| *left >= 0);
    for route in &mut found {
        route.routing.topics = TopicFilter::exact(topics.keys());
    }
    Ok(found)
}

/// Writes the [`inferred`] history, unless the destination has one.
fn infer_history(store: &dyn RouteState, routing: &Routing) -> Result<(), StoreError> {
    let destination = &*routing.destination;
    let snapshot = store.begin_read(DOING)?;
    if History::load(store)?.of(destination).next().is_some() {
        return Ok(());
    }
    let mut ended = inferred(store, routing)?;
    for route in &mut ended {
        let lane = LaneView::load(store, destination, route.lane)?;
        route.through = Some(lane.settled(&lane.recount(store, routing)?));
    }
    snapshot.commit()?;
    if ended.is_empty() {
        return Ok(());
    }
    let tx = store.begin_write(DOING)?;
    if History::load(store)?.of(destination).next().is_none() {
        for dropped in ended {
            let kept = Route { routing: routing.clone(), ..dropped.clone() };
            routes::save(store, destination, kept.lane, &[kept, dropped])?;
        }
    }
    tx.commit()
}

/// The filter that all lanes of the destination apply, if they have recorded one. Fails if they differ: new lanes could not
/// tell under which filter a watermark of the old ones was reached.
pub fn in_force(store: &dyn RouteState, destination: &str) -> Result<Option<Route>, StoreError> {
    let history = History::load(store)?;
    let open: Vec<&Route> = history.of(destination).filter(|route| route.through.is_none()).collect();
    if open.windows(2).any(|pair| !pair[0].has_filter_of(&pair[1].routing)) {
        return Err(StoreError::Refused {
            message: format!("not all lanes of {destination} have applied the last change of its tables or topics"),
            way_out: "make one change at a time: set `lanes`, `ordering` and `priority` back until it has delivered again",
        });
    }
    Ok(open.into_iter().max_by_key(|route| route.recheck_at).cloned())
}

/// Opens the route that was [`in_force`] for each new lane, so that a change of the filter is a step of its own.
pub fn reopen(store: &dyn RouteState, route: &Route) -> Result<(), StoreError> {
    let destination = &*route.routing.destination;
    for index in 0..store.lane_split(destination)?.lanes {
        let lane = LaneView::load(store, destination, index)?;
        let before = lane.settled(&lane.recount(store, &route.routing)?);
        let mut routes = routes::of_lane(store, destination, index)?;
        routes.push(Route { split: lane.split, lane: index, before, ..route.clone() });
        routes::save(store, destination, index, &routes)?;
    }
    Ok(())
}

/// The route under which the lane last delivered, if its filter is not that of `routing` or it has unrouted events to queue.
fn replaced(store: &dyn RouteState, lane: &LaneView<'_>, routing: &Routing) -> Result<Option<Route>, StoreError> {
    let last = routes::of_lane(store, &routing.destination, lane.index)?.pop();
    let available = store.can_set_aside()?;
    Ok(last.filter(|route| route.split == lane.split && route.needs_update(routing, available)))
}

/// See [`crate::LaneWrite::changes_filter`].
pub fn changes_filter(
    store: &dyn RouteState,
    lease: &Lease,
    routing: &Routing,
    configured: &[Routing],
) -> Result<bool, StoreError> {
    super::handover::check_first_run(store, routing, configured)?;
    if !store.has_ledger(&lease.destination)? {
        return Ok(false);
    }
    infer_history(store, routing)?;
    let lane = LaneView::load(store, &lease.destination, lease.lane)?;
    Ok(replaced(store, &lane, routing)?.is_some() && lane.floor() < store.newest_position()?)
}

/// See [`crate::LaneWrite::record_applied`].
pub fn record_applied(
    store: &dyn RouteState,
    lease: &Lease,
    routing: &Routing,
    applied: &Applied,
) -> Result<(), StoreError> {
    let tx = store.begin_write(DOING)?;
    let lane = LaneView::load(store, &lease.destination, lease.lane)?;
    let Some(old) = replaced(store, &lane, routing)? else { return Ok(()) };
    let (mut unsaved, acked) = (SeqRanges::default(), lane.state.acked);
    let (mut missed, mut ahead) = (Vec::new(), false);
    let first_alone = applied.one_by_one.range(lane.floor().next()..).next();
    each_event(store, first_alone.map_or(acked, |seq| seq.prev().min(acked)), applied.newest(), |envelope| {
        let event = envelope.event();
        // A watermark passes scheduled events and those of blocked lines without applying them.
        let blocked = lane.state.blocked.get(&Line::of(&event, lane.split.ordering));
        let waits = event.deliver_after.is_some() || blocked.is_some_and(|line| line.first <= event.seq);
        let in_order = !waits && !lane.has_passed(event.seq) && applied.covers(&event);
        if (in_order || applied.alone(event.seq)) && old.accepts(&event) && !routing.takes(&event) {
            unsaved.insert(event.seq);
        }
        ahead |= in_order && old.accepts(&event);
        // An inferred route does not list all topics of the old filter.
        let is_new = old.through.is_none() && !old.routing.takes(&event) && routing.takes(&event);
        missed.extend((in_order && is_new && lane.split.lane_of(&event) == lane.index).then_some(event.seq));
        Ok(ControlFlow::Continue(()))
    })?;
    if !missed.is_empty() && !pass(store, lease, &lane, &missed)? {
        return Ok(());
    }
    let mut routes = routes::of_lane(store, &lease.destination, lease.lane)?;
    if let Some(open) = routes.last_mut().filter(|route| ahead && route.through.is_none()) {
        // Unrouted events must not block the lines of applied events before the cursor has passed those.
        open.recheck_at = open.recheck_at.max(Some(applied.newest()));
    }
    if !unsaved.is_empty() {
        routes.insert(0, Route { before: SeqRanges::default(), through: Some(unsaved), recheck_at: None, ..old });
    }
    routes::save(store, &lease.destination, lease.lane, &routes)?;
    tx.commit()
}

/// Saves that the old filter passed over `events`. The watermark is after them, so they can only be applied out of order,
/// as unrouted events. Returns whether the lane is still ours.
fn pass(store: &dyn RouteState, lease: &Lease, lane: &LaneView<'_>, events: &[Seq]) -> Result<bool, StoreError> {
    let mut above = lane.state.acked_above.clone();
    for &seq in events {
        above.insert(seq);
    }
    let (acked, count) = (above.advance(lane.state.acked), i64::try_from(events.len()).unwrap_or(i64::MAX));
    store.pass_over(lease, acked, &above, count)
}

/// Records that a lane of the destination has lost what it applied after `last`, under earlier filters too.
pub fn lost_after(
    store: &dyn RouteState,
    destination: &str,
    (split, lane): (&Split, u32),
    last: Seq,
) -> Result<(), StoreError> {
    let mut by_lane: BTreeMap<u32, Vec<Route>> = BTreeMap::new();
    for mut route in History::load(store)?.of(destination).cloned() {
        let affected = route.lane == lane || route.split != *split;
        if let Some(through) = route.through.as_mut().filter(|through| affected && top(through) > last) {
            let mut kept = SeqRanges::default();
            for &(first, end) in through.as_slice().iter().filter(|range| range.0 <= last) {
                kept.insert_range(first, end.min(last));
            }
            *through = kept;
        }
        by_lane.entry(route.lane).or_default().push(route);
    }
    by_lane.iter().try_for_each(|(index, routes)| routes::save(store, destination, *index, routes))
}
