//! Moves of a table to or from a SQL destination without a ledger, such as a `writer_class`.
//!
//! No ledger shows whether the two share a database, so the new destination is never given a statement that the old one has
//! settled, or that precedes the old one's start. A rewind asks for those.

use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedLine, Decisions};
use litepost_core::{Event, Seq, SeqRanges, TopicFilter};

use super::group::{Member, members};
use super::lane::LaneView;
use super::ranges::top;
use super::routes::{self, History, Route};
use super::{BAD_SETTING, Configured, LanePosition, RouteState, each_event, topics};
use crate::StoreError;
use crate::lanes::{Routing, Start, holder_is_gone};

/// A route that takes tables which its destination is no longer given.
pub(super) struct Former<'a> {
    history: &'a History,
    route: &'a Route,
    /// The configured filter of its destination.
    kept: Routing,
    /// Its lane, if the route is open.
    lane: Option<LaneView<'a>>,
}

/// The routes from which the lane `at` takes tables over, where one of the two destinations has no ledger.
pub(super) fn former<'a>(
    store: &dyn RouteState,
    (history, wanted): (&'a History, &[Configured]),
    at: &LanePosition,
    gained: &[String],
) -> Result<Vec<Former<'a>>, StoreError> {
    let mut found = Vec::new();
    if !Configured::find(wanted, &at.destination).is_some_and(|own| own.routing.statements_only && own.skips_moved) {
        return Ok(found);
    }
    for route in history.recorded().iter().filter(|route| route.routing.statements_only) {
        let name = route.destination();
        let kept = Configured::find(wanted, name).map_or_else(|| routes::nothing(name), |kept| kept.routing.clone());
        let lacks_ledger = history.lanes_of(name).any(|other| !(other.has_ledger && at.has_ledger));
        if name != at.destination && lacks_ledger && topics::overlap(&topics::only_in(&route.routing, &kept), gained) {
            let open = history.lanes_of(name).find(|other| other.lane == route.lane && route.through.is_none());
            found.push(Former {
                history,
                route,
                kept,
                lane: open.map(|other| LaneView::load(store, other)).transpose()?,
            });
        }
    }
    Ok(found)
}

/// The removed destinations that give tables up in such a move, with the filters that they keep. If one is configured again, the
/// tables move back, and it skips what its successor has settled.
pub(super) fn narrowed(history: &History, wanted: &[Configured]) -> Result<Vec<Configured>, StoreError> {
    let mut found = Vec::new();
    for (at, route) in history.open().filter(|(at, route)| at.lane == 0 && route.routing.statements_only) {
        let is_heir = |heir: &Member<'_>| {
            heir.next.routing.statements_only && heir.next.skips_moved && !(heir.at.has_ledger && at.has_ledger)
        };
        if Configured::find(wanted, &at.destination).is_none() {
            let moved: Vec<String> = members(history, wanted).filter(is_heir).flat_map(|heir| heir.gained()).collect();
            let kept = topics::patterns(&route.routing.topics).into_iter().filter(|table| !moved.contains(table));
            let routing =
                Routing { topics: TopicFilter::parse(kept).map_err(|_| BAD_SETTING)?, ..route.routing.clone() };
            found.push(Configured { routing, start: Start::Earliest, skips_moved: false });
        }
    }
    Ok(found)
}

impl Former<'_> {
    /// A statement from before the route counts if a still earlier one has settled it, whose destination may be forgotten. It also
    /// counts if no SQL destination was ever owed it, because it must not follow the later ones.
    pub(super) fn has_settled(&self, event: &Event) -> bool {
        let takers = || self.history.takers(event).filter(|route| route.routing.statements_only);
        let was_never_owed = || takers().next().is_none() && !self.route.is_new && !self.history.is_abandoned(event);
        let is_past = || takers().any(|route| route.through.is_some()) || was_never_owed();
        (self.route.took(event) || (self.route.accepts(event) && self.route.before.contains(event.seq) && is_past()))
            && !self.kept.takes(event)
            && !self.lane.as_ref().is_some_and(|lane| lane.is_pending(event))
    }

    /// Fails if statements may be both applied and pending, and only the old destination can tell which.
    pub(super) fn require_exact(
        &self,
        successor: &LanePosition,
        is_configured: bool,
        newest: Seq,
    ) -> Result<(), StoreError> {
        let Some(LaneView { at, state }) = &self.lane else { return Ok(()) };
        // One writer reads the journal of another, and a configured ledger has been read.
        if at.has_ledger == successor.has_ledger || (at.has_ledger && is_configured) {
            return Ok(());
        }
        let is_abandoned = at.holder.as_deref().is_some_and(holder_is_gone);
        // A writer may have confirmed the INSERTs behind a failing one.
        let has_followers = |key: &BlockedLine| key.waiting > 1 && key.error_code.as_deref() != Some(Decisions::PAUSED);
        let (what, way_out) = if at.acked < if is_abandoned { newest } else { self.route.doubt_upto } {
            ("was interrupted", "run `litepost run --until-idle` with the previous configuration, then move the table")
        } else if !at.has_ledger && state.blocked.values().any(has_followers) {
            ("has a failing statement", "repair or skip it under the previous configuration, then move the table")
        } else {
            return Ok(());
        };
        let (old, new) = (&at.destination, &successor.destination);
        let message = format!("{old} {what} and may have applied pending statements, which {new} would repeat");
        Err(StoreError::Refused { message, way_out })
    }

    pub(super) fn destination(&self) -> &str {
        self.route.destination()
    }
}

/// What a lane passes over, under its old `route`, so that it does not read the statements that `former` have settled: its
/// ranges above the cursor afterwards, and the number of new positions. `None` if it has no such statement ahead.
pub(super) fn pass_over(
    store: &dyn RouteState,
    former: &[Former<'_>],
    (lane, route): (&LaneView<'_>, &Route),
    next: &Routing,
) -> Result<Option<(SeqRanges, i64)>, StoreError> {
    let end = |old: &Former<'_>| old.route.through.as_ref().map(top).or(old.lane.as_ref().map(LaneView::top));
    let (mut above, mut passed, mut is_needed) = (lane.state.acked_above.clone(), 0, false);
    each_event(store, lane.state.acked, former.iter().filter_map(end).max().unwrap_or_default(), |envelope| {
        let event = envelope.event();
        let is_gained = lane.owns(&event) && next.takes(&event);
        let is_settled = || former.iter().any(|old| old.has_settled(&event));
        if !lane.has_passed(event.seq) && !route.accepts(&event) && (!is_gained || is_settled()) {
            above.insert(event.seq);
            (passed, is_needed) = (passed + 1, is_needed || is_gained);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(is_needed.then_some((above, passed)))
}
