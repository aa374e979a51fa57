//! What a SQL destination applied of topics that it no longer takes, so that their next destination does not repeat it.
//!
//! The routing history is the record. Invariant: an event is attributed to a destination only if its cursor, its counters
//! or its ledger show that it took the event.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::{Applied, Event, Line, Seq, SeqRanges, Split, TopicFilter};
use rusqlite::{Connection, TransactionBehavior, params};

use super::each_event;
use super::reroute::LaneView;
use super::routes::{self, History, Route, top, up_to};
use crate::error::{Doing as _, StoreError};
use crate::lanes::{self, Lease};
use crate::locate::Routing;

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

    fn has_moved(&self, event: &Event) -> bool {
        event.seq > self.reapplied && event.only_for.is_none() && !self.configured.takes(event)
    }
}

/// Those of `others`, given with their configured filters, that may have applied events which are now for `successor`.
pub fn predecessors(
    connection: &Connection,
    successor: &str,
    others: &[Routing],
) -> Result<Vec<Predecessor>, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let sql = "SELECT coalesce(max(newest), 0) FROM main.litepost_split WHERE destination = ?1 AND counts = 0";
    let reapplied = Seq(snapshot.query_row(sql, [successor], |row| row.get(0)).doing(DOING)?);
    let (history, mut found) = (History::load(&snapshot)?, Vec::new());
    for configured in others {
        let mut routes: Vec<Route> = history.of(&configured.destination).cloned().collect();
        let topics = if routes.is_empty() { dropped_topics(&snapshot, configured)? } else { BTreeMap::new() };
        routes.retain(|route| !route.has_filter_of(configured));
        if has_ledger(&snapshot, &configured.destination)? && !(routes.is_empty() && topics.is_empty()) {
            let unrecorded = TopicFilter::exact(topics.keys());
            found.push(Predecessor { configured: configured.clone(), routes, unrecorded, reapplied });
        }
    }
    Ok(found)
}

fn has_ledger(connection: &Connection, destination: &str) -> Result<bool, StoreError> {
    connection
        .prepare_cached("SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND ledger")
        .and_then(|mut s| s.exists([destination]))
        .doing(DOING)
}

/// The delivered topics that `routing` does not take, each with the number of settled events that are not pruned.
fn dropped_topics(connection: &Connection, routing: &Routing) -> Result<BTreeMap<String, i64>, StoreError> {
    let sql = "SELECT CAST(topic AS TEXT), delivered + buried - again - \
               coalesce((SELECT events FROM main.litepost_pruned p WHERE p.topic = t.topic), 0) \
               FROM main.litepost_tally t WHERE destination = ?1 AND delivered > 0 AND topic <> ''";
    let mut statement = connection.prepare_cached(sql).doing(DOING)?;
    let row = |row: &rusqlite::Row<'_>| Ok((super::text(row, 0).unwrap_or_default().into_owned(), row.get(1)?));
    let rows = statement.query_map([&routing.destination], row).doing(DOING)?;
    let mut topics = rows.collect::<Result<BTreeMap<String, i64>, _>>().doing(DOING)?;
    topics.retain(|topic, _| !routing.topics.matches(topic));
    Ok(topics)
}

