//! What a SQL destination applied of tables that it no longer takes, so that their next destination does not repeat it.
//!
//! No relay ends the routes of a destination that was removed from the configuration, so they are ended here, in memory.
//! Invariants: nothing is written; an event is attributed to a destination only if its cursor or its ledger shows that.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use litepost_core::{Event, Seq};

use super::lane::LaneView;
use super::routes::{self, LaneRoute, LedgerEra, RoutingHistory};
use super::{StoredState, UnsettledLedgerRows, scan_events};
use crate::StoreError;
use crate::lanes::{DestinationFilter, holder_is_gone};

const DOING: &str = "reading a destination's previous topics";

/// A destination with a ledger that took events which its configuration no longer gives it.
#[derive(Clone, Debug)]
pub struct PredecessorDestination {
    configured_filter: DestinationFilter,
    /// Its routes with another filter.
    former_routes: Vec<LaneRoute>,
    /// The successor was rewound to apply everything up to here again.
    reapplied_through: Seq,
    /// Which of the ledger rows under its name are its own.
    eras: Range<LedgerEra>,
    forgotten_topics: Option<ForgottenTopics>,
    is_leased: bool,
}

/// Which topics of a forgotten destination count as moved. A destination that began with any other topic gets all of it.
#[derive(Clone, Debug)]
struct ForgottenTopics {
    /// The successor's filters. A topic counts if it was added to them.
    successor_filters: Vec<DestinationFilter>,
    /// The former routes and the configured filters of the destinations that are not forgotten. An event also counts if one of
    /// them passed it while it had the topic, and then gave the topic up.
    other_moves: Vec<(LaneRoute, DestinationFilter)>,
}

impl ForgottenTopics {
    /// Whether a forgotten destination's event counts as moved: the successor did not always take it, or another
    /// destination passed it and then gave its topic up.
    fn has_moved(&self, event: &Event) -> bool {
        let passed_and_gave_up = |(former_route, configured_filter): &(LaneRoute, DestinationFilter)| {
            // A route that is still open may yet pass the event.
            let was_passed = former_route.settled_at_close.as_ref().is_none_or(|seqs| seqs.contains(event.seq));
            was_passed && former_route.accepts(event) && !configured_filter.takes(event)
        };

        let was_added_to_successor = self.successor_filters.iter().any(|filter| !filter.takes(event));
        was_added_to_successor || self.other_moves.iter().any(passed_and_gave_up)
    }
}

impl PredecessorDestination {
    /// Its name.
    #[must_use]
    pub fn destination(&self) -> &str {
        &self.configured_filter.destination
    }

