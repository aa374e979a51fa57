//! The stored filter of each lane, and the record of what it settled under earlier ones.
//!
//! Both are in `litepost_meta`, one row per lane, so every format has them. An earlier filter never makes an event owed; it
//! only shows who has received one. Invariants: a lane has at most one open route, its last; every change increments
//! `routes_version`.

use std::collections::BTreeMap;

use litepost_core::{Event, HeaderFilter, LaneAssignment, Ordering, Seq, SeqRanges, TopicFilter};
use serde::{Deserialize, Serialize};

use super::ranges::{gapless_end, top, up_to};
use super::{
    BAD_SETTING, ConfiguredDestination, DestinationProfile, LanePosition, StoredState, UnsettledLedgerRows, number,
    receivers, set, topics,
};
use crate::StoreError;
use crate::lanes::DestinationFilter;
use crate::meta;

/// An epoch and a lane assignment. They order the ledger rows that were written under one name.
pub type LedgerEra = (i64, i64);

/// One filter of one lane, and the positions it applies to.
#[derive(Clone, Debug)]
pub(super) struct LaneRoute {
    pub(super) routing: DestinationFilter,
    pub(super) split: LaneAssignment,
    pub(super) lane: u32,
    /// What the lane had settled when this filter came into force.
    pub(super) before: SeqRanges,
    /// What the lane had settled when it was replaced; `None` while the route is open.
    pub(super) through: Option<SeqRanges>,
    /// Where the log ended when a SQL destination replaced this filter.
    pub(super) ended_at: Seq,
    /// Where the log ended when the lane of a SQL destination was last taken over after a crash.
    pub(super) doubt_upto: Seq,
    /// The lane is new, and has yet to queue the stored events that are before its cursor.
    pub(super) is_new: bool,
    /// A change has begun. The lane delivers nothing, and its cursor is exact, for as long as it has this fencing token.
    pub(super) stopped: Option<i64>,
    /// Set when its destination is forgotten. The ledger rows from here on belong to a later one with the same name.
    pub(super) forgotten: Option<LedgerEra>,
    /// Set if the route ended without its ledger being read.
    pub(super) unsettled: Option<UnsettledLedgerRows>,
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
    /// An open route.
    pub(super) fn new(routing: DestinationFilter, at: &LanePosition, before: SeqRanges) -> Self {
        let (split, lane) = (at.split.clone(), at.lane);
        Self {
            routing,
            split,
            lane,
            before,
            through: None,
            ended_at: Seq::ZERO,
            doubt_upto: Seq::ZERO,
            is_new: false,
            stopped: None,
            forgotten: None,
            unsettled: None,
            profile: DestinationProfile::default(),
        }
    }

    pub(super) fn destination(&self) -> &str {
        &self.routing.destination
    }

    /// Whether the event is in this lane and passes this filter, whatever its position.
    pub(super) fn accepts(&self, event: &Event) -> bool {
        self.routing.takes(event) && self.split.lane_of(event) == self.lane
    }

    /// Whether the lane took the event under this filter, or will.
    pub(super) fn took(&self, event: &Event) -> bool {
        !self.before.contains(event.seq)
            && self.through.as_ref().is_none_or(|through| through.contains(event.seq))
            && self.accepts(event)
    }

    /// Whether the lane took the event, or was to take it, before a SQL destination replaced this filter.
    pub(super) fn had(&self, event: &Event) -> bool {
        event.seq <= self.ended_at && !self.before.contains(event.seq) && self.accepts(event)
    }

    /// The lane has applied no event after this position under this filter.
    pub(super) fn last(&self) -> Seq {
        let unsettled = if self.unsettled.is_some() { self.ended_at } else { Seq::ZERO };
        self.through.as_ref().map_or(Seq(i64::MAX), top).max(unsettled)
    }

    pub(super) fn has_filter_of(&self, other: &DestinationFilter) -> bool {
        let ours = &self.routing;
        ours.topics.to_text() == other.topics.to_text()
            && ours.headers == other.headers
            && ours.statements_only == other.statements_only
    }

    /// Whether the lane must finish a change before it delivers.
    pub(super) fn is_changing(&self) -> bool {
        self.is_new || self.stopped.is_some()
    }

