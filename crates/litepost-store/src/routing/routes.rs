//! The stored filter of each lane, and the record of what it settled under earlier ones.
//!
//! Both are in `litepost_meta`, one row per lane, so every format has them. An earlier filter never makes an event owed; it
//! only shows who has received one. Invariants: a lane has at most one open route, its last; every change increments
//! `routes_version`.

use std::collections::BTreeMap;

use litepost_core::{Event, HeaderFilter, LaneAssignment, Ordering, Seq, SeqRanges, TopicFilter};
use serde::{Deserialize, Serialize};

use super::future_starts::FutureStarts;
use super::ranges::{gapless_end, highest_seq, up_to};
use super::{
    BAD_SETTING, ConfiguredDestination, DestinationProfile, LanePosition, StoredState, UnsettledLedgerRows,
    read_number, receivers, save_setting, topics,
};
use crate::StoreError;
use crate::lanes::DestinationFilter;
use crate::meta;

/// An epoch and a lane assignment. They order the ledger rows that were written under one name.
pub type LedgerEra = (i64, i64);

/// One filter of one lane, and the positions it applies to.
#[derive(Clone, Debug)]
pub(super) struct LaneRoute {
    pub(super) filter: DestinationFilter,
    pub(super) assignment: LaneAssignment,
    pub(super) lane: u32,
    /// The positions that the lane had settled when this filter came into force.
    pub(super) settled_at_open: SeqRanges,
    /// The positions that the lane had settled when this filter was replaced; `None` while the route is open.
    pub(super) settled_at_close: Option<SeqRanges>,
    /// Where the log ended when a SQL destination replaced this filter.
    pub(super) log_end_at_close: Seq,
    /// Where the log ended when the lane of a SQL destination was last taken over after a crash.
    pub(super) in_doubt_through: Seq,
    /// The lane is new, and has yet to queue the stored events that are before its cursor.
    pub(super) is_new: bool,
    /// A change has begun. The lane delivers nothing, and its cursor is exact, for as long as it has this fencing token.
    pub(super) stopped_under_token: Option<i64>,
    /// Set when its destination is forgotten. The ledger rows from here on belong to a later one with the same name.
    pub(super) forgotten_at_era: Option<LedgerEra>,
    /// Set if the route ended without its ledger being read.
    pub(super) unsettled_rows: Option<UnsettledLedgerRows>,
    pub(super) profile: DestinationProfile,
}

#[derive(Serialize, Deserialize)]
struct StoredRoute {
    topics: String,
    headers: Vec<(String, String)>,
    statements_only: bool,
    lanes: u32,
    ordering: Ordering,
    priority: String,
    before: String,
    through: Option<String>,
    /// Set for a new lane. Version 0.1.1 also sets it where unrouted events are yet to be queued.
    recheck_at: Option<i64>,
    #[serde(default)]
    ended_at: i64,
    #[serde(default)]
    doubt_upto: i64,
    stopped: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    forgotten: Option<LedgerEra>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unsettled: Option<UnsettledLedgerRows>,
    #[serde(flatten)]
    profile: DestinationProfile,
}

impl LaneRoute {
    /// An open route, which applies `filter` to the lane's events that are not in `settled_at_open`.
    pub(super) fn new(filter: DestinationFilter, lane: &LanePosition, settled_at_open: SeqRanges) -> Self {
        Self {
            filter,
            assignment: lane.split.clone(),
            lane: lane.lane,
            settled_at_open,
            settled_at_close: None,
            log_end_at_close: Seq::ZERO,
            in_doubt_through: Seq::ZERO,
            is_new: false,
            stopped_under_token: None,
            forgotten_at_era: None,
            unsettled_rows: None,
            profile: DestinationProfile::default(),
        }
    }

    pub(super) fn destination(&self) -> &str {
        &self.filter.destination
    }

    pub(super) fn is_open(&self) -> bool {
        self.settled_at_close.is_none()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.settled_at_close.is_some()
    }

    pub(super) fn is_forgotten(&self) -> bool {
        self.forgotten_at_era.is_some()
    }

    /// Whether this is the route of a SQL destination.
    pub(super) fn is_sql(&self) -> bool {
        self.filter.statements_only
    }

    /// Whether the event is in this lane and passes this filter, whatever its position.
    pub(super) fn accepts(&self, event: &Event) -> bool {
        self.filter.takes(event) && self.assignment.lane_of(event) == self.lane
    }

    /// Whether the lane took the event under this filter, or will.
    pub(super) fn took_or_will_take(&self, event: &Event) -> bool {
        !self.settled_at_open.contains(event.seq)
            && self.settled_at_close.as_ref().is_none_or(|settled_seqs| settled_seqs.contains(event.seq))
            && self.accepts(event)
    }