    /// Whether a relay holds one of its lanes.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.is_leased
    }

    /// Whether it wrote a ledger row that has its name, rather than an earlier or later destination.
    #[must_use]
    pub fn wrote(&self, row_era: LedgerEra) -> bool {
        self.eras.contains(&row_era)
    }

    /// The lane that settled the event under an earlier filter.
    #[must_use]
    pub fn settled_in(&self, event: &Event) -> Option<u32> {
        let route = self.former_routes.iter().find(|route| route.is_closed() && route.took_or_will_take(event))?;
        self.has_moved(event).then_some(route.lane)
    }

    /// Whether an earlier filter that takes the event is still in force, so that the answer is not final.
    #[must_use]
    pub fn may_take(&self, event: &Event) -> bool {
        self.former_routes.iter().any(|route| route.is_open() && route.accepts(event)) && self.has_moved(event)
    }

    /// Whether it took the event's table only from a later position on. Scheduled events have no order to keep.
    #[must_use]
    pub fn began_after(&self, event: &Event) -> bool {
        self.former_routes.iter().any(|route| route.settled_at_open.contains(event.seq) && route.accepts(event))
            && !self.former_routes.iter().any(|route| route.took_or_will_take(event))
            && event.deliver_after.is_none()
            && self.has_moved(event)
    }

    /// For an event that was pending for this destination when it was removed or forgotten, and has moved to the
    /// successor: the ledger rows (lane assignment and lane) that may show it as applied, and whether their watermark
    /// counts for it.
    #[must_use]
    pub fn unsettled_in(&self, event: &Event) -> Option<(Vec<(i64, u32)>, bool)> {
        self.former_routes.iter().find_map(|route| {
            let rows = route.unsettled_rows.as_ref()?;
            let was_owed_and_moved = route.was_owed_before_close(event) && self.has_moved(event);
            was_owed_and_moved.then(|| (rows.candidate_rows(event), rows.is_in_order(event, route.assignment.ordering)))
        })
    }

    /// Whether the outbox no longer knows which events the destination's database has confirmed.
    #[must_use]
    pub fn is_forgotten(&self) -> bool {
        self.forgotten_topics.is_some()
    }

    /// It has applied no event after this position.
    #[must_use]
    pub fn last(&self) -> Seq {
        self.former_routes.iter().map(LaneRoute::max_applied_seq).max().unwrap_or_default()
    }

    /// Whether the event has moved away from this destination, and the successor is not meant to apply it again.
    fn has_moved(&self, event: &Event) -> bool {
        let is_replay = event.only_for.is_some();
        self.forgotten_topics.as_ref().is_none_or(|topics| topics.has_moved(event))
            && event.seq > self.reapplied_through
            && !is_replay
            && !self.configured_filter.takes(event)
    }

    /// Closes each lane's open route (its current filter) in memory, by noting the events that the lane has settled
    /// under it. Skips the lanes that a relay may still hold.
    fn close_routes(&mut self, store: &dyn StoredState, history: &RoutingHistory) -> Result<(), StoreError> {
        let lanes = history.lanes_of(&self.configured_filter.destination);
        for lane in lanes.filter(|lane| lane.holder.as_deref().is_none_or(holder_is_gone)) {
            let open_route = self.former_routes.iter_mut().find(|route| route.is_open() && route.lane == lane.lane);
            let Some(route) = open_route else { continue };

            // The ledger has not been read, and may have events that the cursor lacks.
            let (state, cursor_row) = store.load_lane(&lane.destination, lane.lane)?;
            let current_assignment = (cursor_row.generation, &lane.split);
            let former_assignments = &cursor_row.former;
            route.unsettled_rows =
                Some(UnsettledLedgerRows::new(current_assignment, former_assignments, state.blocked.iter()));

            let settled_seqs = LaneView { lane, state }.settled_seqs(store)?;
            route.log_end_at_close = store.newest_position()?;
            route.settled_at_close = Some(settled_seqs);
        }
        Ok(())
    }
}

