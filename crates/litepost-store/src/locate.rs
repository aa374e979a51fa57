//! Finds an event by its id or position and reports its state at each destination, for `litepost where`.

mod find;

use litepost_core::{Event, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq};
use serde::Serialize;

use crate::dead::DeadSummary;
use crate::lanes::DestinationFilter;
use crate::routing::undelivered::{self, UndeliveredReason};
use crate::routing::{FilterChange, has_taken};
use crate::snapshot::event_from;
use crate::{Snapshot, StoreError};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{DeliveryState as State, EventStatus as Life, LookupMethod as Found, StatusAtDestination as Fate};

/// How the event was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LookupMethod {
    /// By the time in its id.
    ByTime,
    /// By scanning the log.
    ByScan,
    /// Only among the dead letters; the event was pruned from the log.
    AmongDead,
    /// Not found, and its id is older than the log. If it was ever here, it was settled and pruned.
    PrunedOrNever,
    /// Not found.
    Nowhere,
}

/// An event and its state at each destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventStatus {
    /// Its id.
    pub id: String,
    /// How it was found.
    pub found: LookupMethod,
    /// The number of rows read to find it.
    pub rows_read: i64,
    /// Its position.
    pub seq: Option<Seq>,
    /// Its topic.
    pub topic: Option<String>,
    /// Its key.
    pub key: Option<String>,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// When it was written, milliseconds since the Unix epoch.
    pub created_at: Option<Millis>,
    /// Its state at each destination.
    pub destinations: Vec<StatusAtDestination>,
}

/// The state of an event at one destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StatusAtDestination {
    /// The destination.
    pub destination: String,
    /// The state.
    #[serde(flatten)]
    pub state: DeliveryState,
}

/// The delivery state of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeliveryState {
    /// The destination does not take it.
    NotForIt,
    /// The destination started after it (`start`).
    BeforeStart,
    /// The cursor has not reached it.
    Pending {
        /// Positions between the cursor and the event.
        before_it: i64,
        /// Why the destination is not delivering, if it is not.
        error: Option<String>,
    },
    /// Its key or topic is blocked.
    Blocked {
        /// The key, topic or event that is blocked.
        line: String,
        /// `backoff`, `releasing`, `scheduled`, `held`.
        why: String,
        /// The event that is tried first.
        first: Seq,
        /// Failed attempts of that event.
        attempts: u32,
        /// The destination's message.
        error: Option<String>,
        /// When that event is tried next, in milliseconds since the Unix epoch.
        next_attempt: Millis,
    },
    /// The destination confirmed it. Unless `routed` is true, it may also have been for another destination.
    Delivered {
        /// Whether it is certain that the event was for this destination.
        routed: bool,
        /// The receipt that covers its position.
        receipt: Option<Receipt>,
    },
    /// It is a dead letter.
    Dead {
        /// The dead letter's id.
        dead_id: i64,
        /// Why, see [`litepost_core::DeadReason`].
        reason: String,
        /// Failed attempts.
        attempts: i64,
        /// The destination's message.
        error: Option<String>,
        /// When it was dead-lettered, in milliseconds since the Unix epoch.
        dead_at: Millis,
        /// When it was replayed, if it was.
        replayed_at: Option<Millis>,
        /// The position of the replay.
        replayed_as: Option<Seq>,
        /// The state of the replay.
        replay: Option<Box<DeliveryState>>,
        /// When an operator discarded it.
        discarded_at: Option<Millis>,
    },
    /// It was cancelled before it was due.
    Cancelled {
        /// When, in milliseconds since the Unix epoch.
        cancelled_at: Millis,
    },
    /// It became a dead letter, which was purged.
    Purged,
    /// A fast-forward passed it, so it may not have been sent.
    FastForwarded,
    /// The destination confirmed it, and has lost data since.
    PossiblyLost,
    /// The destination's `where` left it out.
    LeftOut,
    /// It was delivered or left out. The record of which was pruned with the log.
    Settled,
}

