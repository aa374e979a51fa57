//! The state and history of one event at each destination.
//!
//! Invariant: nothing is guessed. Without a destination's routing, a delivered event and one that was not meant for it are both
//! "settled".

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, Seq};

use super::cursors::{self, PendingEventFilter};
use super::{DeliveryHistory, HistoryEntry};
use crate::StoreError;
use crate::dead::DeadSummary;
use crate::lanes::DestinationFilter;
use crate::locate::{DeliveryState, state_of_passed_event};
use crate::snapshot::Snapshot;

/// Returns the status and history of the event at `seq` for every registered destination. A pruned event is settled
/// wherever it is not a dead letter. `filters` says which events the destinations take, as far as that is known.
pub fn journeys(
    snapshot: &dyn Snapshot,
    seq: Seq,
    filters: &[DestinationFilter],
) -> Result<Vec<DeliveryHistory>, StoreError> {
    let event = snapshot.envelope(seq)?;
    let cancelled_at = snapshot.cancelled_at(seq)?;

    let mut histories = Vec::new();
    for destination in cursors::destinations(snapshot)? {
        let letters = snapshot.dead_letters_at(&destination, seq)?;
        let mut entries: Vec<HistoryEntry> = letters.iter().flat_map(dead_letter_history).collect();
        entries.extend(cancelled_at.map(|time| HistoryEntry {
            at: time,
            what: "cancelled".into(),
            detail: String::new(),
        }));
        let filter = filters.iter().find(|filter| filter.destination == destination);

        let status = match (&event, letters.last()) {
            (Some(event), _) if event.only_for.as_deref().is_some_and(|addressee| addressee != destination) => {
                "elsewhere".to_owned()
            }
            // A replay in order keeps the event's position, so the later arms report its progress.
            (_, Some(letter)) if letter.replayed_at.is_some() && letter.replayed_as != Some(seq) => {
                "replayed".to_owned()
            }
            (_, Some(letter)) if letter.discarded_at.is_some() => "discarded".to_owned(),
            (_, Some(letter)) if letter.replayed_at.is_none() => "dead".to_owned(),
            // The operator's stored decisions also list the events that a later replay has replaced.
            (Some(_), _) if snapshot.decisions(&destination)?.replayed.contains(&seq) => "replayed".to_owned(),
            _ if cancelled_at.is_some() => "cancelled".to_owned(),
            (Some(event), _) => describe_stored_event(snapshot, &destination, event, &mut entries)?,
            (None, _) => "settled".to_owned(),
        };

        let matches_filter = filter.zip(event.as_ref()).map(|(filter, event)| filter.takes(event));
        let status = match status.as_str() {
            "waiting" | "behind" if matches_filter == Some(false) => "not_for_it".to_owned(),
            "settled" => refine_settled_status(snapshot, &destination, seq, event.as_ref(), filter, &mut entries)?,
            _ => status,
        };

        entries.sort_by_key(|entry| entry.at);
        histories.push(DeliveryHistory { destination, standing: status, moments: entries });
    }
    Ok(histories)
}

/// Returns a more exact status than "settled" if one is known. For a delivered event, adds the time of its receipt to
/// `entries`.
fn refine_settled_status(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    event: Option<&Event>,
    filter: Option<&DestinationFilter>,
    entries: &mut Vec<HistoryEntry>,
) -> Result<String, StoreError> {
    let status = match state_of_passed_event(snapshot, destination, seq, event, filter)? {
        DeliveryState::Purged => "purged",
        DeliveryState::Pending { .. } => "waiting",
        DeliveryState::BeforeStart => "before_start",
        DeliveryState::NotForIt => "not_for_it",
        DeliveryState::LeftOut => "left_out",
        DeliveryState::PossiblyLost => "possibly_lost",
        DeliveryState::FastForwarded => "fast_forwarded",
        // Without both, the event may have been one that the destination's filter does not take.
        DeliveryState::Delivered { receipt, .. } if filter.is_some() && event.is_some() => {
            if let Some(receipt) = receipt {
                let detail = format!(
                    "at or before this time, according to the receipt for events {} to {}",
                    receipt.first, receipt.last
                );
                entries.push(HistoryEntry { at: receipt.to, what: "delivered".into(), detail });
            }
            "delivered"
        }
        _ => "settled",
    };
    Ok(status.to_owned())
}

/// Returns the status of a stored event that is not a dead letter. If it is the first of a blocked group, adds the time
/// of blocking and the next attempt to `entries`, where they apply.
fn describe_stored_event(
    snapshot: &dyn Snapshot,
    destination: &str,
    event: &Event,
    entries: &mut Vec<HistoryEntry>,
) -> Result<String, StoreError> {
    let pending_events = PendingEventFilter::read(snapshot, destination)?;
    if !pending_events.contains(snapshot, event)? {
        return Ok("settled".to_owned());
    }
    if snapshot.is_skipped(destination, event.seq)? {
        return Ok("skipping".to_owned());
    }

    let Some(group) = pending_events.find_blocked_group(snapshot, event)?.map(|group| group.row) else {
        return Ok("waiting".to_owned());
    };
    if group.first < event.seq {
        return Ok("behind".to_owned());
    }

    if group.state != BlockedState::Scheduled {
        let detail = format!(
            "{}; {}",
            format_attempts(group.attempts.into()),
            group.error.map_or_default(|error| error.message)
        );
        entries.push(HistoryEntry { at: group.blocked_at, what: "blocked".into(), detail });
    }
    if group.state != BlockedState::Held {
        entries.push(HistoryEntry { at: group.next_attempt, what: "next_attempt".into(), detail: String::new() });
    }
    Ok(group.state.as_str().to_owned())
}

fn format_attempts(count: i64) -> String {
    if count == 1 { "1 attempt".to_owned() } else { format!("{count} attempts") }
}

fn dead_letter_history(letter: &DeadSummary) -> Vec<HistoryEntry> {
    let dead_id = letter.dead_id;
    let error = letter.error.as_deref().or(letter.error_code.as_deref()).unwrap_or_default();
    let detail =
        format!("dead letter {dead_id}: {} after {}; {error}", letter.reason, format_attempts(letter.attempts));
    let mut entries = vec![HistoryEntry { at: letter.dead_at, what: "dead".into(), detail }];

    if let (Some(replayed_at), Some(replay_seq)) = (letter.replayed_at, letter.replayed_as) {
        entries.push(HistoryEntry {
            at: replayed_at,
            what: "replayed".into(),
            detail: format!("dead letter {dead_id} as event {replay_seq}"),
        });
    }
    if let Some(discarded_at) = letter.discarded_at {
        entries.push(HistoryEntry {
            at: discarded_at,
            what: "discarded".into(),
            detail: format!("dead letter {dead_id}"),
        });
    }
    entries
}