    fn parse(destination: &str, lane: u32, stored: StoredRoute) -> Option<Self> {
        Some(Self {
            routing: DestinationFilter {
                destination: destination.to_owned(),
                topics: TopicFilter::from_text(&stored.topics)?,
                headers: HeaderFilter::parse(stored.headers).ok()?,
                statements_only: stored.statements_only,
            },
            split: LaneAssignment {
                lanes: stored.lanes,
                ordering: stored.ordering,
                priority: TopicFilter::from_text(&stored.priority)?,
            },
            lane,
            before: SeqRanges::parse(&stored.before)?,
            through: match stored.through {
                Some(text) => Some(SeqRanges::parse(&text)?),
                None => None,
            },
            ended_at: Seq(stored.ended_at),
            doubt_upto: Seq(stored.doubt_upto),
            is_new: stored.recheck_at.is_some(),
            stopped: stored.stopped,
            forgotten: stored.forgotten,
            unsettled: stored.unsettled,
            profile: stored.profile,
        })
    }

    fn stored(&self) -> StoredRoute {
        StoredRoute {
            topics: self.routing.topics.to_text(),
            headers: self.routing.headers.pairs(),
            statements_only: self.routing.statements_only,
            lanes: self.split.lanes,
            ordering: self.split.ordering,
            priority: self.split.priority.to_text(),
            before: self.before.to_text(usize::MAX),
            through: self.through.as_ref().map(|through| through.to_text(usize::MAX)),
            recheck_at: self.is_new.then_some(0),
            ended_at: self.ended_at.0,
            doubt_upto: self.doubt_upto.0,
            stopped: self.stopped,
            forgotten: self.forgotten,
            unsettled: self.unsettled.clone(),
            profile: self.profile.clone(),
        }
    }
}

/// The filter assumed for a lane that has recorded none.
pub(super) fn everything(destination: &str) -> DestinationFilter {
    let (topics, headers) = (TopicFilter::all(), HeaderFilter::default());
    DestinationFilter { destination: destination.to_owned(), topics, headers, statements_only: false }
}

/// The filter of a SQL destination that is no longer configured.
pub(super) fn nothing(destination: &str) -> DestinationFilter {
    DestinationFilter { topics: TopicFilter::default(), statements_only: true, ..everything(destination) }
}

/// Changes whenever a route does.
pub fn routes_version(store: &dyn StoredState) -> Result<i64, StoreError> {
    number(store, meta::ROUTES_VERSION)
}

/// Makes every decision stale that was based on the routes so far.
pub(super) fn touch(store: &dyn StoredState) -> Result<(), StoreError> {
    set(store, meta::ROUTES_VERSION, &(routes_version(store)? + 1))
}

fn parse(destination: &str, lane: u32, text: &str) -> Result<Vec<LaneRoute>, StoreError> {
    let stored: Vec<StoredRoute> = serde_json::from_str(text).map_err(|_| BAD_SETTING)?;
    stored.into_iter().map(|route| LaneRoute::parse(destination, lane, route).ok_or(BAD_SETTING)).collect()
}