/// When the range that holds the event was delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Receipt {
    /// The range's first position.
    pub first: Seq,
    /// The range's last position.
    pub last: Seq,
    /// When the first of the range was recorded, in milliseconds since the Unix epoch.
    pub from: Millis,
    /// When the last of the range was recorded.
    pub to: Millis,
}

/// Finds the event `id`. During a scan, `progress` receives the number of rows read and their total.
pub fn locate(
    snapshot: &dyn Snapshot,
    id: &str,
    routing: &[DestinationFilter],
    mut progress: impl FnMut(i64, i64),
) -> Result<EventStatus, StoreError> {
    let (seq, found, rows_read) = find::find(snapshot, id, &mut progress)?;
    let seq = seq.map(|seq| find::after_rescheduling(snapshot, id, seq)).transpose()?;
    if let Some(seq) = seq {
        let life = locate_at(snapshot, seq, routing)?.ok_or(StoreError::EventMissing { seq })?;
        return Ok(EventStatus { found, rows_read, ..life });
    }
    if let Some(dead_id) = snapshot.newest_dead_of(id)?
        && let Some(life) = among_dead(snapshot, dead_id, routing)?
    {
        return Ok(EventStatus { rows_read, ..life });
    }
    let (id, destinations) = (id.to_owned(), Vec::new());
    Ok(EventStatus {
        id,
        found,
        rows_read,
        seq: None,
        topic: None,
        key: None,
        kind: None,
        created_at: None,
        destinations,
    })
}

/// The event at `seq`, if it is stored or a dead letter. `rows_read` is 0.
pub fn locate_at(
    snapshot: &dyn Snapshot,
    seq: Seq,
    routing: &[DestinationFilter],
) -> Result<Option<EventStatus>, StoreError> {
    if let Some(event) = event_from(snapshot, seq)?.filter(|event| event.seq == seq) {
        return Ok(Some(EventStatus {
            destinations: fates(snapshot, &event.id, seq, true, routing)?,
            id: event.id,
            found: LookupMethod::ByScan,
            rows_read: 0,
            seq: Some(seq),
            topic: Some(event.topic),
            key: event.key,
            kind: Some(event.kind),
            created_at: Some(event.created_at),
        }));
    }
    for destination in crate::operations::destinations(snapshot)? {
        if let Some(letter) = snapshot.dead_letters_at(&destination, seq)?.pop() {
            return among_dead(snapshot, letter.dead_id, routing);
        }
    }
    Ok(None)
}

/// Whether the stored event at `seq` is pending or blocked at a registered destination.
pub fn is_pending(snapshot: &dyn Snapshot, destination: &str, id: &str, seq: Seq) -> Result<bool, StoreError> {
    Ok(snapshot.cursors()?.iter().any(|lane| lane.destination == destination)
        && matches!(
            state_at(snapshot, destination, id, seq, true, None)?,
            DeliveryState::Pending { .. } | DeliveryState::Blocked { .. }
        ))
}

/// A pruned event that is kept as this dead letter.
fn among_dead(
    snapshot: &dyn Snapshot,
    dead_id: i64,
    routing: &[DestinationFilter],
) -> Result<Option<EventStatus>, StoreError> {
    let Some((letter, _)) = snapshot.dead_letter(dead_id, 0)? else { return Ok(None) };
    let DeadSummary { id, seq, topic, key, kind, .. } = letter.summary;
    Ok(Some(EventStatus {
        destinations: fates(snapshot, &id, seq, false, routing)?,
        id,
        found: LookupMethod::AmongDead,
        rows_read: 0,
        seq: Some(seq),
        topic: Some(topic),
        key,
        kind: Some(kind),
        created_at: Some(letter.created_at),
    }))
}

