//! Decides which older events a lane is owed when it gains a topic.
//!
//! They are the events that no destination has received, and those that are pending at a destination which gives the topic up.
//! A new lane is owed every stored event. Invariant: no lane is given an event that its destination took before.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost_core::{Event, Millis, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};

use super::lane::LaneView;
use super::queue::BlockedKeyPlan;
use super::routes::{LaneRoute, RoutingHistory};
use super::writers::{self, FormerTableRoute};
use super::{ConfiguredDestination, StoredState, detached_at, each_event, envelope, topics, unrouted};
use crate::StoreError;
use crate::lanes::{DestinationFilter, StartPosition};
use crate::operations::HoldingLetter;
use crate::text::quoted;

/// A lane of another destination that takes one of the gained topics.
struct GivingLane<'a> {
    route: &'a LaneRoute,
    lane: LaneView<'a>,
    /// Its configured filter, unless it was removed.
    next: Option<&'a DestinationFilter>,
}

impl GivingLane<'_> {
    fn is_owed(&self, event: &Event) -> bool {
        self.route.accepts(event) && self.lane.is_pending(event)
    }

    /// A backlog passes from a SQL destination to a SQL destination, and between any two others.
    fn gives_up(&self, event: &Event, to: &DestinationFilter) -> bool {
        self.route.routing.statements_only == to.statements_only && self.next.is_none_or(|next| !next.takes(event))
    }
}

struct GainedEventSources<'a> {
    history: &'a RoutingHistory,
    others: Vec<GivingLane<'a>>,
    /// The events that are recorded as unrouted.
    unrouted: SeqRanges,
    /// The events after this position may be unrouted without being recorded.
    unchecked_after: Seq,
}

impl<'a> GainedEventSources<'a> {
    fn load(
        store: &dyn StoredState,
        history: &'a RoutingHistory,
        wanted: &'a [ConfiguredDestination],
        (routing, gained): (&DestinationFilter, &[String]),
    ) -> Result<Self, StoreError> {
        let mut found =
            Self { history, others: Vec::new(), unrouted: SeqRanges::default(), unchecked_after: Seq(i64::MAX) };
        for (at, route) in history.open().filter(|(at, _)| at.destination != routing.destination) {
            if topics::overlap(gained, &history.lost(&at.destination, wanted)) {
                require_movable(store, (&LaneView::load(store, at)?, route), (history, wanted))?;
            }
            if topics::overlap(gained, &topics::patterns(&route.routing.topics)) {
                let next = ConfiguredDestination::find(wanted, &at.destination).map(|next| &next.routing);
                found.others.push(GivingLane { route, lane: LaneView::load(store, at)?, next });
            }
        }
        if store.can_set_aside()? {
            store.each_unrouted(Seq::ZERO, i64::MAX, &mut |seq, topic, _| {
                if routing.topics.matches(topic) {
                    found.unrouted.insert(seq);
                }
            })?;
        }
        if unrouted::retention(store)? != Some(0) {
            found.unchecked_after = unrouted::checked_upto(store)?.max(history.start_after());
        }
        Ok(found)
    }

    /// No event up to here is offered.
    fn floor(&self) -> Seq {
        let unrouted = self.unrouted.as_slice().first().map(|range| range.0.prev());
        self.others.iter().map(|other| other.lane.floor()).chain(unrouted).fold(self.unchecked_after, Seq::min)
    }

    /// The events that move to `to` although an operator has skipped them.
    fn skipped(&self, store: &dyn StoredState, to: &DestinationFilter) -> Result<Vec<Event>, StoreError> {
        let mut found = Vec::new();
        for other in &self.others {
            for &seq in &other.lane.state.decisions.skips {
                found.extend(envelope(store, seq)?.filter(|event| other.is_owed(event) && other.gives_up(event, to)));
            }
        }
        Ok(found)
    }

    /// Fails if `start = "now"` would leave out a backlog that moves to the `lane` of a `db_dir`'s file. The file cannot show whether
    /// the destination is new, and so meant to start without it.
    fn require_no_backlog(
        &self,
        store: &dyn StoredState,
        lane: &LaneView<'_>,
        to: &DestinationFilter,
    ) -> Result<(), StoreError> {
        for other in &self.others {
            each_event(store, other.lane.floor(), lane.at.start_after, |envelope| {
                let event = envelope.event();
                let moves = to.takes(&event) && other.is_owed(&event) && other.gives_up(&event, to);
                if !moves || other.lane.state.decisions.skips.contains(&event.seq) {
                    return Ok(ControlFlow::Continue(()));
                }
                let (old, new) = (other.route.destination(), &to.destination);
                Err(StoreError::Refused {
                    message: format!(
                        "{old} has pending events, which {new} would leave out because of start = \"now\""
                    ),
                    way_out: "remove `start` to deliver them there, or deliver or skip them under the previous configuration",
                })
            })?;
        }
        Ok(())
    }

