//! Moves in which no ledger shows whether the two destinations share a database: to or from a SQL destination without a ledger,
//! such as a `writer_class`, between Redis destinations, and between sinks with the same receiver (`receivers.rs`) or under
//! `start = "continue"`.
//!
//! The new destination is never given an event that the old one has settled, nor a statement that precedes the old one's start.
//! A rewind asks for those.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, OperatorDecisions};
use litepost_core::{Event, Seq, SeqRanges, TopicFilter, hint};

use super::group::{ChangingLane, configured_lanes};
use super::lane::LaneView;
use super::ranges::highest_seq;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{
    BAD_SETTING, ConfiguredDestination, LanePosition, StoredState, detachment_seq, save_setting, scan_events, topics,
};
use crate::StoreError;
use crate::lanes::{DestinationFilter, HolderInfo, StartPosition, holder_is_gone};
use crate::lineage::state_name;
use crate::meta;
use crate::out_of_order::OutOfOrderRecord;

/// A route with topics that its destination gives up, or has given up, and that a successor gains.
pub(super) struct PredecessorRoute<'a> {
    history: &'a RoutingHistory,
    route: &'a LaneRoute,
    /// The configured filter of its destination.
    configured_filter: DestinationFilter,
    /// Its lane, if the route is open.
    lane_view: Option<LaneView<'a>>,
    /// Whether the successor has `start = "continue"`.
    successor_continues: bool,
    /// Whether its stored receiver is the successor's, which `start = "continue"` only assumes.
    has_same_receiver: bool,
    /// The topics that another sink has taken over from it, and keeps. The successor is added beside that sink.
    topics_with_other_successor: BTreeSet<String>,
}

/// Whether a sink with `route` counts as having the receiver of `successor`. Under `start = "continue"`, every sink
/// without a ledger does.
fn counts_as_same_receiver(history: &RoutingHistory, route: &LaneRoute, successor: &ConfiguredDestination) -> bool {
    route.profile.has_same_receiver(&successor.profile)
        || (successor.continues && history.is_sink_without_ledger(route))
}

/// Whether a destination that takes a topic over from `predecessors` must skip the event, because one has settled it.
///
/// Under `start = "continue"`, the predecessors may send to different receivers, and one that still has the event
/// pending hands it over even so. But if it was settled at the successor's own receiver, only a predecessor with that
/// receiver can hand it over.
pub(super) fn is_settled_by(predecessors: &[PredecessorRoute<'_>], event: &Event) -> bool {
    let is_settled_at_same_receiver =
        || predecessors.iter().any(|route| route.has_same_receiver && route.has_settled(event));
    let hands_event_over = |route: &PredecessorRoute<'_>| {
        route.successor_continues
            && route.hands_over(event)
            && (route.has_same_receiver || !is_settled_at_same_receiver())
    };

    predecessors.iter().any(|route| route.has_settled(event)) && !predecessors.iter().any(hands_event_over)
}

/// Whether a SQL `successor` skips the statements that `old_lane` has settled, because at least one of the two has no
/// ledger to show whether they share a database.
fn inherits_sql_progress(
    (successor, new_lane): (&ConfiguredDestination, &LanePosition),
    old_lane: &LanePosition,
) -> bool {
    let neither_has_ledger = !new_lane.has_ledger && !old_lane.has_ledger;
    let only_one_has_ledger = new_lane.has_ledger != old_lane.has_ledger;
    // In a table file of a `db_dir`, the relay itself guards a move between a ledger and a `writer_class`.
    successor.routing.statements_only && (neither_has_ledger || (only_one_has_ledger && !successor.is_table_file))
}

/// Checks that a destination may begin or cease to keep a ledger. Fails if it would give up a ledger that alone shows
/// which statements an interrupted relay has applied.
///
/// A destination that was interrupted before it got its ledger may give that up again, as long as its cursor has not
/// moved. That cursor is saved here when it gets the ledger.
pub fn check_ledger_change(
    store: &dyn StoredState,
    destination: &str,
    will_have_ledger: bool,
) -> Result<(), StoreError> {
    let history = RoutingHistory::load(store)?;
    let log_end = store.newest_position()?;
    if will_have_ledger && history.lanes_of(destination).any(|lane| !lane.has_ledger) {
        forget_earlier_ledger(store, destination)?;
    }

    let is_other_process = |holder: &str| HolderInfo::of(holder) != Some(HolderInfo::current());
    let interrupted_cursors = history.open_routes().filter_map(|(lane, route)| {
        // A process that has not released the lane may have applied any pending statement.
        let in_doubt_through =
            if lane.holder.as_deref().is_some_and(is_other_process) { log_end } else { route.in_doubt_through };
        let changes_ledger = lane.destination == destination && lane.has_ledger != will_have_ledger;
        (changes_ledger && route.is_sql() && lane.acked < in_doubt_through).then_some(lane.acked)
    });
    let Some(cursor) = interrupted_cursors.max() else { return Ok(()) };

    let setting_name = meta::interrupted_without_ledger(&state_name(store, destination)?);
    if will_have_ledger {
        let tx = store.begin_write("registering a destination")?;
        save_setting(store, &setting_name, &cursor)?;
        return tx.commit();
    }

    let was_interrupted_before_ledger = store.setting(&setting_name)? == Some(cursor.to_string());
    if was_interrupted_before_ledger {
        return Ok(());
    }
    Err(StoreError::refused(
        format!("{destination} was interrupted, and only its ledger shows which pending statements are applied"),
        hint!("run `litepost run --until-idle` with its previous `type` and `dedupe`, then change them"),
    ))
}