    /// Whether the lane took the event, or was to take it, before a SQL destination replaced this filter.
    pub(super) fn was_owed_before_close(&self, event: &Event) -> bool {
        event.seq <= self.log_end_at_close && !self.settled_at_open.contains(event.seq) && self.accepts(event)
    }

    /// The highest position that the lane may have applied under this filter; unbounded while the route is open.
    pub(super) fn max_applied_seq(&self) -> Seq {
        let max_settled_seq = self.settled_at_close.as_ref().map_or(Seq(i64::MAX), highest_seq);
        // A ledger that was not read may be ahead of the cursor.
        let max_unsettled_seq = if self.unsettled_rows.is_some() { self.log_end_at_close } else { Seq::ZERO };
        max_settled_seq.max(max_unsettled_seq)
    }

    /// Whether the route's filter equals `filter`, apart from the destination's name.
    pub(super) fn has_filter(&self, filter: &DestinationFilter) -> bool {
        self.filter.topics.to_text() == filter.topics.to_text()
            && self.filter.headers == filter.headers
            && self.filter.statements_only == filter.statements_only
    }

    /// Whether the lane must finish a change before it delivers.
    pub(super) fn is_changing(&self) -> bool {
        self.is_new || self.stopped_under_token.is_some()
    }

    /// Decodes a route; `None` if one of its fields is invalid.
    fn from_stored(destination: &str, lane: u32, stored: StoredRoute) -> Option<Self> {
        Some(Self {
            filter: DestinationFilter {
                destination: destination.to_owned(),
                topics: TopicFilter::from_text(&stored.topics)?,
                headers: HeaderFilter::parse(stored.headers).ok()?,
                statements_only: stored.statements_only,
            },
            assignment: LaneAssignment {
                lanes: stored.lanes,
                ordering: stored.ordering,
                priority: TopicFilter::from_text(&stored.priority)?,
            },
            lane,
            settled_at_open: SeqRanges::parse(&stored.before)?,
            settled_at_close: match stored.through {
                Some(text) => Some(SeqRanges::parse(&text)?),
                None => None,
            },
            log_end_at_close: Seq(stored.ended_at),
            in_doubt_through: Seq(stored.doubt_upto),
            // The stored format marks a new lane by the presence of this field.
            is_new: stored.recheck_at.is_some(),
            stopped_under_token: stored.stopped,
            forgotten_at_era: stored.forgotten,
            unsettled_rows: stored.unsettled,
            profile: stored.profile,
        })
    }

    fn to_stored(&self) -> StoredRoute {
        let max_ranges = usize::MAX;
        StoredRoute {
            topics: self.filter.topics.to_text(),
            headers: self.filter.headers.pairs(),
            statements_only: self.filter.statements_only,
            lanes: self.assignment.lanes,
            ordering: self.assignment.ordering,
            priority: self.assignment.priority.to_text(),
            before: self.settled_at_open.to_text(max_ranges),
            through: self.settled_at_close.as_ref().map(|ranges| ranges.to_text(max_ranges)),
            // Only the presence of this field is read back, not its value.
            recheck_at: self.is_new.then_some(0),
            ended_at: self.log_end_at_close.0,
            doubt_upto: self.in_doubt_through.0,
            stopped: self.stopped_under_token,
            forgotten: self.forgotten_at_era,
            unsettled: self.unsettled_rows.clone(),
            profile: self.profile.clone(),
        }
    }
}

/// The filter assumed for a lane that has recorded none.
pub(super) fn match_all_filter(destination: &str) -> DestinationFilter {
    DestinationFilter {
        destination: destination.to_owned(),
        topics: TopicFilter::all(),
        headers: HeaderFilter::default(),
        statements_only: false,
    }
}

/// A filter that takes no event, for a destination that is no longer configured. It is marked as a SQL destination's.
pub(super) fn match_none_filter(destination: &str) -> DestinationFilter {
    DestinationFilter { topics: TopicFilter::default(), statements_only: true, ..match_all_filter(destination) }
}

/// A counter that changes whenever a route does.
pub fn routes_version(store: &dyn StoredState) -> Result<i64, StoreError> {
    read_number(store, meta::ROUTES_VERSION)
}

/// Invalidates every plan that was based on the routes so far.
pub(super) fn increment_version(store: &dyn StoredState) -> Result<(), StoreError> {
    save_setting(store, meta::ROUTES_VERSION, &(routes_version(store)? + 1))
}