    fn offers(&self, event: &Event, to: &DestinationFilter) -> bool {
        let pending = || self.others.iter().filter(|other| other.is_owed(event));
        let is_received =
            || self.history.takers(event).any(|route| !pending().any(|other| std::ptr::eq(other.route, route)));
        let is_unrouted = || self.history.takers(event).next().is_none() || self.history.is_abandoned(event);
        self.unrouted.contains(event.seq)
            || (event.seq > self.unchecked_after && is_unrouted())
            || pending().any(|other| other.gives_up(event, to))
            || (pending().next().is_some() && !is_received())
    }
}

/// Fails if a topic moves, in one change or in two, from a lane that holds a key, or that has `on_dead = "hold"` and a pending replay
/// of the topic. Dead letters and replays belong to their destination, so they cannot follow, and the later events would overtake them.
pub(super) fn require_movable(
    store: &dyn StoredState,
    (lane, route): (&LaneView<'_>, &LaneRoute),
    (history, wanted): (&RoutingHistory, &[ConfiguredDestination]),
) -> Result<(), StoreError> {
    let name = route.destination();
    let lost = history.lost(name, wanted);
    let mut gained = Vec::new();
    for next in wanted.iter().map(|next| &next.routing).filter(|next| next.destination != name) {
        if next.statements_only == route.routing.statements_only {
            // Once a destination has delivered a topic, there is no order left to keep.
            let begun = history.open().find(|(at, _)| at.destination == next.destination && at.acked > at.start_after);
            gained.extend(
                begun.map_or_else(|| topics::patterns(&next.topics), |(_, own)| topics::only_in(next, &own.routing)),
            );
        }
    }
    if !topics::overlap(&lost, &gained) {
        return Ok(());
    }
    let is_moving = |topic: &str| [&lost, &gained].iter().all(|all| all.iter().any(|one| topics::matches(one, topic)));
    let is_affected = |line: &&OrderingGroup| line.kind == OrderingGroupKind::Key || is_moving(&line.name);
    if let Some(line) = lane.holds().find(is_affected) {
        let scope = format!("{} --{}={}", quoted(name), line.kind.as_str(), quoted(&line.name));
        let holding_letter = match store.dead_reader() {
            Some(reader) => HoldingLetter::find(&*reader, name, &lane.at.split, lane.at.lane, line)?,
            None => None,
        };
        let id = holding_letter.map(|letter| format!("{} ", letter.argument)).unwrap_or_default();
        return Err(StoreError::Refused {
            message: format!(
                "{name} holds {line} behind a dead letter, and moving its table or topic would release it; run \
                 `litepost dead replay {id}--in-order --destination {scope}`, or release it with \
                 `litepost resume {scope}`"
            ),
            way_out: "the move then continues",
        });
    }
    if !ConfiguredDestination::find(wanted, name).map_or(&route.profile, |own| &own.profile).holds {
        return Ok(());
    }
    require_no_replay(store, (lane, route), lane.floor(), "its table or topic moves", |event| is_moving(&event.topic))
}

/// Fails at the first pending replay for which `is_overtaken` holds. That is asked in order, for all of the lane's events after
/// `after`.
fn require_no_replay(
    store: &dyn StoredState,
    (lane, route): (&LaneView<'_>, &LaneRoute),
    after: Seq,
    change: &str,
    mut is_overtaken: impl FnMut(&Event) -> bool,
) -> Result<(), StoreError> {
    each_event(store, after, Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        let is_replay = lane.owns(&event) && is_overtaken(&event) && event.only_for.is_some() && route.accepts(&event);
        if !is_replay || !lane.is_pending(&event) || lane.state.decisions.skips.contains(&event.seq) {
            return Ok(ControlFlow::Continue(()));
        }
        Err(StoreError::Refused {
            message: format!(
                "event {} is a replay that {} must receive before {change}",
                event.seq,
                route.destination()
            ),
            way_out: "run the relay with the previous configuration until it is delivered, or give it up with `litepost skip`",
        })
    })
}

/// A replay in order may have been appended, and a gained older event of its key would go before it.
fn require_no_later_replay(
    store: &dyn StoredState,
    (lane, route): (&LaneView<'_>, &LaneRoute),
    plan: &BlockedKeyPlan,
    is_gained: impl Fn(&Event) -> bool,
) -> Result<(), StoreError> {
    let (first, mut lines) = (plan.blocked.first().map_or(Seq(i64::MAX), |first| first.prev()), BTreeSet::new());
    require_no_replay(store, (lane, route), first.min(lane.floor()), "it gains older events of that key", |event| {
        if event.only_for.is_some() {
            return lines.contains(&lane.line_of(event));
        }
        lines
            .extend(is_gained(event).then(|| lane.line_of(event)).filter(|line| line.kind != OrderingGroupKind::Event));
        false
    })
}

/// Plans the change of a lane from `route` to `next`. Fails if events would have to be queued in a format 1 file.
pub(super) fn plan(
    store: &dyn StoredState,
    (history, wanted): (&RoutingHistory, &[ConfiguredDestination]),
    (lane, route): (&LaneView<'_>, &LaneRoute),
    (next, former): (&ConfiguredDestination, &[FormerTableRoute<'_>]),
    now: Millis,
) -> Result<BlockedKeyPlan, StoreError> {
    let (routing, start_after, can_queue) = (&next.routing, lane.at.start_after, store.can_set_aside()?);
    if !topics::only_in(&route.routing, routing).is_empty() {
        require_movable(store, (lane, route), (history, wanted))?;
    }
    let is_new = route.is_new && can_queue;
    let gained = if is_new { topics::patterns(&routing.topics) } else { topics::only_in(routing, &route.routing) };
    if gained.is_empty() {
        return BlockedKeyPlan::read(store, lane, routing, (lane.floor(), now), |_, is_blocked| is_blocked);
    }
    let sources = GainedEventSources::load(store, history, wanted, (routing, &gained))?;
    if next.is_table_file && next.start == StartPosition::Now {
        sources.require_no_backlog(store, lane, routing)?;
    }
    // A lane whose cursor was lost starts as a new one, and the repair has made dead letters of what it was owed.
    let dead =
        if is_new { store.dead_positions(Some(&routing.destination), Seq::ZERO, start_after)? } else { Vec::new() };
    let dead: BTreeSet<Seq> = dead.into_iter().collect();
    let after = if is_new { Seq::ZERO } else { sources.floor() };
    let after = if next.start == StartPosition::Now { after.max(start_after) } else { after };
    let detached_at = detached_at(store, routing)?;
    let mut plan = BlockedKeyPlan::read(store, lane, routing, (after, now), |event, is_blocked| {
        let has_started = match next.start {
            StartPosition::Earliest => true,
            StartPosition::Now => event.seq > start_after,
            StartPosition::At(time) => event.seq > start_after || event.created_at >= time,
        };
        let is_gained = || {
            has_started
                && event.seq > detached_at
                && (is_new || !route.accepts(event))
                && ((is_new && event.seq <= start_after) || sources.offers(event, routing))
                && !dead.contains(&event.seq)
                && !history.is_taken_by(&routing.destination, event)
                && !writers::is_settled(former, event)
        };
        (is_blocked && route.accepts(event)) || is_gained()
    })?;
    let is_gained = |event: &Event| {
        let is_owed = !lane.has_passed(event.seq) || plan.blocked.binary_search(&event.seq).is_ok();
        is_owed && lane.owns(event) && routing.takes(event) && (is_new || !route.accepts(event))
    };
    if next.profile.holds {
        require_no_later_replay(store, (lane, route), &plan, is_gained)?;
    }
    plan.skipped = sources.skipped(store, routing)?.into_iter().filter(is_gained).map(|event| event.seq).collect();
    if can_queue || (plan.queued.is_empty() && plan.settled.is_empty()) {
        return Ok(plan);
    }
    Err(StoreError::Refused {
        message: format!(
            "{} now matches older events that are unrouted or pending, and a format 1 file cannot deliver them in order",
            routing.destination
        ),
        way_out: "run `litepost migrate`, or set retain_unrouted = \"0s\" to drop the unrouted ones",
    })
}