/// Writes the history of a destination that an earlier version ran, which recorded none. A topic counts as taken if the
/// counters account for each of its events that the cursor has passed.
fn infer_history(connection: &mut Connection, routing: &Routing) -> Result<(), StoreError> {
    let destination = &*routing.destination;
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let mut topics = dropped_topics(&snapshot, routing)?;
    if topics.is_empty() || History::load(&snapshot)?.of(destination).next().is_some() {
        return Ok(());
    }
    let mut ended = Vec::new();
    for index in 0..lanes::split(&snapshot, destination)?.lanes {
        let lane = LaneView::load(&snapshot, destination, index)?;
        let settled = lane.settled(&lane.recount(&snapshot, routing)?);
        each_event(&snapshot, lane.start_after, lane.top(), |envelope| {
            if let Some(left) = topics.get_mut(&*envelope.topic()) {
                *left -= i64::from(settled.contains(envelope.seq()) && lane.split.lane_of(&envelope.event()) == index);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let (routing, before, through) = (routing.clone(), up_to(lane.start_after), Some(settled));
        ended.push(Route { routing, split: lane.split, lane: index, before, through, recheck_at: None });
    }
    snapshot.commit().doing(DOING)?;
    topics.retain(|_, left| *left >= 0);
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    if History::load(&tx)?.of(destination).next().is_none() {
        for kept in ended {
            let mut dropped = kept.clone();
            dropped.routing.topics = TopicFilter::exact(topics.keys());
            routes::save(&tx, destination, kept.lane, &[kept, dropped])?;
        }
    }
    tx.commit().doing(DOING)
}

/// The route under which the lane last delivered, if its filter is not that of `routing`.
fn replaced(connection: &Connection, lane: &LaneView<'_>, routing: &Routing) -> Result<Option<Route>, StoreError> {
    let last = routes::of_lane(connection, &routing.destination, lane.index)?.pop();
    Ok(last.filter(|route| route.split == lane.split && !route.has_filter_of(routing)))
}

/// See [`crate::lanes::LaneStore::changes_filter`].
pub(crate) fn changes_filter(
    connection: &mut Connection,
    lease: &Lease,
    routing: &Routing,
) -> Result<bool, StoreError> {
    if !has_ledger(connection, &lease.destination)? {
        return Ok(false);
    }
    infer_history(connection, routing)?;
    Ok(replaced(connection, &LaneView::load(connection, &lease.destination, lease.lane)?, routing)?.is_some())
}

/// See [`crate::lanes::LaneStore::record_applied`].
pub(crate) fn record_applied(
    connection: &mut Connection,
    lease: &Lease,
    routing: &Routing,
    applied: &Applied,
) -> Result<(), StoreError> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    let lane = LaneView::load(&tx, &lease.destination, lease.lane)?;
    let Some(old) = replaced(&tx, &lane, routing)? else { return Ok(()) };
    let (mut unsaved, acked) = (SeqRanges::default(), lane.state.acked);
    let mut missed = Vec::new();
    let first_alone = applied.one_by_one.range(lane.floor().next()..).next();
    each_event(&tx, first_alone.map_or(acked, |seq| seq.prev().min(acked)), applied.newest(), |envelope| {
        let event = envelope.event();
        // A watermark passes scheduled events and those of blocked lines without applying them.
        let blocked = lane.state.blocked.get(&Line::of(&event, lane.split.ordering));
        let waits = event.deliver_after.is_some() || blocked.is_some_and(|line| line.first <= event.seq);
        let in_order = !waits && !lane.has_passed(event.seq) && applied.covers(&event);
        if (in_order || applied.alone(event.seq)) && old.accepts(&event) && !routing.takes(&event) {
            unsaved.insert(event.seq);
        }
        let is_new = !old.routing.takes(&event) && routing.takes(&event) && lane.split.lane_of(&event) == lane.index;
        missed.extend((in_order && is_new).then_some(event.seq));
        Ok(ControlFlow::Continue(()))
    })?;
    if !missed.is_empty() && !pass(&tx, lease, &lane, &missed)? {
        return Ok(());
    }
    if !unsaved.is_empty() {
        let mut routes = routes::of_lane(&tx, &lease.destination, lease.lane)?;
        routes.insert(0, Route { before: SeqRanges::default(), through: Some(unsaved), recheck_at: None, ..old });
        routes::save(&tx, &lease.destination, lease.lane, &routes)?;
    }
    tx.commit().doing(DOING)
}

/// Saves that the old filter passed over `events`. The watermark is after them, so they can only be applied out of order,
/// as unrouted events. Returns whether the lane is still ours.
fn pass(tx: &Connection, lease: &Lease, lane: &LaneView<'_>, events: &[Seq]) -> Result<bool, StoreError> {
    let mut above = lane.state.acked_above.clone();
    for &seq in events {
        above.insert(seq);
    }
    let (acked, count) = (above.advance(lane.state.acked), i64::try_from(events.len()).unwrap_or(i64::MAX));
    let sql = "UPDATE main.litepost_cursor SET acked = ?4, acked_above = ?5, unrouted = unrouted + ?6 \
               WHERE destination = ?1 AND lane = ?2 AND token = ?3";
    let values = params![&*lease.destination, lease.lane, lease.token, acked.0, above.to_text(usize::MAX), count];
    Ok(tx.execute(sql, values).doing(DOING)? == 1)
}

/// Records that a lane of the destination has lost what it applied after `last`, under earlier filters too.
pub(crate) fn lost_after(
    tx: &Connection,
    destination: &str,
    (split, lane): (&Split, u32),
    last: Seq,
) -> Result<(), StoreError> {
    let mut by_lane: BTreeMap<u32, Vec<Route>> = BTreeMap::new();
    for mut route in History::load(tx)?.of(destination).cloned() {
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
    by_lane.iter().try_for_each(|(index, routes)| routes::save(tx, destination, *index, routes))
}