/// Deletes the outbox's record of the events that a destination applied out of order. When a destination starts to keep
/// a ledger again, the new ledger is not expected to contain them.
fn forget_earlier_ledger(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    // Avoid the write lock if there is nothing to delete.
    if OutOfOrderRecord::read(store, destination)?.is_empty() {
        return Ok(());
    }

    let tx = store.begin_write("registering a destination")?;
    OutOfOrderRecord::read(store, destination)?.delete(store)?;
    tx.commit()
}

/// The routes from which `lane` takes some of `gained_patterns` over, and whose settled events it must not repeat.
pub(super) fn predecessor_routes<'a>(
    store: &dyn StoredState,
    (history, configs): (&'a RoutingHistory, &[ConfiguredDestination]),
    lane: &LanePosition,
    gained_patterns: &[String],
) -> Result<Vec<PredecessorRoute<'a>>, StoreError> {
    let Some(successor) = ConfiguredDestination::find(configs, &lane.destination) else { return Ok(Vec::new()) };

    // Redis is the sink that has a ledger. A new Redis destination inherits nothing: it receives every stored event.
    let is_redis = !successor.routing.statements_only && lane.has_ledger;
    let is_existing_redis = is_redis && history.open_route_of(lane).is_some_and(|route| !route.is_new);
    let inherits_from = |old_lane: &LanePosition| {
        inherits_sql_progress((successor, lane), old_lane) || (is_existing_redis && old_lane.has_ledger)
    };

    predecessor_routes_where(store, (history, configs), successor, gained_patterns, inherits_from)
}

/// The routes (current and earlier lane filters) of other destinations that give up some of `gained_patterns`. Each
/// must send to the same receiver as `successor`, or its destination must have a lane for which `inherits_from` holds.
pub(super) fn predecessor_routes_where<'a>(
    store: &dyn StoredState,
    (history, configs): (&'a RoutingHistory, &[ConfiguredDestination]),
    successor: &ConfiguredDestination,
    gained_patterns: &[String],
    inherits_from: impl Fn(&LanePosition) -> bool,
) -> Result<Vec<PredecessorRoute<'a>>, StoreError> {
    let gives_up_gained_topic = |route: &LaneRoute, new_filter: &DestinationFilter| {
        topics::overlap(&topics::difference(&route.filter, new_filter), gained_patterns)
    };
    let is_other_sink_keeping_topics = |route: &LaneRoute| {
        let config = ConfiguredDestination::find(configs, route.destination());
        route.destination() != successor.routing.destination
            && !route.is_sql()
            && config.is_some_and(|config| {
                config.start == StartPosition::Earliest && !gives_up_gained_topic(route, &config.routing)
            })
    };

    let mut predecessors = Vec::new();
    for route in history.recorded_routes().iter().filter(|route| route.is_sql() == successor.routing.statements_only) {
        let name = route.destination();
        // Under `start = "continue"`, any sink without a ledger counts as the same receiver, whatever its address.
        let counts_as_same = counts_as_same_receiver(history, route, successor);
        // The name of a forgotten sink may now belong to another one.
        let config = ConfiguredDestination::find(configs, name).filter(|_| !counts_as_same || !route.is_forgotten());
        let configured_filter = config.map_or_else(|| routes::match_none_filter(name), |config| config.routing.clone());

        let may_inherit = counts_as_same || history.lanes_of(name).any(&inherits_from);
        let is_predecessor =
            name != successor.routing.destination && may_inherit && gives_up_gained_topic(route, &configured_filter);
        if !is_predecessor {
            continue;
        }

        // If the address differs and the route has ended, another sink may have taken its topics over first.
        let has_same_receiver = route.profile.has_same_receiver(&successor.profile);
        let may_have_other_successor = counts_as_same && !has_same_receiver && route.is_closed();
        let other_sink_routes: Vec<&LaneRoute> = history
            .open_routes()
            .map(|(_, other_route)| other_route)
            .filter(|other_route| may_have_other_successor && is_other_sink_keeping_topics(other_route))
            .collect();

        let open_lane = history.lanes_of(name).find(|lane| lane.lane == route.lane && route.is_open());
        predecessors.push(PredecessorRoute {
            successor_continues: successor.continues,
            has_same_receiver,
            topics_with_other_successor: topics_taken_over(store, history, &other_sink_routes)?,
            history,
            route,
            configured_filter,
            lane_view: open_lane.map(|lane| LaneView::load(store, lane)).transpose()?,
        });
    }
    Ok(predecessors)
}

