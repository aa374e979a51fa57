//! Decides which older events a lane is owed when it gains a topic.
//!
//! They are the events that no destination has received, and those that are pending at a destination which gives the topic up.
//! A new lane is owed every stored event. Invariant: no lane is given an event that its destination took before.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost_core::{Argument, Event, Millis, OrderingGroup, OrderingGroupKind, Seq, SeqRanges, hint};

use super::lane::LaneView;
use super::queue::BlockedKeyPlan;
use super::routes::{LaneRoute, RoutingHistory};
use super::writers::{self, PredecessorRoute};
use super::{
    ConfiguredDestination, LanePosition, StoredState, detachment_seq, envelope, scan_events, topics, unrouted,
};
use crate::StoreError;
use crate::lanes::{DestinationFilter, StartPosition};
use crate::operations::{HoldingLetter, LettersByGroup};

/// A lane of another destination that takes one of the gained topics.
struct GivingLane<'a> {
    route: &'a LaneRoute,
    lane_view: LaneView<'a>,
    /// `None` if its destination was removed.
    configured_filter: Option<&'a DestinationFilter>,
}

impl GivingLane<'_> {
    fn has_pending(&self, event: &Event) -> bool {
        self.route.accepts(event) && self.lane_view.is_pending(event)
    }

    /// Whether this lane's configuration no longer takes the event, and its backlog may pass to `successor`. A backlog
    /// passes from a SQL destination to a SQL destination, and between any two others.
    fn gives_up(&self, event: &Event, successor: &DestinationFilter) -> bool {
        self.route.is_sql() == successor.statements_only
            && self.configured_filter.is_none_or(|filter| !filter.takes(event))
    }
}

/// The sources of a gained topic's older events: the backlogs of other lanes, and the unrouted events.
struct GainedEventSources<'a> {
    history: &'a RoutingHistory,
    giving_lanes: Vec<GivingLane<'a>>,
    /// The events that are recorded as unrouted.
    unrouted_seqs: SeqRanges,
    /// The events after this position may be unrouted without being recorded.
    unrouted_recorded_through: Seq,
}

impl<'a> GainedEventSources<'a> {
    /// Loads the other destinations' lanes that take one of `gained_patterns`, and the unrouted events of the new
    /// filter's topics. Fails if a lane cannot give its topic up yet.
    fn load(
        store: &dyn StoredState,
        history: &'a RoutingHistory,
        configs: &'a [ConfiguredDestination],
        (new_filter, gained_patterns): (&DestinationFilter, &[String]),
    ) -> Result<Self, StoreError> {
        let mut sources = Self {
            history,
            giving_lanes: Vec::new(),
            unrouted_seqs: SeqRanges::default(),
            unrouted_recorded_through: Seq(i64::MAX),
        };

        for (lane, route) in history.open_routes().filter(|(lane, _)| lane.destination != new_filter.destination) {
            if topics::overlap(gained_patterns, &history.lost_patterns(&lane.destination, configs)) {
                require_movable(store, (&LaneView::load(store, lane)?, route), (history, configs))?;
            }
            if topics::overlap(gained_patterns, &topics::patterns(&route.filter.topics)) {
                let configured_filter =
                    ConfiguredDestination::find(configs, &lane.destination).map(|config| &config.routing);
                let lane_view = LaneView::load(store, lane)?;
                sources.giving_lanes.push(GivingLane { route, lane_view, configured_filter });
            }
        }

        let after_seq = Seq::ZERO;
        let limit = i64::MAX;
        store.each_unrouted(after_seq, limit, &mut |seq, topic, _| {
            if new_filter.topics.matches(topic) {
                sources.unrouted_seqs.insert(seq);
            }
        })?;

        let keeps_unrouted = super::retention(store)? != Some(0);
        if keeps_unrouted {
            // Later events may be unrouted without a record yet. Those before every destination's start do not count.
            sources.unrouted_recorded_through = unrouted::checked_through(store)?.max(history.earliest_start());
        }
        Ok(sources)
    }

    /// The position up to which no source offers an event.
    fn nothing_offered_through(&self) -> Seq {
        let before_first_unrouted = self.unrouted_seqs.as_slice().first().map(|(first_seq, _)| first_seq.prev());
        let before_backlogs = self.giving_lanes.iter().map(|lane| lane.lane_view.settled_through());
        before_backlogs.chain(before_first_unrouted).fold(self.unrouted_recorded_through, Seq::min)
    }

