//! Finds an event by its id or position and reports its state at each destination, for `litepost where`.

mod find;

use litepost_core::{Event, HintScope, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq};
use serde::Serialize;

use crate::admin::KeyFilter;
use crate::dead::DeadSummary;
use crate::jobs::{self, JobStatus};
use crate::lanes::DestinationFilter;
use crate::routing::undelivered::{self, UndeliveredReason};
use crate::routing::{FilterChange, has_taken};
use crate::snapshot::first_event_at_or_after;
use crate::{LaneError, Snapshot, StoreError};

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
    /// Its status, if it is a tracked job. That outlasts the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobStatus>,
}

impl EventStatus {
    /// Whether the outbox has the event, its dead letter or its job's status.
    #[must_use]
    pub fn is_found(&self) -> bool {
        self.seq.is_some() || self.job.is_some()
    }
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

/// Finds the event `id`, and its state at each destination. During a scan, `report_progress` receives the number of
/// rows read and their total.
pub fn locate(
    snapshot: &dyn Snapshot,
    id: &str,
    filters: &[DestinationFilter],
    scope: &HintScope,
    mut report_progress: impl FnMut(i64, i64),
) -> Result<EventStatus, StoreError> {
    let (seq, lookup_method, rows_read) = find::find_position(snapshot, id, &mut report_progress)?;
    if let Some(seq) = seq {
        let seq = find::follow_rescheduling(snapshot, id, seq)?;
        let status = locate_at(snapshot, seq, filters, scope)?.ok_or(StoreError::EventMissing { seq })?;
        return Ok(EventStatus { found: lookup_method, rows_read, ..status });
    }

    // A pruned event may survive as a dead letter.
    if let Some(dead_id) = snapshot.newest_dead_of(id)?
        && let Some(status) = status_from_dead_letter(snapshot, dead_id, filters, scope)?
    {
        return Ok(EventStatus { rows_read, ..status });
    }

    Ok(EventStatus {
        id: id.to_owned(),
        found: lookup_method,
        rows_read,
        seq: None,
        topic: None,
        key: None,
        kind: None,
        created_at: None,
        destinations: Vec::new(),
        job: jobs::status(snapshot.stored(), id, crate::clock::wall())?,
    })
}

/// The status of the event at `seq`, if it is stored or a dead letter. No search is needed, so a stored event is
/// reported as found by a scan of 0 rows.
pub fn locate_at(
    snapshot: &dyn Snapshot,
    seq: Seq,
    filters: &[DestinationFilter],
    scope: &HintScope,
) -> Result<Option<EventStatus>, StoreError> {
    if let Some(event) = first_event_at_or_after(snapshot, seq)?.filter(|event| event.seq == seq) {
        let may_be_stored = true;
        return Ok(Some(EventStatus {
            destinations: destination_statuses(snapshot, &event.id, seq, may_be_stored, filters, scope)?,
            job: jobs::status(snapshot.stored(), &event.id, crate::clock::wall())?,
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
            return status_from_dead_letter(snapshot, letter.dead_id, filters, scope);
        }
    }
    Ok(None)
}

/// Whether the stored event at `seq` is pending or blocked at a registered destination.
pub fn is_pending(snapshot: &dyn Snapshot, destination: &str, id: &str, seq: Seq) -> Result<bool, StoreError> {
    let is_registered = snapshot.cursors()?.iter().any(|cursor| cursor.destination == destination);
    if !is_registered {
        return Ok(false);
    }

    let may_be_stored = true;
    let filter = None;
    let state = delivery_state(snapshot, destination, id, seq, may_be_stored, filter, &HintScope::default())?;
    Ok(matches!(state, DeliveryState::Pending { .. } | DeliveryState::Blocked { .. }))
}

/// The status of a pruned event that is kept as this dead letter.
fn status_from_dead_letter(
    snapshot: &dyn Snapshot,
    dead_id: i64,
    filters: &[DestinationFilter],
    scope: &HintScope,
) -> Result<Option<EventStatus>, StoreError> {
    let max_payload_bytes = 0;
    let Some((letter, _)) = snapshot.dead_letter(dead_id, max_payload_bytes)? else { return Ok(None) };
    let DeadSummary { id, seq, topic, key, kind, .. } = letter.summary;

    let may_be_stored = false;
    Ok(Some(EventStatus {
        destinations: destination_statuses(snapshot, &id, seq, may_be_stored, filters, scope)?,
        job: jobs::status(snapshot.stored(), &id, crate::clock::wall())?,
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

/// The event's state at every destination that is registered, or configured in `filters`. `may_be_stored` is false if
/// the event is known to be pruned.
fn destination_statuses(
    snapshot: &dyn Snapshot,
    id: &str,
    seq: Seq,
    may_be_stored: bool,
    filters: &[DestinationFilter],
    scope: &HintScope,
) -> Result<Vec<StatusAtDestination>, StoreError> {
    let mut registered_destinations: Vec<String> =
        snapshot.cursors()?.into_iter().map(|cursor| cursor.destination).collect();
    registered_destinations.dedup();

    let mut statuses = Vec::new();
    for destination in registered_destinations {
        let filter = filters.iter().find(|filter| filter.destination == destination);
        let state = delivery_state(snapshot, &destination, id, seq, may_be_stored, filter, scope)?;
        statuses.push(StatusAtDestination { destination, state });
    }

    for filter in filters {
        let is_unregistered = statuses.iter().all(|status| status.destination != filter.destination);
        if is_unregistered {
            let is_filtered_out = may_be_stored && snapshot.envelope(seq)?.is_some_and(|event| !filter.takes(&event));
            let state = if is_filtered_out {
                DeliveryState::NotForIt
            } else {
                DeliveryState::Pending { before_it: seq.0 - 1, error: Some("no relay has served it yet".into()) }
            };
            statuses.push(StatusAtDestination { destination: filter.destination.clone(), state });
        }
    }

    if let Some(cancelled_at) = snapshot.cancelled_at(seq)? {
        for status in statuses.iter_mut().filter(|status| !matches!(status.state, DeliveryState::Dead { .. })) {
            status.state = DeliveryState::Cancelled { cancelled_at };
        }
    }
    Ok(statuses)
}

/// The event's state at one destination, including that of its replay. `may_be_stored` is false if the event is known
/// to be pruned.
fn delivery_state(
    snapshot: &dyn Snapshot,
    destination: &str,
    id: &str,
    seq: Seq,
    may_be_stored: bool,
    filter: Option<&DestinationFilter>,
    scope: &HintScope,
) -> Result<DeliveryState, StoreError> {
    let read_state_of_copy = |copy_seq| {
        let copy_may_be_stored = true;
        delivery_state(snapshot, destination, id, copy_seq, copy_may_be_stored, filter, scope)
    };

    let newest_letter = snapshot.dead_letters_at(destination, seq)?.into_iter().rfind(|letter| letter.id == id);
    // A dead letter that was replayed in order, at its own position, is an ordinary event again.
    let Some(letter) = newest_letter.filter(|letter| letter.replayed_as != Some(seq)) else {
        return match find_replacement(snapshot, destination, id, seq)? {
            Some(copy_seq) => read_state_of_copy(copy_seq),
            None => state_in_lane(snapshot, destination, seq, may_be_stored, filter, scope),
        };
    };

    let DeadSummary { dead_id, reason, attempts, error, dead_at, replayed_at, replayed_as, discarded_at, .. } = letter;
    // Any other replay is a later event with the same id, and may be pruned.
    let replay = match replayed_as.filter(|&replay_seq| replay_seq > seq) {
        Some(replay_seq) => Some(Box::new(read_state_of_copy(replay_seq)?)),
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
fn find_replacement(snapshot: &dyn Snapshot, destination: &str, id: &str, seq: Seq) -> Result<Option<Seq>, StoreError> {
    let is_replaced = snapshot.decisions(destination)?.replayed.contains(&seq);
    if !is_replaced {
        return Ok(None);
    }

    // The replacement is a later event that has the same id and is addressed only to this destination.
    let mut last_checked_seq = seq;
    while let Some(candidate_seq) = snapshot.position_of(id, last_checked_seq.next()..=Seq(i64::MAX))? {
        if snapshot.envelope(candidate_seq)?.is_some_and(|event| event.only_for.as_deref() == Some(destination)) {
            return Ok(Some(candidate_seq));
        }
        last_checked_seq = candidate_seq;
    }

    // A pruned replacement may survive as a dead letter.
    let Some(dead_id) = snapshot.newest_dead_of(id)? else { return Ok(None) };
    let Some((letter, _size)) = snapshot.dead_summary(dead_id)? else { return Ok(None) };
    let is_replacement = letter.destination == destination && letter.seq > seq;
    Ok(is_replacement.then_some(letter.seq))
}

/// The state of an event that is not a dead letter, according to its lane's cursor and blocked groups.
fn state_in_lane(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    may_be_stored: bool,
    filter: Option<&DestinationFilter>,
    scope: &HintScope,
) -> Result<DeliveryState, StoreError> {
    let event = if may_be_stored { snapshot.event(seq)? } else { None };
    let event = event.as_deref();
    let assignment = snapshot.split(destination)?;
    let is_filtered_out = filter.zip(event).is_some_and(|(filter, event)| !filter.takes(event));
    let apply_filter = |state| if is_filtered_out { DeliveryState::NotForIt } else { state };

    // A pruned event may have been in any lane.
    let possible_lanes =
        (0..assignment.lanes).filter(|lane| event.is_none_or(|event| assignment.lane_of(event) == *lane));
    for lane in possible_lanes {
        let (mut lane_state, cursor_row) = snapshot.load_unscheduled(destination, lane)?;
        // The lane has passed every position up to its cursor (`acked`), and some later ones (`acked_above`).
        let is_pending = seq > lane_state.acked && !lane_state.acked_above.contains(seq);
        if is_pending {
            let error = cursor_row.state_error.as_deref().map(|error| LaneError::decode(error).render(scope));
            let earlier_positions = seq.0 - lane_state.acked.0 - 1;
            return Ok(apply_filter(DeliveryState::Pending { before_it: earlier_positions, error }));
        }

        let own_group = OrderingGroup::event(seq);
        let own_row =
            snapshot.keys(&KeyFilter::of(destination).in_lane(lane).in_line(&own_group), /* limit */ 1)?;
        lane_state.blocked.extend(own_row.into_iter().map(|group| (group.line, group.row)));

        // Search from the back, because an event's own row takes precedence over that of its key or topic.
        let blocking_group = lane_state
            .blocked
            .iter()
            .rfind(|(group, row)| row.first <= seq && group_contains(group, seq, event, assignment.ordering));
        // `buried` and `replayed` list settled events, such as dead letters, that must not rejoin a blocked group.
        let is_settled = lane_state.decisions.buried.contains(&seq) || lane_state.decisions.replayed.contains(&seq);
        if !is_settled && let Some((group, row)) = blocking_group {
            return Ok(apply_filter(DeliveryState::Blocked {
                line: group.to_string(),
                why: row.state.as_str().into(),
                first: row.first,
                attempts: row.attempts,
                error: row.error.as_ref().map(|error| error.message.clone()),
                next_attempt: row.next_attempt,
            }));
        }
    }

    state_of_passed_event(snapshot, destination, seq, event, filter)
}

/// The state of an event that the cursor has passed, and that is neither blocked nor a dead letter. `event` is `None`
/// if it is pruned.
pub(crate) fn state_of_passed_event(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    event: Option<&Event>,
    configured_filter: Option<&DestinationFilter>,
) -> Result<DeliveryState, StoreError> {
    let possible_loss = snapshot.has_lost_data(destination)?.then_some(UndeliveredReason::PossiblyLost);
    // A destination's records are stored under its state name, which survives a rename.
    let recorded_reason = undelivered::find(snapshot.stored(), &snapshot.state_name(destination)?, seq)?;
    let undelivered_reason = recorded_reason.or(possible_loss);
    if undelivered_reason == Some(UndeliveredReason::Purged) {
        return Ok(DeliveryState::Purged);
    }

    // `None` if the record of the events that `where` left out is pruned past this one.
    let is_left_out = crate::left_out::contains(snapshot.stored(), &snapshot.state_name(destination)?, seq)?;
    if is_left_out == Some(true) {
        return Ok(DeliveryState::LeftOut);
    }

    // The configured filter decides about a pending event, and the filter recorded at the time about a settled one.
    // Each result is `None` if the event or that filter is unknown.
    let matches_configured_filter = configured_filter.zip(event).map(|(filter, event)| filter.takes(event));
    let matches_recorded_filter = event.map_or(Ok(None), |event| has_taken(snapshot.stored(), destination, event))?;

    let assignment = snapshot.split(destination)?;
    let mut receipt = None;
    let mut is_before_start = false;
    for cursor in snapshot.cursors()?.into_iter().filter(|cursor| cursor.destination == destination) {
        let may_be_in_lane = event.is_none_or(|event| assignment.lane_of(event) == cursor.lane);
        if may_be_in_lane {
            receipt = receipt.or(snapshot.receipt(destination, cursor.lane, seq)?);
            is_before_start |= seq <= cursor.start_after;
        }
    }
    // A receipt or a matching recorded filter shows that a lane has covered the event nevertheless.
    is_before_start &= receipt.is_none() && matches_recorded_filter != Some(true);

    // A new or changed lane queues the older events that it gains, although they are before its cursor.
    let was_passed_over = is_before_start || matches_recorded_filter == Some(false);
    let may_match_now = matches_configured_filter != Some(false);
    let may_be_queued_later = was_passed_over
        && event.is_some()
        && may_match_now
        && snapshot.filter_change(destination, configured_filter)? == Some(FilterChange::MayGain);
    if may_be_queued_later {
        let error = Some("a relay has yet to apply the destination's filter, and may then queue this event".into());
        return Ok(DeliveryState::Pending { before_it: 0, error });
    }

    let is_for_destination = matches_recorded_filter.or(matches_configured_filter);
    Ok(match is_for_destination {
        _ if is_before_start && may_match_now => DeliveryState::BeforeStart,
        Some(false) => DeliveryState::NotForIt,
        _ if undelivered_reason == Some(UndeliveredReason::PossiblyLost) => DeliveryState::PossiblyLost,
        _ if undelivered_reason.is_some() => DeliveryState::FastForwarded,
        // It is no longer known whether the event was delivered or left out.
        _ if is_left_out.is_none() => DeliveryState::Settled,
        _ => DeliveryState::Delivered { routed: is_for_destination.is_some(), receipt },
    })
}

/// Whether the event at `seq` belongs to an ordering group. A scheduled event, or a pruned one (`event` is `None`),
/// matches only the single-event group that is named after its position.
fn group_contains(group: &OrderingGroup, seq: Seq, event: Option<&Event>, ordering: Ordering) -> bool {
    let name = &*group.name;
    let unscheduled_event = event.filter(|event| event.deliver_after.is_none());

    match (group.kind, unscheduled_event) {
        (OrderingGroupKind::Event, _) => name == seq.0.to_string(),
        (OrderingGroupKind::Key, Some(event)) => event.key.as_deref() == Some(name),
        (OrderingGroupKind::Topic, Some(event)) => {
            *event.topic == *name && (ordering == Ordering::Strict || event.key.is_none())
        }
        (_, None) => false,
    }
}
