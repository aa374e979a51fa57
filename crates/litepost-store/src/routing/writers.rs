//! Moves in which no ledger shows whether the two destinations share a database: to or from a SQL destination without a ledger,
//! such as a `writer_class`, between Redis destinations, and between sinks with the same receiver (`receivers.rs`) or under
//! `start = "continue"`.
//!
//! The new destination is never given an event that the old one has settled, nor a statement that precedes the old one's start.
//! A rewind asks for those.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, OperatorDecisions};
use litepost_core::{Event, Seq, SeqRanges, TopicFilter};

use super::group::{ChangingLane, members};
use super::lane::LaneView;
use super::ranges::top;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{BAD_SETTING, ConfiguredDestination, LanePosition, StoredState, detached_at, each_event, set, topics};
use crate::StoreError;
use crate::lanes::{DestinationFilter, HolderInfo, StartPosition, holder_is_gone};
use crate::lineage::state_name;
use crate::meta;
use crate::out_of_order::OutOfOrderRecord;

/// A route that takes tables which its destination is no longer given.
pub(super) struct FormerTableRoute<'a> {
    history: &'a RoutingHistory,
    route: &'a LaneRoute,
    /// The configured filter of its destination.
    kept: DestinationFilter,
    /// Its lane, if the route is open.
    lane: Option<LaneView<'a>>,
    /// Whether the heir has `start = "continue"`.
    is_continued: bool,
    /// Whether its stored receiver is the heir's, which `start = "continue"` only assumes.
    has_heirs_receiver: bool,
    /// The topics that another sink has taken over from it, and keeps. The heir is added beside that sink.
    taken_over: BTreeSet<String>,
}

/// Whether a sink with `route` counts as having the receiver of `heir`.
fn has_receiver_of(history: &RoutingHistory, route: &LaneRoute, heir: &ConfiguredDestination) -> bool {
    route.profile.has_receiver_of(&heir.profile) || (heir.continues && history.is_plain_sink(route))
}

/// Whether the heir of `former` passes over the event. Under `start = "continue"`, several sinks may each have had it, and it moves
/// if any of them has it pending. But once the heir's own receiver has settled it, only a sink with that receiver can hand it over.
pub(super) fn is_settled(former: &[FormerTableRoute<'_>], event: &Event) -> bool {
    let is_at_receiver = || former.iter().any(|old| old.has_heirs_receiver && old.has_settled(event));
    let hands_over = |old: &FormerTableRoute<'_>| {
        old.is_continued && old.hands_over(event) && (old.has_heirs_receiver || !is_at_receiver())
    };
    former.iter().any(|old| old.has_settled(event)) && !former.iter().any(hands_over)
}

/// Whether a table's move from `old` to the lane `at` follows these rules.
fn inherits((heir, at): (&ConfiguredDestination, &LanePosition), old: &LanePosition) -> bool {
    let is_mixed = at.has_ledger != old.has_ledger;
    heir.routing.statements_only && if is_mixed { !heir.is_table_file } else { !at.has_ledger }
}

/// Runs before a destination begins or ceases to keep a ledger. Fails if only that ledger shows what an interrupted relay has
/// applied. An interruption from before the ledger is recorded, so that the destination can return to its `writer_class`.
pub fn check_ledger_change(store: &dyn StoredState, destination: &str, has_ledger: bool) -> Result<(), StoreError> {
    let (history, newest) = (RoutingHistory::load(store)?, store.newest_position()?);
    if has_ledger && history.lanes_of(destination).any(|at| !at.has_ledger) {
        forget_earlier_ledger(store, destination)?;
    }
    let is_foreign = |holder: &str| HolderInfo::of(holder) != Some(HolderInfo::current());
    let interrupted_at = history.open().filter_map(|(at, route)| {
        let upto = if at.holder.as_deref().is_some_and(is_foreign) { newest } else { route.doubt_upto };
        let changes = at.destination == destination && at.has_ledger != has_ledger;
        (changes && route.routing.statements_only && at.acked < upto).then_some(at.acked)
    });
    let Some(cursor) = interrupted_at.max() else { return Ok(()) };
    let name = meta::interrupted_without_ledger(&state_name(store, destination)?);
    if has_ledger {
        let tx = store.begin_write("registering a destination")?;
        return set(store, &name, &cursor).and_then(|()| tx.commit());
    }
    if store.setting(&name)? == Some(cursor.to_string()) {
        return Ok(());
    }
    Err(StoreError::Refused {
        message: format!(
            "{destination} was interrupted, and only its ledger shows which pending statements are applied"
        ),
        way_out: "run `litepost run --until-idle` with its previous `type` and `dedupe`, then change them",
    })
}