    /// The events that move to `successor` although an operator has skipped them.
    fn skipped_events(&self, store: &dyn StoredState, successor: &DestinationFilter) -> Result<Vec<Event>, StoreError> {
        let mut events = Vec::new();
        for giving_lane in &self.giving_lanes {
            let is_moving = |event: &Event| giving_lane.has_pending(event) && giving_lane.gives_up(event, successor);
            for &seq in &giving_lane.lane_view.state.decisions.skips {
                events.extend(envelope(store, seq)?.filter(is_moving));
            }
        }
        Ok(events)
    }

    /// Fails if another destination hands pending events to `successor`, which would skip them under `start = "now"`.
    ///
    /// Only a new destination is meant to skip them, and one table's file in a `db_dir` cannot show whether it is new.
    fn require_no_backlog(
        &self,
        store: &dyn StoredState,
        successor_view: &LaneView<'_>,
        successor: &DestinationFilter,
    ) -> Result<(), StoreError> {
        for giving_lane in &self.giving_lanes {
            scan_events(store, giving_lane.lane_view.settled_through(), successor_view.lane.start_after, |envelope| {
                let event = envelope.event();
                let is_moving = successor.takes(&event)
                    && giving_lane.has_pending(&event)
                    && giving_lane.gives_up(&event, successor);
                if !is_moving || giving_lane.lane_view.state.decisions.skips.contains(&event.seq) {
                    return Ok(ControlFlow::Continue(()));
                }

                let old_name = giving_lane.route.destination();
                let new_name = &successor.destination;
                Err(StoreError::refused(
                    format!(
                        "{old_name} has pending events, which {new_name} would leave out because of start = \"now\""
                    ),
                    "remove `start` to deliver them there, or deliver or skip them under the previous configuration",
                ))
            })?;
        }
        Ok(())
    }

    /// Whether `successor` gets an older event of a topic that it gains. It does if the event is unrouted, is pending
    /// at a lane that gives it up, or is still pending at every lane that takes it.
    fn offers(&self, event: &Event, successor: &DestinationFilter) -> bool {
        let pending_lanes = || self.giving_lanes.iter().filter(|lane| lane.has_pending(event));
        let is_pending_under = |route: &LaneRoute| pending_lanes().any(|lane| std::ptr::eq(lane.route, route));
        let is_received = || self.history.routes_taking(event).any(|route| !is_pending_under(route));
        // A statement is abandoned if a SQL destination gave it up while it was pending, and none has taken it since.
        let is_unrouted = || self.history.routes_taking(event).next().is_none() || self.history.is_abandoned(event);

        self.unrouted_seqs.contains(event.seq)
            || (event.seq > self.unrouted_recorded_through && is_unrouted())
            || pending_lanes().any(|lane| lane.gives_up(event, successor))
            || (pending_lanes().next().is_some() && !is_received())
    }
}