/// The topics that `routes` have taken over from an earlier sink. The evidence is a stored event from before a route
/// began, which matches its filter but which its destination never took.
fn topics_taken_over(
    store: &dyn StoredState,
    history: &RoutingHistory,
    routes: &[&LaneRoute],
) -> Result<BTreeSet<String>, StoreError> {
    let mut topics = BTreeSet::new();
    let Some(last_seq) = routes.iter().map(|route| highest_seq(&route.settled_at_open)).max() else {
        return Ok(topics);
    };

    // In a copy of another outbox, the original's events are always skipped, so they prove nothing.
    let scan_after = detachment_seq(store, &routes[0].filter)?;
    scan_events(store, scan_after, last_seq, |envelope| {
        let event = envelope.event();
        let was_passed_over =
            routes.iter().any(|route| route.accepts(&event) && !history.is_taken_by(route.destination(), &event));
        if was_passed_over {
            topics.insert(event.topic.to_string());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(topics)
}

/// Builds a configuration for each removed SQL destination, and each removed sink without a ledger: its stored filter
/// without the patterns that its successors gain.
///
/// If one is configured again, the tables move back, and it skips the events that its successor has settled.
pub(super) fn narrow_removed_destinations(
    history: &RoutingHistory,
    configs: &[ConfiguredDestination],
) -> Result<Vec<ConfiguredDestination>, StoreError> {
    let mut removed_configs = Vec::new();
    // The first lane stands for its whole destination.
    for (lane, route) in history.open_routes().filter(|(lane, _)| lane.lane == 0) {
        let is_removed = ConfiguredDestination::find(configs, &lane.destination).is_none();
        let may_have_successor = is_removed && (route.is_sql() || history.is_sink_without_ledger(route));
        if !may_have_successor {
            continue;
        }

        let is_successor = |candidate: &ChangingLane<'_>| {
            if route.is_sql() {
                inherits_sql_progress((candidate.config, candidate.lane), lane)
            } else {
                counts_as_same_receiver(history, route, candidate.config)
            }
        };
        let successors = configured_lanes(history, configs).filter(is_successor);
        let moved_patterns: Vec<String> = successors.flat_map(|successor| successor.gained_patterns()).collect();

        // One pattern cannot be subtracted from another, so an overlapping one is removed whole.
        let is_moved = |pattern: &String| topics::overlap(std::slice::from_ref(pattern), &moved_patterns);
        let kept_patterns = topics::patterns(&route.filter.topics).into_iter().filter(|pattern| !is_moved(pattern));
        let kept_topics = TopicFilter::parse(kept_patterns).map_err(|_| BAD_SETTING)?;

        removed_configs.push(ConfiguredDestination {
            routing: DestinationFilter { topics: kept_topics, ..route.filter.clone() },
            start: StartPosition::Earliest,
            continues: false,
            is_table_file: false,
            profile: route.profile.clone(),
        });
    }
    Ok(removed_configs)
}

impl PredecessorRoute<'_> {
    /// Whether this route has settled an event of a topic that it gives up, so that the successor must not repeat it.
    ///
    /// An event from before the route began also counts if an earlier route has settled it.
    fn has_settled(&self, event: &Event) -> bool {
        let was_settled_earlier = || {
            if self.route.is_sql() {
                // The earlier route's destination may be forgotten. A statement that no SQL destination takes counts
                // too, once this lane has queued its older events: it must not be applied after later statements.
                let sql_routes = || self.history.routes_taking(event).filter(|route| route.is_sql());
                return sql_routes().any(LaneRoute::is_closed) || (sql_routes().next().is_none() && !self.route.is_new);
            }

            // For a sink, the earlier route needs the same receiver, which `start = "continue"` assumes.
            let shares_receiver = |route: &LaneRoute| {
                route.profile.has_same_receiver(&self.route.profile)
                    || (self.successor_continues && self.route.is_open() && self.history.is_sink_without_ledger(route))
            };
            self.history.routes_taking(event).any(|route| route.is_closed() && shares_receiver(route))
        };

        let precedes_route = self.route.settled_at_open.contains(event.seq);
        let belongs_to_route = self.route.took_or_will_take(event)
            || (precedes_route && self.route.accepts(event) && was_settled_earlier());

        belongs_to_route
            && !self.configured_filter.takes(event)
            && !self.is_pending(event)
            && !self.topics_with_other_successor.contains(&*event.topic)
    }

    fn is_pending(&self, event: &Event) -> bool {
        self.lane_view.as_ref().is_some_and(|lane_view| lane_view.is_pending(event))
    }

    /// Whether the event is part of the backlog that this route gives up.
    fn hands_over(&self, event: &Event) -> bool {
        self.is_pending(event) && self.route.accepts(event) && !self.configured_filter.takes(event)
    }

    /// Whether it has settled the event, or hands it over as part of its backlog.
    pub(super) fn has_settled_or_hands_over(&self, event: &Event) -> bool {
        self.has_settled(event) || self.hands_over(event)
    }

    /// Whether it has yet to give its topics up.
    pub(super) fn is_open(&self) -> bool {
        self.lane_view.is_some()
    }

    /// Fails if statements may be both applied and pending, and only this route's destination can tell which.
    /// `is_configured` says whether that destination is still in the configuration.
    pub(super) fn require_exact_cursor(
        &self,
        successor: &LanePosition,
        is_configured: bool,
        log_end: Seq,
    ) -> Result<(), StoreError> {
        // A route that has ended has no lane, and so nothing pending.
        let Some(LaneView { lane, state }) = &self.lane_view else { return Ok(()) };

        // Two destinations with ledgers, or two Python writers without, can read each other's record of applied
        // statements. And the ledger of a destination that is still configured has been read into its cursor.
        if lane.has_ledger == successor.has_ledger || (lane.has_ledger && is_configured) {
            return Ok(());
        }

        let has_holder_died = lane.holder.as_deref().is_some_and(holder_is_gone);
        let in_doubt_through = if has_holder_died { log_end } else { self.route.in_doubt_through };
        // A Python writer may have applied the INSERTs after a failing one. `waiting` includes the failing event.
        let has_events_after_failure =
            |row: &BlockedGroup| row.waiting > 1 && row.error_code.as_deref() != Some(OperatorDecisions::PAUSED);

        let (problem, hint) = if lane.acked < in_doubt_through {
            (
                "was interrupted",
                hint!("run `litepost run --until-idle` with the previous configuration, then move the table"),
            )
        } else if !lane.has_ledger && state.blocked.values().any(has_events_after_failure) {
            (
                "has a failing statement",
                hint!("repair or skip it under the previous configuration, then move the table"),
            )
        } else {
            return Ok(());
        };

        let old_name = &lane.destination;
        let new_name = &successor.destination;
        let message =
            format!("{old_name} {problem} and may have applied pending statements, which {new_name} would repeat");
        Err(StoreError::Refused { message, way_out: hint })
    }

    pub(super) fn destination(&self) -> &str {
        self.route.destination()
    }
}

/// Plans which events a lane skips before it gets `new_filter`: those that `predecessors` have settled and, if this
/// outbox was detached from another as a copy, those that belong to the original.
///
/// Returns the lane's passed ranges above the cursor afterwards, and the number of new positions in them. `None` if it
/// has no such event ahead.
pub(super) fn plan_pass_over(
    store: &dyn StoredState,
    predecessors: &[PredecessorRoute<'_>],
    (lane_view, old_route): (&LaneView<'_>, &LaneRoute),
    new_filter: &DestinationFilter,
) -> Result<Option<(SeqRanges, i64)>, StoreError> {
    let last_settled_seq = |predecessor: &PredecessorRoute<'_>| match &predecessor.route.settled_at_close {
        Some(settled_seqs) => Some(highest_seq(settled_seqs)),
        None => predecessor.lane_view.as_ref().map(LaneView::last_settled_seq),
    };
    let last_seq_of_original = detachment_seq(store, new_filter)?;
    let last_seq = predecessors.iter().filter_map(last_settled_seq).fold(last_seq_of_original, Seq::max);

    let mut acked_above = lane_view.state.acked_above.clone();
    let mut passed_count = 0;
    let mut passes_gained_event = false;
    scan_events(store, lane_view.state.acked, last_seq, |envelope| {
        let event = envelope.event();
        let is_gained = lane_view.owns(&event) && new_filter.takes(&event);
        let is_excluded = || event.seq <= last_seq_of_original || is_settled_by(predecessors, &event);
        let may_pass_over = !lane_view.has_passed(event.seq) && !old_route.accepts(&event);

        // Events that neither filter takes are passed too, which keeps the ranges few.
        if may_pass_over && (!is_gained || is_excluded()) {
            acked_above.insert(event.seq);
            passed_count += 1;
            passes_gained_event |= is_gained;
        }
        Ok(ControlFlow::Continue(()))
    })?;

    Ok(passes_gained_event.then_some((acked_above, passed_count)))
}