/// The event's state at every destination that is registered or configured.
fn fates(
    snapshot: &dyn Snapshot,
    id: &str,
    seq: Seq,
    stored: bool,
    routing: &[DestinationFilter],
) -> Result<Vec<StatusAtDestination>, StoreError> {
    let mut registered: Vec<String> = snapshot.cursors()?.into_iter().map(|cursor| cursor.destination).collect();
    registered.dedup();
    let mut fates = Vec::new();
    for destination in registered {
        let rules = routing.iter().find(|rules| rules.destination == destination);
        let state = state_at(snapshot, &destination, id, seq, stored, rules)?;
        fates.push(StatusAtDestination { destination, state });
    }
    for rules in routing {
        if fates.iter().all(|fate| fate.destination != rules.destination) {
            let state = if stored && snapshot.envelope(seq)?.is_some_and(|event| !rules.takes(&event)) {
                DeliveryState::NotForIt
            } else {
                DeliveryState::Pending { before_it: seq.0 - 1, error: Some("no relay has served it yet".into()) }
            };
            fates.push(StatusAtDestination { destination: rules.destination.clone(), state });
        }
    }
    if let Some(cancelled_at) = snapshot.cancelled_at(seq)? {
        for fate in fates.iter_mut().filter(|fate| !matches!(fate.state, DeliveryState::Dead { .. })) {
            fate.state = DeliveryState::Cancelled { cancelled_at };
        }
    }
    Ok(fates)
}

/// The state at one destination, including that of a replay.
fn state_at(
    snapshot: &dyn Snapshot,
    destination: &str,
    id: &str,
    seq: Seq,
    stored: bool,
    rules: Option<&DestinationFilter>,
) -> Result<DeliveryState, StoreError> {
    let newest = snapshot.dead_letters_at(destination, seq)?.into_iter().rfind(|letter| letter.id == id);
    // After a replay in order, it is an ordinary event again.
    let Some(letter) = newest.filter(|letter| letter.replayed_as != Some(seq)) else {
        return match replacement(snapshot, destination, id, seq)? {
            Some(copy) => state_at(snapshot, destination, id, copy, true, rules),
            None => lane_state(snapshot, destination, seq, stored, rules),
        };
    };
    let DeadSummary { dead_id, reason, attempts, error, dead_at, replayed_at, replayed_as, discarded_at, .. } = letter;
    // Any other replay is a later event with the same id, and may be pruned.
    let replay = match replayed_as.filter(|&replay| replay > seq) {
        Some(replay) => Some(Box::new(state_at(snapshot, destination, id, replay, true, rules)?)),
        None => None,
    };
    Ok(DeliveryState::Dead {
        dead_id,
        reason,
        attempts,
        error,
        dead_at,
        replayed_at,
        replayed_as,
        replay,
        discarded_at,
    })
}

/// The position of the event that the destination gets instead of the one at `seq`, if it is stored or a dead letter.
fn replacement(snapshot: &dyn Snapshot, destination: &str, id: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
    if !snapshot.decisions(destination)?.replayed.contains(&seq) {
        return Ok(None);
    }
    let mut after = seq;
    while let Some(next) = snapshot.position_of(id, after.next()..=Seq(i64::MAX))? {
        if snapshot.envelope(next)?.is_some_and(|event| event.only_for.as_deref() == Some(destination)) {
            return Ok(Some(next));
        }
        after = next;
    }
    let letter = snapshot.newest_dead_of(id)?.map(|dead_id| snapshot.dead_summary(dead_id)).transpose()?.flatten();
    Ok(letter.filter(|(letter, _)| letter.destination == destination && letter.seq > seq).map(|(letter, _)| letter.seq))
}

/// The state of an event that is not a dead letter.
fn lane_state(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    stored: bool,
    rules: Option<&DestinationFilter>,
) -> Result<DeliveryState, StoreError> {
    let event = if stored { snapshot.event(seq)? } else { None };
    let event = event.as_deref();
    let split = snapshot.split(destination)?;
    let is_wanted = rules.zip(event).map(|(rules, event)| rules.takes(event));
    let if_wanted = |state| Ok(if is_wanted == Some(false) { DeliveryState::NotForIt } else { state });
    // A pruned event may have been in any lane.
    for lane in (0..split.lanes).filter(|lane| event.is_none_or(|event| split.lane_of(event) == *lane)) {
        let (state, row) = snapshot.load(destination, lane)?;
        if seq > state.acked && !state.acked_above.contains(seq) {
            let error = crate::breaker::message(row.state_error.as_deref());
            return if_wanted(DeliveryState::Pending { before_it: seq.0 - state.acked.0 - 1, error });
        }
        // From the back, because an event's own row takes precedence.
        let blocked = state
            .blocked
            .iter()
            .rfind(|(line, waits)| waits.first <= seq && contains(line, seq, event, split.ordering));
        let is_settled = state.decisions.buried.contains(&seq) || state.decisions.replayed.contains(&seq);
        if let Some((line, waits)) = blocked.filter(|_| !is_settled) {
            return if_wanted(DeliveryState::Blocked {
                line: line.to_string(),
                why: waits.state.as_str().into(),
                first: waits.first,
                attempts: waits.attempts,
                error: crate::dead::without_traceback(waits.error.clone()),
                next_attempt: waits.next_attempt,
            });
        }
    }
    passed_state(snapshot, destination, seq, event, rules)
}