/// A destination that keeps a ledger again is not expected to have its earlier one.
fn forget_earlier_ledger(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    if OutOfOrderRecord::read(store, destination)?.is_empty() {
        return Ok(());
    }
    let tx = store.begin_write("registering a destination")?;
    OutOfOrderRecord::read(store, destination)?.delete(store).and_then(|()| tx.commit())
}

/// The routes from which the lane `at` takes tables or topics over under these rules.
pub(super) fn former<'a>(
    store: &dyn StoredState,
    (history, wanted): (&'a RoutingHistory, &[ConfiguredDestination]),
    at: &LanePosition,
    gained: &[String],
) -> Result<Vec<FormerTableRoute<'a>>, StoreError> {
    let Some(own) = ConfiguredDestination::find(wanted, &at.destination) else { return Ok(Vec::new()) };
    // A new Redis destination receives every stored event.
    let is_redis =
        !own.routing.statements_only && at.has_ledger && history.route_of(at).is_some_and(|route| !route.is_new);
    former_where(store, (history, wanted), own, gained, |old| inherits((own, at), old) || (is_redis && old.has_ledger))
}

/// The routes that give up some of `gained`, and that have the receiver of `own` or a lane for which `inherits_from` holds.
pub(super) fn former_where<'a>(
    store: &dyn StoredState,
    (history, wanted): (&'a RoutingHistory, &[ConfiguredDestination]),
    own: &ConfiguredDestination,
    gained: &[String],
    inherits_from: impl Fn(&LanePosition) -> bool,
) -> Result<Vec<FormerTableRoute<'a>>, StoreError> {
    let mut found = Vec::new();
    for route in history.recorded().iter().filter(|route| route.routing.statements_only == own.routing.statements_only)
    {
        let (name, is_same) = (route.destination(), has_receiver_of(history, route, own));
        // The name of a forgotten sink may now belong to another one.
        let kept = ConfiguredDestination::find(wanted, name).filter(|_| !is_same || route.forgotten.is_none());
        let kept = kept.map_or_else(|| routes::nothing(name), |kept| kept.routing.clone());
        let inherits = is_same || history.lanes_of(name).any(&inherits_from);
        if name != own.routing.destination
            && inherits
            && topics::overlap(&topics::only_in(&route.routing, &kept), gained)
        {
            let open = history.lanes_of(name).find(|other| other.lane == route.lane && route.through.is_none());
            let has_heirs_receiver = route.profile.has_receiver_of(&own.profile);
            let is_assumed = is_same && !has_heirs_receiver && route.through.is_some();
            let keeps = |other: &&LaneRoute| {
                let next = ConfiguredDestination::find(wanted, other.destination());
                is_assumed
                    && other.destination() != own.routing.destination
                    && !other.routing.statements_only
                    && next.is_some_and(|next| {
                        next.start == StartPosition::Earliest
                            && !topics::overlap(&topics::only_in(&other.routing, &next.routing), gained)
                    })
            };
            let keepers: Vec<&LaneRoute> = history.open().map(|(_, other)| other).filter(keeps).collect();
            found.push(FormerTableRoute {
                is_continued: own.continues,
                has_heirs_receiver,
                taken_over: taken_over(store, history, &keepers)?,
                history,
                route,
                kept,
                lane: open.map(|other| LaneView::load(store, other)).transpose()?,
            });
        }
    }
    Ok(found)
}