/// The SQL destinations that may have applied events which are now for `successor`: some of those in `other_filters`,
/// which are configured, and those that no longer are. One of the latter may have had the successor's own name.
pub fn predecessors(
    store: &dyn StoredState,
    successor: &str,
    other_filters: &[DestinationFilter],
) -> Result<Vec<PredecessorDestination>, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;
    // The successor was rewound to apply the events up to here again, so it must not skip them.
    let reapplied_through = store.reapplied_upto(successor)?;

    // One name may have belonged to several destinations, which differ in when they were forgotten.
    let destinations: BTreeSet<(&str, Option<LedgerEra>)> =
        history.recorded_routes().iter().map(|route| (route.destination(), route.forgotten_at_era)).collect();

    let mut predecessors = Vec::new();
    let mut moves_of_registered = Vec::new();
    for (name, forgotten_at_era) in destinations.into_iter().filter(|destination| *destination != (successor, None)) {
        let is_forgotten = forgotten_at_era.is_some();
        let first_lane = history.lanes_of(name).next().filter(|_| !is_forgotten);
        let is_registered = first_lane.is_some();
        let configured_filter = other_filters.iter().find(|filter| filter.destination == name && !is_forgotten);
        let is_configured = configured_filter.is_some();
        let configured_filter = configured_filter.cloned().unwrap_or_else(|| routes::match_none_filter(name));

        let is_former_route = |route: &&LaneRoute| {
            route.forgotten_at_era == forgotten_at_era && route.is_sql() && !route.has_filter(&configured_filter)
        };
        let former_routes: Vec<LaneRoute> = history.routes_of(name).filter(is_former_route).cloned().collect();
        // Without a stored lane, a configured destination has yet to start, and any other may have left a ledger.
        let may_have_ledger = first_lane.map_or(!is_configured, |lane| lane.has_ledger);
        if former_routes.is_empty() || !may_have_ledger {
            continue;
        }

        // Its ledger rows begin at the era (epoch and lane assignment) in which the name's previous owner was
        // forgotten.
        let end_era = forgotten_at_era.unwrap_or((i64::MAX, 0));
        let start_era =
            history.routes_of(name).filter_map(|route| route.forgotten_at_era).filter(|era| *era < end_era).max();

        // A topic that was added to these filters counts as moved, unless the successor merely reuses the name.
        let successor_routes = history.unforgotten_routes_of(successor).filter(|_| name != successor);
        let successor_filters = successor_routes.map(|route| route.filter.clone()).collect();
        let mut predecessor = PredecessorDestination {
            configured_filter,
            former_routes,
            reapplied_through,
            eras: start_era.unwrap_or_default()..end_era,
            forgotten_topics: (!is_registered).then(|| ForgottenTopics { successor_filters, other_moves: Vec::new() }),
            is_leased: is_registered && history.lanes_of(name).any(|lane| lane.holder.is_some()),
        };

        // No relay closes the routes of a destination that was removed from the configuration.
        if is_registered && !is_configured {
            predecessor.close_routes(store, &history)?;
        }
        if is_registered {
            let to_move = |route: &LaneRoute| (route.clone(), predecessor.configured_filter.clone());
            moves_of_registered.extend(predecessor.former_routes.iter().map(to_move));
        }
        predecessors.push(predecessor);
    }

    // A forgotten destination's topic may have reached the successor by way of a registered one.
    for forgotten_topics in predecessors.iter_mut().filter_map(|predecessor| predecessor.forgotten_topics.as_mut()) {
        forgotten_topics.other_moves.clone_from(&moves_of_registered);
    }
    Ok(predecessors)
}

/// Whether `successor` has yet to settle an event up to `last_seq` that `predecessor` took, or any that `predecessor`
/// inherited from a forgotten destination. Until it has, it needs the predecessor's state to skip the statements that
/// are already applied.
pub fn is_taking_over(
    store: &dyn StoredState,
    predecessor: &str,
    successor: &DestinationFilter,
    last_seq: Seq,
) -> Result<bool, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;

    // Only a lane that has switched to the new filter can have settled such an event.
    let mut switched_lanes = Vec::new();
    for (lane, route) in history.open_routes().filter(|(lane, _)| lane.destination == successor.destination) {
        if route.has_filter(successor) && !route.is_changing() {
            switched_lanes.push(LaneView::load(store, lane)?);
        }
    }

    let mut has_unsettled_event = false;
    scan_events(store, Seq::ZERO, Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        let is_from_predecessor = |route: &LaneRoute| route.destination() == predecessor && event.seq <= last_seq;
        let is_inherited = |route: &LaneRoute| {
            route.is_sql()
                && (route.is_forgotten() || history.lanes_of(route.destination()).next().is_none())
                && history.routes_of(predecessor).any(|predecessor_route| predecessor_route.filter.takes(&event))
        };

        has_unsettled_event = successor.takes(&event)
            && history.routes_taking(&event).any(|route| is_from_predecessor(route) || is_inherited(route))
            && switched_lanes.iter().find(|lane| lane.owns(&event)).is_none_or(|lane| lane.is_pending(&event));
        Ok(if has_unsettled_event { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(has_unsettled_event)
}