/// Fails if another destination gains a topic that this lane gives up now or gave up earlier, while the lane holds
/// events of that topic behind a dead letter, or has a pending replay of the topic that later events must wait for.
///
/// Dead letters and replays belong to their destination and cannot follow, so the later events would overtake them.
pub(super) fn require_movable(
    store: &dyn StoredState,
    (lane_view, route): (&LaneView<'_>, &LaneRoute),
    (history, configs): (&RoutingHistory, &[ConfiguredDestination]),
) -> Result<(), StoreError> {
    let name = route.destination();
    let lost_patterns = history.lost_patterns(name, configs);

    let mut gained_by_others = Vec::new();
    let other_filters = configs.iter().map(|config| &config.routing).filter(|filter| filter.destination != name);
    for other_filter in other_filters.filter(|filter| filter.statements_only == route.is_sql()) {
        // Once a destination has delivered a topic, there is no order left to keep.
        let started_lane = history
            .open_routes()
            .find(|(lane, _)| lane.destination == other_filter.destination && lane.acked > lane.start_after);
        gained_by_others.extend(match started_lane {
            Some((_, other_route)) => topics::difference(other_filter, &other_route.filter),
            None => topics::patterns(&other_filter.topics),
        });
    }
    if !topics::overlap(&lost_patterns, &gained_by_others) {
        return Ok(());
    }

    let matches_any = |patterns: &[String], topic: &str| patterns.iter().any(|pattern| topics::matches(pattern, topic));
    let is_moving = |topic: &str| matches_any(&lost_patterns, topic) && matches_any(&gained_by_others, topic);
    if let Some(group) = find_hold_on_topics(store, lane_view, &is_moving)? {
        let assignment = &lane_view.lane.split;
        let holding_letter = match store.dead_reader() {
            Some(reader) => HoldingLetter::find(&*reader, name, assignment, lane_view.lane.lane, group)?,
            None => None,
        };
        let letter_id = holding_letter.map(|letter| Argument::Value(letter.argument));
        let (kind, group_name) = (group.kind.as_str(), &group.name);
        return Err(StoreError::refused(
            format!("{name} holds {group} behind a dead letter, and moving its table or topic would release it"),
            hint!(
                "run `litepost dead replay {letter_id..} --in-order --destination {name} --{kind}={group_name}`, or release it \
                 with `litepost resume {name} --{kind}={group_name}`; the move then continues"
            ),
        ));
    }

    let profile = ConfiguredDestination::find(configs, name).map_or(&route.profile, |config| &config.profile);
    if !profile.holds && !profile.holds_keyed {
        return Ok(());
    }
    let is_overtaken = |event: &Event| is_moving(&event.topic) && (profile.holds || event.key.is_some());
    require_no_replay(store, (lane_view, route), lane_view.settled_through(), "its table or topic moves", is_overtaken)
}

/// Finds a held group whose holding dead letter, or one of whose waiting events, has a topic that `is_moving`.
fn find_hold_on_topics<'a>(
    store: &dyn StoredState,
    lane_view: &'a LaneView<'_>,
    is_moving: &dyn Fn(&str) -> bool,
) -> Result<Option<&'a OrderingGroup>, StoreError> {
    let held_groups: BTreeSet<&OrderingGroup> = lane_view.held_groups().collect();
    let Some(reader) = store.dead_reader().filter(|_| !held_groups.is_empty()) else {
        return Ok(held_groups.first().copied());
    };

    let mut moving_group = None;
    scan_events(store, lane_view.settled_through(), lane_view.last_passed_seq(), |envelope| {
        let event = envelope.event();
        let blocked_group = lane_view.blocked_group_of(&event).filter(|_| is_moving(&event.topic));
        moving_group = blocked_group.map(|(group, _)| group).filter(|group| held_groups.contains(group));
        Ok(if moving_group.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if moving_group.is_some() {
        return Ok(moving_group);
    }

    let LanePosition { destination, lane, split: assignment, .. } = lane_view.lane;
    let group_names = held_groups.iter().map(|group| (*lane, (*group).clone()));
    let letters = LettersByGroup::read_with(&*reader, destination, assignment.clone(), group_names)?;
    for group in held_groups {
        let holding_letter = letters.holding_letter(&*reader, &(*lane, group.clone()))?;
        let is_moving_topic = group.kind == OrderingGroupKind::Topic && is_moving(&group.name);
        if is_moving_topic || holding_letter.is_some_and(|letter| is_moving(&letter.topic)) {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

/// Fails at the first pending replay that a change would let other events overtake. `is_overtaken` is called in order
/// for all of the lane's events after `after_seq`, not only for replays.
fn require_no_replay(
    store: &dyn StoredState,
    (lane_view, route): (&LaneView<'_>, &LaneRoute),
    after_seq: Seq,
    change_description: &str,
    mut is_overtaken: impl FnMut(&Event) -> bool,
) -> Result<(), StoreError> {
    scan_events(store, after_seq, Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        let is_replay = event.only_for.is_some();
        let is_overtaken_replay = lane_view.owns(&event) && is_overtaken(&event) && is_replay && route.accepts(&event);
        if !is_overtaken_replay || !lane_view.is_pending(&event) || lane_view.state.decisions.skips.contains(&event.seq)
        {
            return Ok(ControlFlow::Continue(()));
        }

        Err(StoreError::refused(
            format!(
                "event {} is a replay that {} must receive before {change_description}",
                event.seq,
                route.destination()
            ),
            hint!(
                "run the relay with the previous configuration until it is delivered, or give it up with `litepost skip`"
            ),
        ))
    })
}

/// Fails if the lane would gain an older event of a key that has a pending replay. A replay in order may have been
/// appended to the log, so the gained event would overtake it.
fn require_no_later_replay(
    store: &dyn StoredState,
    (lane_view, route): (&LaneView<'_>, &LaneRoute),
    plan: &BlockedKeyPlan,
    is_gained: impl Fn(&Event) -> bool,
) -> Result<(), StoreError> {
    let before_first_blocked = plan.blocked_seqs.first().map_or(Seq(i64::MAX), |seq| seq.prev());
    let scan_after = before_first_blocked.min(lane_view.settled_through());

    let mut gaining_groups = BTreeSet::new();
    let is_overtaken = |event: &Event| {
        let is_replay = event.only_for.is_some();
        if is_replay {
            return gaining_groups.contains(&lane_view.group_of(event));
        }

        if is_gained(event) {
            let group = lane_view.group_of(event);
            // An event that forms a group by itself has no order to keep.
            if group.kind != OrderingGroupKind::Event {
                gaining_groups.insert(group);
            }
        }
        false
    };
    require_no_replay(store, (lane_view, route), scan_after, "it gains older events of that key", is_overtaken)
}

/// Plans the change of a lane from `old_route` to its configured filter. A gained event that the cursor has already
/// passed is queued for delivery by blocking its key at that position, so the result is a plan of blocked keys.
///
/// Fails if the change is not safe yet.
pub(super) fn plan_change(
    store: &dyn StoredState,
    (history, configs): (&RoutingHistory, &[ConfiguredDestination]),
    (lane_view, old_route): (&LaneView<'_>, &LaneRoute),
    (config, predecessors): (&ConfiguredDestination, &[PredecessorRoute<'_>]),
    now: Millis,
) -> Result<BlockedKeyPlan, StoreError> {
    let new_filter = &config.routing;
    let destination = &new_filter.destination;
    let start_after = lane_view.lane.start_after;

    // A lane that loses topics must be able to hand them over.
    if !topics::difference(&old_route.filter, new_filter).is_empty() {
        require_movable(store, (lane_view, old_route), (history, configs))?;
    }

    let is_new_lane = old_route.is_new;
    let gained_patterns = if is_new_lane {
        topics::patterns(&new_filter.topics)
    } else {
        topics::difference(new_filter, &old_route.filter)
    };
    if gained_patterns.is_empty() {
        let must_deliver = |_: &Event, is_blocked| is_blocked;
        return BlockedKeyPlan::build(store, lane_view, new_filter, (lane_view.settled_through(), now), must_deliver);
    }

    let sources = GainedEventSources::load(store, history, configs, (new_filter, &gained_patterns))?;
    // Only a new destination may skip a backlog, and one table's file in a `db_dir` cannot show whether it is new.
    if config.is_table_file && config.start == StartPosition::Now {
        sources.require_no_backlog(store, lane_view, new_filter)?;
    }

    // Repairing a lost cursor makes dead letters of the pending events and starts a new lane, which must skip them.
    let dead_seqs = if is_new_lane { store.dead_positions(Some(destination), Seq::ZERO, start_after)? } else { vec![] };
    let dead_seqs: BTreeSet<Seq> = dead_seqs.into_iter().collect();

    let scan_after = if is_new_lane { Seq::ZERO } else { sources.nothing_offered_through() };
    let scan_after = if config.start == StartPosition::Now { scan_after.max(start_after) } else { scan_after };
    // In a detached copy, the events up to here belong to the original outbox.
    let detachment_seq = detachment_seq(store, new_filter)?;

    let is_new_to_lane = |event: &Event| is_new_lane || !old_route.accepts(event);
    let should_queue = |event: &Event| {
        let is_after_start = match config.start {
            StartPosition::Earliest => true,
            StartPosition::Now => event.seq > start_after,
            StartPosition::At(time) => event.seq > start_after || event.created_at >= time,
        };
        is_after_start
            && event.seq > detachment_seq
            && is_new_to_lane(event)
            && ((is_new_lane && event.seq <= start_after) || sources.offers(event, new_filter))
            && !dead_seqs.contains(&event.seq)
            && !history.is_taken_by(destination, event)
            && !writers::is_settled_by(predecessors, event)
    };
    let must_deliver = |event: &Event, is_blocked| (is_blocked && old_route.accepts(event)) || should_queue(event);
    let mut plan = BlockedKeyPlan::build(store, lane_view, new_filter, (scan_after, now), must_deliver)?;

    let is_gained = |event: &Event| {
        let will_be_pending = !lane_view.has_passed(event.seq) || plan.blocked_seqs.binary_search(&event.seq).is_ok();
        will_be_pending && lane_view.owns(event) && new_filter.takes(event) && is_new_to_lane(event)
    };
    // Under `on_dead = "hold"`, a gained event must not overtake a replay of its key.
    if config.profile.holds {
        require_no_later_replay(store, (lane_view, old_route), &plan, is_gained)?;
    }

    // An operator's skip follows its event to this destination.
    let skipped_events = sources.skipped_events(store, new_filter)?;
    plan.skipped_seqs = skipped_events.into_iter().filter(is_gained).map(|event| event.seq).collect();

    Ok(plan)
}
