//! The routing history: which filter each lane applied to which positions.
//!
//! Whether an event is unrouted depends on the filter in force when each lane settled it, not on today's configuration.
//! The history is stored in `litepost_meta`, one row per lane, so both formats have it. Invariant: a lane has at most one
//! open route, its last, and every change increments `routes_version`.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::{Event, HeaderFilter, Ordering, Seq, SeqRanges, Split, TopicFilter};
use serde::{Deserialize, Serialize};

use super::{BAD_SETTING, LanePosition, RouteState, number, set};
use crate::StoreError;
use crate::lanes::Routing;

const VERSION: &str = "routes_version";

/// One filter of one lane, and the positions it applies to.
#[derive(Clone, Debug)]
pub struct Route {
    pub(super) routing: Routing,
    pub(super) split: Split,
    pub(super) lane: u32,
    /// What the lane had settled when this filter came into force.
    pub(super) before: SeqRanges,
    /// What the lane had settled when it was replaced; `None` while the route is open.
    pub(super) through: Option<SeqRanges>,
    /// The lane must check for unrouted events again once its cursor has reached this position.
    pub(super) recheck_at: Option<Seq>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    topics: String,
    headers: Vec<(String, String)>,
    statements_only: bool,
    lanes: u32,
    ordering: Ordering,
    priority: String,
    before: String,
    through: Option<String>,
    recheck_at: Option<i64>,
}

impl Route {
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

    pub(super) fn has_filter_of(&self, other: &Routing) -> bool {
        let ours = &self.routing;
        ours.topics.to_text() == other.topics.to_text()
            && ours.headers == other.headers
            && ours.statements_only == other.statements_only
    }

    /// Whether the lane has to apply `routing`, or to queue unrouted events. `can_queue` is false for format 1.
    pub(super) fn needs_update(&self, routing: &Routing, can_queue: bool) -> bool {
        !self.has_filter_of(routing) || (can_queue && self.recheck_at.is_some())
    }

    fn parse(destination: &str, lane: u32, stored: Stored) -> Option<Self> {
        Some(Self {
            routing: Routing {
                destination: destination.to_owned(),
                topics: TopicFilter::from_text(&stored.topics)?,
                headers: HeaderFilter::parse(stored.headers).ok()?,
                statements_only: stored.statements_only,
            },
            split: Split {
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
            recheck_at: stored.recheck_at.map(Seq),
        })
    }

    fn stored(&self) -> Stored {
        Stored {
            topics: self.routing.topics.to_text(),
            headers: self.routing.headers.pairs(),
            statements_only: self.routing.statements_only,
            lanes: self.split.lanes,
            ordering: self.split.ordering,
            priority: self.split.priority.to_text(),
            before: self.before.to_text(usize::MAX),
            through: self.through.as_ref().map(|through| through.to_text(usize::MAX)),
            recheck_at: self.recheck_at.map(|seq| seq.0),
        }
    }
}

/// The filter assumed for a lane that has recorded none.
pub(super) fn everything(destination: &str) -> Routing {
    let (topics, headers) = (TopicFilter::all(), HeaderFilter::default());
    Routing { destination: destination.to_owned(), topics, headers, statements_only: false }
}

/// The filter of a SQL destination that is no longer configured.
pub(super) fn nothing(destination: &str) -> Routing {
    let topics = TopicFilter::exact(std::iter::empty::<&String>());
    Routing { topics, statements_only: true, ..everything(destination) }
}

/// The positions from 1 to `last`.
pub(super) fn up_to(last: Seq) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    if last > Seq::ZERO {
        ranges.insert_range(Seq(1), last);
    }
    ranges
}

/// The highest position in the set.
pub(super) fn top(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().last().map_or(Seq::ZERO, |range| range.1)
}

/// Changes whenever the history does.
pub fn routes_version(store: &dyn RouteState) -> Result<i64, StoreError> {
    number(store, VERSION)
}

fn name(destination: &str, lane: u32) -> String {
    format!("routes:{destination}:{lane}")
}

fn parse(destination: &str, lane: u32, text: &str) -> Result<Vec<Route>, StoreError> {
    let stored: Vec<Stored> = serde_json::from_str(text).map_err(|_| BAD_SETTING)?;
    stored.into_iter().map(|route| Route::parse(destination, lane, route).ok_or(BAD_SETTING)).collect()
}

/// The routes of one lane, oldest first.
pub(super) fn of_lane(store: &dyn RouteState, destination: &str, lane: u32) -> Result<Vec<Route>, StoreError> {
    store.setting(&name(destination, lane))?.map_or(Ok(Vec::new()), |text| parse(destination, lane, &text))
}

/// The route that a lane applies now, if it has recorded one.
pub(super) fn open(store: &dyn RouteState, destination: &str, lane: u32) -> Result<Option<Route>, StoreError> {
    Ok(of_lane(store, destination, lane)?.pop().filter(|route| route.through.is_none()))
}

/// The filter that a lane applies now, if it has recorded one.
pub fn filter(store: &dyn RouteState, destination: &str, lane: u32) -> Result<Option<Routing>, StoreError> {
    Ok(open(store, destination, lane)?.map(|route| route.routing))
}