/// The routes of one lane, oldest first.
fn of_lane(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Vec<LaneRoute>, StoreError> {
    store.setting(&meta::routes(destination, lane))?.map_or(Ok(Vec::new()), |text| parse(destination, lane, &text))
}

/// Deletes the routes of a destination and returns them, each lane's in order.
pub(super) fn take(store: &dyn StoredState, destination: &str) -> Result<Vec<LaneRoute>, StoreError> {
    let mut taken = Vec::new();
    for (rest, text) in store.settings_under(meta::ROUTES)? {
        let (owner, lane) = meta::lane_of_routes(&rest).ok_or(BAD_SETTING)?;
        if owner == destination {
            taken.extend(parse(owner, lane, &text)?);
            store.delete_setting(&meta::routes(owner, lane))?;
        }
    }
    Ok(taken)
}

/// The route that a lane applies now, if it has recorded one.
pub(super) fn open(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<LaneRoute>, StoreError> {
    Ok(of_lane(store, destination, lane)?.pop().filter(|route| route.through.is_none()))
}

/// Whether the destination has `on_dead = "hold"`.
pub(crate) fn holds_keys(store: &dyn StoredState, destination: &str) -> Result<bool, StoreError> {
    Ok(open(store, destination, 0)?.is_some_and(|route| route.profile.holds))
}

/// The filter that a lane applies now, if it has recorded one.
pub fn filter(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<DestinationFilter>, StoreError> {
    Ok(open(store, destination, lane)?.map(|route| route.routing))
}

/// Whether a lane has recorded another filter than the one in `wanted`.
pub fn has_other_filter(
    store: &dyn StoredState,
    wanted: &[ConfiguredDestination],
    destination: &str,
    lane: u32,
) -> Result<bool, StoreError> {
    let both = open(store, destination, lane)?.zip(ConfiguredDestination::find(wanted, destination));
    Ok(both.is_some_and(|(route, own)| !route.has_filter_of(&own.routing)))
}

/// Whether the destination has taken the event or will; `None` if it has recorded no filter.
pub fn has_taken(store: &dyn StoredState, destination: &str, event: &Event) -> Result<Option<bool>, StoreError> {
    let history = RoutingHistory::load(store)?;
    let is_recorded = history.of_present(destination).next().is_some();
    Ok(is_recorded.then(|| history.is_taken_by(destination, event)))
}

/// The first ledger rows that belong to the present destination of this name.
pub fn first_era(store: &dyn StoredState, destination: &str) -> Result<LedgerEra, StoreError> {
    Ok(RoutingHistory::load(store)?.of(destination).filter_map(|route| route.forgotten).max().unwrap_or_default())
}

/// The last position to which an earlier filter of the destination may have applied.
pub(crate) fn last_filter_change(store: &dyn StoredState, destination: &str) -> Result<Seq, StoreError> {
    let end = |route: &LaneRoute| match &route.through {
        Some(through) if !route.routing.statements_only => top(through),
        _ => route.ended_at,
    };
    Ok(RoutingHistory::load(store)?.of(destination).map(end).max().unwrap_or_default())
}

/// Changes the routes of one lane.
pub(super) fn update(
    store: &dyn StoredState,
    (destination, lane): (&str, u32),
    change: impl FnOnce(&mut Vec<LaneRoute>),
) -> Result<(), StoreError> {
    let mut routes = of_lane(store, destination, lane)?;
    change(&mut routes);
    let stored: Vec<StoredRoute> = routes.iter().map(LaneRoute::stored).collect();
    set(store, &meta::routes(destination, lane), &serde_json::to_string(&stored).map_err(|_| BAD_SETTING)?)?;
    touch(store)
}

/// Replaces or adds the open route of a lane. With `through`, that ends it.
pub(super) fn save(store: &dyn StoredState, route: &LaneRoute) -> Result<(), StoreError> {
    update(store, (route.destination(), route.lane), |routes| {
        routes.retain(|route| route.through.is_some());
        // The lane continues after an interrupted `forget`, and reads its own ledger.
        routes.iter_mut().filter(|route| route.forgotten.is_none()).for_each(|route| route.unsettled = None);
        routes.push(route.clone());
    })
}

/// All lanes and their routes, including the routes of forgotten destinations.
pub(super) struct RoutingHistory {
    pub(super) lanes: Vec<LanePosition>,
    recorded: Vec<LaneRoute>,
    /// For lanes without an open route. They count as taking everything that they have not passed.
    assumed: Vec<LaneRoute>,
}

impl RoutingHistory {
    pub(super) fn load(store: &dyn StoredState) -> Result<Self, StoreError> {
        let (lanes, mut recorded) = (store.lane_positions()?, Vec::new());
        for (rest, text) in store.settings_under(meta::ROUTES)? {
            let (destination, lane) = meta::lane_of_routes(&rest).ok_or(BAD_SETTING)?;
            recorded.extend(parse(destination, lane, &text)?);
        }
        // A lane that is gone takes nothing more, even if its route was not closed.
        recorded.retain(|route| route.through.is_some() || lanes.iter().any(|at| at.is_lane_of(route)));
        Ok(Self { lanes, recorded, assumed: Vec::new() }.with(Vec::new()))
    }

    /// Adds open routes, in memory.
    pub(super) fn with(mut self, routes: Vec<LaneRoute>) -> Self {
        self.recorded.extend(routes);
        let assume = |at: &LanePosition| {
            let passed = if self.has_closed(&at.destination) { at.acked } else { at.start_after };
            LaneRoute::new(everything(&at.destination), at, up_to(passed))
        };
        self.assumed = self.lanes.iter().filter(|at| self.route_of(at).is_none()).map(assume).collect();
        self
    }

    /// Updates the profiles in memory, as a relay with this configuration does when it starts.
    pub(super) fn with_profiles(mut self, wanted: &[ConfiguredDestination]) -> Self {
        receivers::refresh(&mut self.recorded, wanted);
        self
    }

    /// The lanes of one destination; none if it is not registered.
    pub(super) fn lanes_of(&self, destination: &str) -> impl Iterator<Item = &LanePosition> {
        self.lanes.iter().filter(move |at| at.destination == destination)
    }

    /// The open route of a lane, if it has recorded one.
    pub(super) fn route_of(&self, at: &LanePosition) -> Option<&LaneRoute> {
        self.recorded.iter().find(|route| route.through.is_none() && at.is_lane_of(route))
    }

    /// The lanes that have recorded an open route.
    pub(super) fn open(&self) -> impl Iterator<Item = (&LanePosition, &LaneRoute)> {
        self.lanes.iter().filter_map(|at| Some((at, self.route_of(at)?)))
    }

    pub(super) fn recorded(&self) -> &[LaneRoute] {
        &self.recorded
    }

    /// The recorded routes of one destination, each lane's in order.
    pub(super) fn of(&self, destination: &str) -> impl Iterator<Item = &LaneRoute> {
        self.recorded.iter().filter(move |route| route.destination() == destination)
    }

    /// As [`RoutingHistory::of`], without the routes of a forgotten destination that had the same name.
    pub(super) fn of_present(&self, destination: &str) -> impl Iterator<Item = &LaneRoute> {
        self.of(destination).filter(|route| route.forgotten.is_none())
    }

    /// The patterns that a destination has given up, or gives up in `wanted`.
    pub(super) fn lost(&self, destination: &str, wanted: &[ConfiguredDestination]) -> Vec<String> {
        self.of_present(destination).flat_map(|route| topics::lost(&route.routing, wanted)).collect()
    }

    /// The routes that are in force, recorded or assumed.
    pub(super) fn in_force(&self) -> impl Iterator<Item = &LaneRoute> {
        self.recorded.iter().filter(|route| route.through.is_none()).chain(&self.assumed)
    }

    /// Whether a destination, present or past, is a replica, or has no known filter.
    pub(super) fn may_have_replica(&self) -> bool {
        !self.assumed.is_empty() || self.recorded.iter().any(|route| route.routing.topics.is_internal())
    }

    /// Whether the destination has an earlier route, which accounts for what it has settled so far.
    pub(super) fn has_closed(&self, destination: &str) -> bool {
        self.of(destination).any(|route| route.through.is_some())
    }

    /// Every destination, present or past, was told to start after this position.
    pub(super) fn start_after(&self) -> Seq {
        let closed = self.recorded.iter().filter(|route| route.through.is_some());
        let starts = self.lanes.iter().map(|at| at.start_after).chain(closed.map(|route| gapless_end(&route.before)));
        starts.min().unwrap_or_default()
    }

    /// The recorded and assumed routes that took the event, or will.
    pub(super) fn takers(&self, event: &Event) -> impl Iterator<Item = &LaneRoute> {
        self.recorded.iter().chain(&self.assumed).filter(move |route| route.took(event))
    }

    /// Whether a SQL destination gave the statement up while it was pending, and no SQL destination has taken it since.
    pub(super) fn is_abandoned(&self, event: &Event) -> bool {
        self.recorded.iter().any(|route| route.had(event))
            && !self.takers(event).any(|route| route.routing.statements_only)
    }

    /// Whether the route is that of a sink without a ledger. Releases up to 0.1.2 stored no receiver.
    pub(super) fn is_plain_sink(&self, route: &LaneRoute) -> bool {
        let is_present_sink = route.forgotten.is_none() && !route.routing.statements_only;
        route.profile.receiver.is_some()
            || (is_present_sink && self.lanes_of(route.destination()).next().is_some_and(|at| !at.has_ledger))
    }

    /// Whether this destination took the event.
    pub(super) fn is_taken_by(&self, destination: &str, event: &Event) -> bool {
        self.of_present(destination).any(|route| route.took(event))
    }

    /// The position after which some destination takes every event whose topic and type satisfy `takes`, in all lanes and
    /// whatever its headers, and none is abandoned; `Seq(i64::MAX)` if there is no such destination.
    pub(super) fn routed_after(&self, takes: impl Fn(&DestinationFilter) -> bool) -> Seq {
        let mut by_destination: BTreeMap<&str, Seq> = BTreeMap::new();
        for route in self.in_force() {
            let certain = route.routing.headers.matches(None) && takes(&route.routing);
            let after = by_destination.entry(route.destination()).or_default();
            *after = (*after).max(if certain { top(&route.before) } else { Seq(i64::MAX) });
        }
        let routed = by_destination.into_values().min().unwrap_or(Seq(i64::MAX));
        self.recorded.iter().map(|route| route.ended_at).fold(routed, Seq::max)
    }
}

impl LanePosition {
    fn is_lane_of(&self, route: &LaneRoute) -> bool {
        self.lane == route.lane && self.destination == route.destination()
    }
}