fn parse_routes(destination: &str, lane: u32, json: &str) -> Result<Vec<LaneRoute>, StoreError> {
    let stored_routes: Vec<StoredRoute> = serde_json::from_str(json).map_err(|_| BAD_SETTING)?;
    stored_routes.into_iter().map(|route| LaneRoute::from_stored(destination, lane, route).ok_or(BAD_SETTING)).collect()
}

/// The routes of one lane, oldest first.
fn load_lane_routes(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Vec<LaneRoute>, StoreError> {
    let json = store.setting(&meta::routes(destination, lane))?;
    json.map_or(Ok(Vec::new()), |json| parse_routes(destination, lane, &json))
}

/// Deletes the routes of a destination and returns them, each lane's in order.
pub(super) fn remove_routes(store: &dyn StoredState, destination: &str) -> Result<Vec<LaneRoute>, StoreError> {
    let mut removed_routes = Vec::new();
    for (name_suffix, json) in store.settings_under(meta::ROUTES)? {
        let (owner, lane) = meta::lane_of_routes(&name_suffix).ok_or(BAD_SETTING)?;
        if owner == destination {
            removed_routes.extend(parse_routes(owner, lane, &json)?);
            store.delete_setting(&meta::routes(owner, lane))?;
        }
    }
    Ok(removed_routes)
}

/// The route that a lane applies now, if it has recorded one.
pub(super) fn load_open_route(
    store: &dyn StoredState,
    destination: &str,
    lane: u32,
) -> Result<Option<LaneRoute>, StoreError> {
    Ok(load_lane_routes(store, destination, lane)?.pop().filter(LaneRoute::is_open))
}

/// Whether the destination has `on_dead = "hold"`.
pub(crate) fn holds_keys(store: &dyn StoredState, destination: &str) -> Result<bool, StoreError> {
    Ok(load_open_route(store, destination, 0)?.is_some_and(|route| route.profile.holds))
}

/// The position up to which an interrupted relay may have applied a lane's pending statements. `None` for a sink.
pub(crate) fn in_doubt_through(
    store: &dyn StoredState,
    destination: &str,
    lane: u32,
) -> Result<Option<Seq>, StoreError> {
    Ok(load_open_route(store, destination, lane)?.filter(LaneRoute::is_sql).map(|route| route.in_doubt_through))
}

/// The filter that a lane applies now, if it has recorded one.
pub fn filter(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<DestinationFilter>, StoreError> {
    Ok(load_open_route(store, destination, lane)?.map(|route| route.filter))
}

/// Whether a lane has recorded another filter than its configured one.
pub fn has_other_filter(
    store: &dyn StoredState,
    configs: &[ConfiguredDestination],
    destination: &str,
    lane: u32,
) -> Result<bool, StoreError> {
    let open_route = load_open_route(store, destination, lane)?;
    let config = ConfiguredDestination::find(configs, destination);
    Ok(open_route.zip(config).is_some_and(|(route, config)| !route.has_filter(&config.routing)))
}

/// Whether the destination has taken the event or will; `None` if it has recorded no filter.
pub fn has_taken(store: &dyn StoredState, destination: &str, event: &Event) -> Result<Option<bool>, StoreError> {
    let history = RoutingHistory::load(store)?;
    let has_routes = history.unforgotten_routes_of(destination).next().is_some();
    Ok(has_routes.then(|| history.is_taken_by(destination, event)))
}

/// The first epoch and lane assignment whose ledger rows belong to the present destination of this name, and not to a
/// forgotten one.
pub fn first_era(store: &dyn StoredState, destination: &str) -> Result<LedgerEra, StoreError> {
    let history = RoutingHistory::load(store)?;
    Ok(history.routes_of(destination).filter_map(|route| route.forgotten_at_era).max().unwrap_or_default())
}

/// The last position to which an earlier filter of the destination may have applied.
pub(crate) fn last_filter_change(store: &dyn StoredState, destination: &str) -> Result<Seq, StoreError> {
    // A SQL destination's filter also covers the statements that were pending when it was replaced. An open route does
    // not count, because its `log_end_at_close` is 0.
    let last_seq_of = |route: &LaneRoute| match &route.settled_at_close {
        Some(settled_seqs) if !route.is_sql() => highest_seq(settled_seqs),
        _ => route.log_end_at_close,
    };
    Ok(RoutingHistory::load(store)?.routes_of(destination).map(last_seq_of).max().unwrap_or_default())
}

/// Loads the routes of one lane, applies `edit_routes`, and saves them.
pub(super) fn update_lane_routes(
    store: &dyn StoredState,
    (destination, lane): (&str, u32),
    edit_routes: impl FnOnce(&mut Vec<LaneRoute>),
) -> Result<(), StoreError> {
    let mut routes = load_lane_routes(store, destination, lane)?;
    edit_routes(&mut routes);

    let stored_routes: Vec<StoredRoute> = routes.iter().map(LaneRoute::to_stored).collect();
    let json = serde_json::to_string(&stored_routes).map_err(|_| BAD_SETTING)?;
    save_setting(store, &meta::routes(destination, lane), &json)?;
    increment_version(store)
}

/// Replaces or adds the open route of a lane. If `new_route` is closed, the lane is left without an open one.
pub(super) fn save_route(store: &dyn StoredState, new_route: &LaneRoute) -> Result<(), StoreError> {
    update_lane_routes(store, (new_route.destination(), new_route.lane), |routes| {
        routes.retain(LaneRoute::is_closed);
        // An interrupted `litepost forget` leaves `unsettled_rows`, the ledger rows that a successor must check. This
        // lane continues instead and reads its own ledger, so they are obsolete.
        for route in routes.iter_mut().filter(|route| !route.is_forgotten()) {
            route.unsettled_rows = None;
        }
        routes.push(new_route.clone());
    })
}

/// All lanes and their routes, including the routes of forgotten destinations.
pub(super) struct RoutingHistory {
    pub(super) lanes: Vec<LanePosition>,
    recorded_routes: Vec<LaneRoute>,
    /// For lanes without an open route. They count as taking everything that they have not passed.
    assumed_routes: Vec<LaneRoute>,
    pub(super) future_starts: FutureStarts,
}

impl RoutingHistory {
    pub(super) fn load(store: &dyn StoredState) -> Result<Self, StoreError> {
        let lanes = store.lane_positions()?;
        let mut recorded_routes = Vec::new();
        let mut future_starts = FutureStarts::default();
        for (name_suffix, json) in store.settings_under(meta::ROUTES)? {
            let (destination, lane) = meta::lane_of_routes(&name_suffix).ok_or(BAD_SETTING)?;
            let mut routes = parse_routes(destination, lane, &json)?;
            if let Some(first_route) = routes.iter_mut().find(|route| !route.is_forgotten()) {
                future_starts.apply(store, first_route, &lanes)?;
            }
            recorded_routes.extend(routes);
        }

        // A lane that is gone takes nothing more, even if its route was not closed.
        recorded_routes.retain(|route| route.is_closed() || lanes.iter().any(|lane| lane.is_lane_of(route)));

        // `with_routes` fills in the assumed routes.
        Ok(Self { lanes, recorded_routes, assumed_routes: Vec::new(), future_starts }.with_routes(Vec::new()))
    }

    /// Adds open routes in memory, and assumes a route that takes everything for each lane that still has no open one.
    pub(super) fn with_routes(mut self, routes: Vec<LaneRoute>) -> Self {
        self.recorded_routes.extend(routes);

        let assume_route = |lane: &LanePosition| {
            // A closed route accounts for the events that the lane has settled so far.
            let start_after = if self.has_closed_route(&lane.destination) { lane.acked } else { lane.start_after };
            LaneRoute::new(match_all_filter(&lane.destination), lane, up_to(start_after))
        };
        self.assumed_routes =
            self.lanes.iter().filter(|lane| self.open_route_of(lane).is_none()).map(assume_route).collect();
        self
    }

    /// Updates the profiles in memory, as a relay with this configuration does when it starts.
    pub(super) fn with_profiles(mut self, configs: &[ConfiguredDestination]) -> Self {
        receivers::refresh_profiles(&mut self.recorded_routes, configs);
        self
    }

    /// The lanes of one destination; none if it is not registered.
    pub(super) fn lanes_of(&self, destination: &str) -> impl Iterator<Item = &LanePosition> {
        self.lanes.iter().filter(move |lane| lane.destination == destination)
    }

    /// The open route of a lane, if it has recorded one.
    pub(super) fn open_route_of(&self, lane: &LanePosition) -> Option<&LaneRoute> {
        self.recorded_routes.iter().find(|route| route.is_open() && lane.is_lane_of(route))
    }

    /// Each lane that has recorded an open route, with that route.
    pub(super) fn open_routes(&self) -> impl Iterator<Item = (&LanePosition, &LaneRoute)> {
        self.lanes.iter().filter_map(|lane| Some((lane, self.open_route_of(lane)?)))
    }

    pub(super) fn recorded_routes(&self) -> &[LaneRoute] {
        &self.recorded_routes
    }

    /// The recorded routes of one destination, each lane's in order.
    pub(super) fn routes_of(&self, destination: &str) -> impl Iterator<Item = &LaneRoute> {
        self.recorded_routes.iter().filter(move |route| route.destination() == destination)
    }

    /// As [`RoutingHistory::routes_of`], without the routes of a forgotten destination that had the same name.
    pub(super) fn unforgotten_routes_of(&self, destination: &str) -> impl Iterator<Item = &LaneRoute> {
        self.routes_of(destination).filter(|route| !route.is_forgotten())
    }

    /// The topic patterns that a destination has given up, or gives up in `configs`.
    pub(super) fn lost_patterns(&self, destination: &str, configs: &[ConfiguredDestination]) -> Vec<String> {
        self.unforgotten_routes_of(destination)
            .flat_map(|route| topics::lost_patterns(&route.filter, configs))
            .collect()
    }

    /// The routes that are in force, recorded or assumed.
    pub(super) fn routes_in_force(&self) -> impl Iterator<Item = &LaneRoute> {
        self.recorded_routes.iter().filter(|route| route.is_open()).chain(&self.assumed_routes)
    }

    /// Whether a destination, present or past, is a replica, or has no known filter.
    pub(super) fn may_have_replica(&self) -> bool {
        !self.assumed_routes.is_empty() || self.recorded_routes.iter().any(|route| route.filter.topics.is_internal())
    }

    /// Whether the destination has an earlier route, which accounts for the events that it has settled so far.
    pub(super) fn has_closed_route(&self, destination: &str) -> bool {
        self.routes_of(destination).any(LaneRoute::is_closed)
    }

    /// The lowest position after which a destination, present or past, started delivery.
    pub(super) fn earliest_start(&self) -> Seq {
        let present_starts = self.lanes.iter().map(|lane| lane.start_after);
        let closed_routes = self.recorded_routes.iter().filter(|route| route.is_closed());
        let past_starts = closed_routes.map(|route| gapless_end(&route.settled_at_open));
        present_starts.chain(past_starts).chain(self.future_starts.earliest_registration).min().unwrap_or_default()
    }

    /// The recorded and assumed routes that took the event, or will.
    pub(super) fn routes_taking(&self, event: &Event) -> impl Iterator<Item = &LaneRoute> {
        self.recorded_routes.iter().chain(&self.assumed_routes).filter(move |route| route.took_or_will_take(event))
    }

    /// Whether a SQL destination gave the statement up while it was pending, and no SQL destination has taken it since.
    pub(super) fn is_abandoned(&self, event: &Event) -> bool {
        self.recorded_routes.iter().any(|route| route.was_owed_before_close(event))
            && !self.routes_taking(event).any(LaneRoute::is_sql)
    }

    /// Whether the route is that of a sink without a ledger. Only such a sink stores a receiver, but releases up to
    /// 0.1.2 stored none.
    pub(super) fn is_sink_without_ledger(&self, route: &LaneRoute) -> bool {
        let is_present_sink = !route.is_forgotten() && !route.is_sql();
        route.profile.receiver.is_some()
            || (is_present_sink && self.lanes_of(route.destination()).next().is_some_and(|lane| !lane.has_ledger))
    }

    /// Whether this destination took the event, or will.
    pub(super) fn is_taken_by(&self, destination: &str, event: &Event) -> bool {
        self.unforgotten_routes_of(destination).any(|route| route.took_or_will_take(event))
    }

    /// The position after which every event of some topic and type is certain to be routed: one destination takes them
    /// in all lanes, whatever their headers. `Seq(i64::MAX)` if there is no such destination.
    pub(super) fn always_routed_after(&self, takes_topic_and_type: impl Fn(&DestinationFilter) -> bool) -> Seq {
        let mut start_by_destination: BTreeMap<&str, Seq> = BTreeMap::new();
        for route in self.routes_in_force() {
            let no_headers = None;
            let ignores_headers = route.filter.headers.matches(no_headers);
            let takes_all = ignores_headers && takes_topic_and_type(&route.filter);
            let lane_start = if takes_all { highest_seq(&route.settled_at_open) } else { Seq(i64::MAX) };

            let destination_start = start_by_destination.entry(route.destination()).or_default();
            *destination_start = (*destination_start).max(lane_start);
        }
        let earliest_start = start_by_destination.into_values().min().unwrap_or(Seq(i64::MAX));

        // A SQL destination that replaced its filter may have abandoned the statements that were pending then.
        self.recorded_routes.iter().map(|route| route.log_end_at_close).fold(earliest_start, Seq::max)
    }
}

impl LanePosition {
    fn is_lane_of(&self, route: &LaneRoute) -> bool {
        self.lane == route.lane && self.destination == route.destination()
    }
}