/// The state of an event that the cursor has passed, and that is neither blocked nor a dead letter. `event` is `None` if it is pruned.
pub(crate) fn passed_state(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    event: Option<&Event>,
    rules: Option<&DestinationFilter>,
) -> Result<DeliveryState, StoreError> {
    let has_lost = snapshot.has_lost_data(destination)?.then_some(UndeliveredReason::PossiblyLost);
    let undelivered = undelivered::find(snapshot.stored(), &snapshot.state_name(destination)?, seq)?.or(has_lost);
    if undelivered == Some(UndeliveredReason::Purged) {
        return Ok(DeliveryState::Purged);
    }
    let is_left_out = crate::left_out::contains(snapshot.stored(), &snapshot.state_name(destination)?, seq)?;
    if is_left_out == Some(true) {
        return Ok(DeliveryState::LeftOut);
    }
    // The configuration decides about a pending event, and the filter of that time about a settled one.
    let is_wanted = rules.zip(event).map(|(rules, event)| rules.takes(event));
    let is_taken = event.map_or(Ok(None), |event| has_taken(snapshot.stored(), destination, event))?;
    let (split, mut receipt, mut before_start) = (snapshot.split(destination)?, None, false);
    for lane in snapshot.cursors()?.into_iter().filter(|lane| lane.destination == destination) {
        if event.is_none_or(|event| split.lane_of(event) == lane.lane) {
            receipt = receipt.or(snapshot.receipt(destination, lane.lane, seq)?);
            before_start |= seq <= lane.start_after;
        }
    }
    before_start &= receipt.is_none() && is_taken != Some(true);
    // A new or changed lane queues the older events that it gains, although they are before its cursor.
    if (before_start || is_taken == Some(false))
        && event.is_some()
        && is_wanted != Some(false)
        && snapshot.filter_change(destination, rules)? == Some(FilterChange::MayGain)
    {
        let error = Some("a relay has yet to apply the destination's filter, and may then queue this event".into());
        return Ok(DeliveryState::Pending { before_it: 0, error });
    }
    Ok(match is_taken.or(is_wanted) {
        _ if before_start && is_wanted != Some(false) => DeliveryState::BeforeStart,
        Some(false) => DeliveryState::NotForIt,
        _ if undelivered == Some(UndeliveredReason::PossiblyLost) => DeliveryState::PossiblyLost,
        _ if undelivered.is_some() => DeliveryState::FastForwarded,
        _ if is_left_out.is_none() => DeliveryState::Settled,
        known => DeliveryState::Delivered { routed: known.is_some(), receipt },
    })
}

/// Whether the event at `seq` belongs to an ordering group.
fn contains(line: &OrderingGroup, seq: Seq, event: Option<&Event>, ordering: Ordering) -> bool {
    let name = &*line.name;
    match (line.kind, event.filter(|event| event.deliver_after.is_none())) {
        (OrderingGroupKind::Event, _) => name == seq.0.to_string(),
        (OrderingGroupKind::Key, Some(event)) => event.key.as_deref() == Some(name),
        (OrderingGroupKind::Topic, Some(event)) => {
            *event.topic == *name && (ordering == Ordering::Strict || event.key.is_none())
        }
        (_, None) => false,
    }
}