/// Replaces the routes of one lane.
pub(super) fn save(store: &dyn RouteState, destination: &str, lane: u32, routes: &[Route]) -> Result<(), StoreError> {
    let stored: Vec<Stored> = routes.iter().map(Route::stored).collect();
    set(store, &name(destination, lane), &serde_json::to_string(&stored).map_err(|_| BAD_SETTING)?)?;
    set(store, VERSION, &(routes_version(store)? + 1))
}

/// Has all events checked again, after a store has given one destination's history to another.
pub fn after_rename(store: &dyn RouteState) -> Result<(), StoreError> {
    super::unrouted::check_again(store, Seq::ZERO)?;
    set(store, VERSION, &(routes_version(store)? + 1))
}

/// The routes of all lanes, including those of forgotten destinations.
pub(super) struct History {
    recorded: Vec<Route>,
    /// For lanes without an open route. They count as taking everything that they have not passed.
    assumed: Vec<Route>,
    /// Every destination was told to start after this position.
    pub(super) start_after: Seq,
    /// The furthest cursor.
    pub(super) end: Seq,
}

impl History {
    pub(super) fn load(store: &dyn RouteState) -> Result<Self, StoreError> {
        let lanes = store.lane_positions()?;
        let mut history = Self {
            recorded: Vec::new(),
            assumed: Vec::new(),
            start_after: lanes.iter().map(|lane| lane.start_after).min().unwrap_or_default(),
            end: lanes.iter().map(|lane| lane.acked).max().unwrap_or_default(),
        };
        for (name, text) in store.route_settings()? {
            let (destination, lane) = name["routes:".len()..].rsplit_once(':').ok_or(BAD_SETTING)?;
            history.recorded.extend(parse(destination, lane.parse().map_err(|_| BAD_SETTING)?, &text)?);
        }
        let mut registered = BTreeSet::new();
        for LanePosition { destination, lane, start_after, acked, split } in lanes {
            registered.insert(destination.clone());
            if history.open().any(|route| route.lane == lane && route.routing.destination == destination) {
                continue;
            }
            let passed = if history.has_closed(&destination) { acked } else { start_after };
            let routing = everything(&destination);
            history.assumed.push(Route {
                routing,
                split,
                lane,
                before: up_to(passed),
                through: None,
                recheck_at: None,
            });
        }
        // A destination that is gone takes nothing more, even if its routes were not closed.
        history.recorded.retain(|route| route.through.is_some() || registered.contains(&route.routing.destination));
        Ok(history)
    }

    /// The recorded routes of one destination, each lane's in order.
    pub(super) fn of(&self, destination: &str) -> impl Iterator<Item = &Route> {
        self.recorded.iter().filter(move |route| route.routing.destination == destination)
    }

    /// The destination of each recorded route.
    pub(super) fn destinations(&self) -> impl Iterator<Item = &str> {
        self.recorded.iter().map(|route| route.routing.destination.as_str())
    }

    /// The recorded routes that are in force.
    pub(super) fn open(&self) -> impl Iterator<Item = &Route> {
        self.recorded.iter().filter(|route| route.through.is_none())
    }

    /// The filters that are in force, recorded or assumed.
    pub(super) fn in_force(&self) -> impl Iterator<Item = &Routing> {
        self.open().chain(&self.assumed).map(|route| &route.routing)
    }

    /// Whether the destination has an earlier route, which accounts for what it has settled so far.
    pub(super) fn has_closed(&self, destination: &str) -> bool {
        self.recorded.iter().any(|route| route.through.is_some() && route.routing.destination == destination)
    }

    /// Whether any destination took the event, or will.
    pub(super) fn is_routed(&self, event: &Event) -> bool {
        self.recorded.iter().chain(&self.assumed).any(|route| route.took(event))
    }

    /// The recorded and assumed routes that took the event, or will.
    pub(super) fn takers(&self, event: &Event) -> impl Iterator<Item = &Route> {
        self.recorded.iter().chain(&self.assumed).filter(move |route| route.took(event))
    }

    /// The recorded routes of SQL destinations that are no longer in force.
    pub(super) fn closed_sql(&self) -> impl Iterator<Item = &Route> {
        self.recorded.iter().filter(|route| route.through.is_some() && route.routing.statements_only)
    }

    /// Whether this destination took the event.
    pub(super) fn is_taken_by(&self, destination: &str, event: &Event) -> bool {
        self.recorded.iter().any(|route| route.routing.destination == destination && route.took(event))
    }

    /// The position after which some destination takes every event whose topic and type satisfy `takes`, in all lanes and
    /// whatever its headers; `Seq(i64::MAX)` if there is no such destination.
    pub(super) fn routed_after(&self, takes: impl Fn(&Routing) -> bool) -> Seq {
        let mut by_destination: BTreeMap<&str, Seq> = BTreeMap::new();
        for route in self.open().chain(&self.assumed) {
            let certain = route.routing.headers.matches(None) && takes(&route.routing);
            let after = by_destination.entry(&route.routing.destination).or_default();
            *after = (*after).max(if certain { top(&route.before) } else { Seq(i64::MAX) });
        }
        by_destination.into_values().min().unwrap_or(Seq(i64::MAX))
    }
}