/// The topics of which one of `keepers` has passed over a stored event, because an earlier sink had settled it.
fn taken_over(
    store: &dyn StoredState,
    history: &RoutingHistory,
    keepers: &[&LaneRoute],
) -> Result<BTreeSet<String>, StoreError> {
    let mut topics = BTreeSet::new();
    let Some(last) = keepers.iter().map(|keeper| top(&keeper.before)).max() else { return Ok(topics) };
    each_event(store, detached_at(store, &keepers[0].routing)?, last, |envelope| {
        let event = envelope.event();
        if keepers.iter().any(|keeper| keeper.accepts(&event) && !history.is_taken_by(keeper.destination(), &event)) {
            topics.insert(event.topic.to_string());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(topics)
}

/// The removed destinations that give tables up in such a move, with the filters that they keep. If one is configured again, the
/// tables move back, and it skips what its successor has settled.
pub(super) fn narrowed(
    history: &RoutingHistory,
    wanted: &[ConfiguredDestination],
) -> Result<Vec<ConfiguredDestination>, StoreError> {
    let mut found = Vec::new();
    for (at, route) in history.open().filter(|(at, _)| at.lane == 0) {
        let is_sql = route.routing.statements_only;
        let is_heir = |heir: &ChangingLane<'_>| {
            if is_sql { inherits((heir.next, heir.at), at) } else { has_receiver_of(history, route, heir.next) }
        };
        if ConfiguredDestination::find(wanted, &at.destination).is_none() && (is_sql || history.is_plain_sink(route)) {
            let moved: Vec<String> = members(history, wanted).filter(is_heir).flat_map(|heir| heir.gained()).collect();
            // One pattern cannot be subtracted from another, so it goes as a whole.
            let is_moved = |pattern: &String| topics::overlap(std::slice::from_ref(pattern), &moved);
            let kept = topics::patterns(&route.routing.topics).into_iter().filter(|pattern| !is_moved(pattern));
            let routing = DestinationFilter {
                topics: TopicFilter::parse(kept).map_err(|_| BAD_SETTING)?,
                ..route.routing.clone()
            };
            found.push(ConfiguredDestination {
                routing,
                start: StartPosition::Earliest,
                continues: false,
                is_table_file: false,
                profile: route.profile.clone(),
            });
        }
    }
    Ok(found)
}

impl FormerTableRoute<'_> {
    /// A statement from before the route counts if a still earlier one has settled it, whose destination may be forgotten. It also
    /// counts if no SQL destination takes it, because it must not follow the later ones. For a sink, the earlier one must have had
    /// the same receiver.
    fn has_settled(&self, event: &Event) -> bool {
        let takers = || self.history.takers(event).filter(|route| route.routing.statements_only);
        let is_past = || {
            if self.route.routing.statements_only {
                return takers().any(|route| route.through.is_some())
                    || (takers().next().is_none() && !self.route.is_new);
            }
            let is_same = |route: &LaneRoute| {
                route.profile.has_receiver_of(&self.route.profile)
                    || (self.is_continued && self.route.through.is_none() && self.history.is_plain_sink(route))
            };
            self.history.takers(event).any(|route| route.through.is_some() && is_same(route))
        };
        let is_earlier = self.route.before.contains(event.seq);
        (self.route.took(event) || (is_earlier && self.route.accepts(event) && is_past()))
            && !self.kept.takes(event)
            && !self.is_pending(event)
            && !self.taken_over.contains(&*event.topic)
    }

    fn is_pending(&self, event: &Event) -> bool {
        self.lane.as_ref().is_some_and(|lane| lane.is_pending(event))
    }

    fn hands_over(&self, event: &Event) -> bool {
        self.is_pending(event) && self.route.accepts(event) && !self.kept.takes(event)
    }

    /// Whether it has settled the event, or hands it over as part of its backlog.
    pub(super) fn accounts_for(&self, event: &Event) -> bool {
        self.has_settled(event) || self.hands_over(event)
    }

    /// Whether it has yet to give its topics up.
    pub(super) fn is_open(&self) -> bool {
        self.lane.is_some()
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
        let has_followers =
            |key: &BlockedGroup| key.waiting > 1 && key.error_code.as_deref() != Some(OperatorDecisions::PAUSED);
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

/// What a lane passes over, under its old `route`, so that it reads neither what `former` have settled, nor what the original of a
/// detached copy had: its ranges above the cursor afterwards, and the number of new positions. `None` if it has no such event ahead.
pub(super) fn pass_over(
    store: &dyn StoredState,
    former: &[FormerTableRoute<'_>],
    (lane, route): (&LaneView<'_>, &LaneRoute),
    next: &DestinationFilter,
) -> Result<Option<(SeqRanges, i64)>, StoreError> {
    let end = |old: &FormerTableRoute<'_>| {
        old.route.through.as_ref().map(top).or(old.lane.as_ref().map(LaneView::last_settled))
    };
    let (mut above, mut passed, mut is_needed) = (lane.state.acked_above.clone(), 0, false);
    let detached_at = detached_at(store, next)?;
    each_event(store, lane.state.acked, former.iter().filter_map(end).fold(detached_at, Seq::max), |envelope| {
        let event = envelope.event();
        let is_gained = lane.owns(&event) && next.takes(&event);
        let is_excluded = || event.seq <= detached_at || is_settled(former, &event);
        if !lane.has_passed(event.seq) && !route.accepts(&event) && (!is_gained || is_excluded()) {
            above.insert(event.seq);
            (passed, is_needed) = (passed + 1, is_needed || is_gained);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(is_needed.then_some((above, passed)))
}
