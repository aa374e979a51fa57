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
use crate::locate::{DeliveryState, passed_state};
use crate::snapshot::Snapshot;

/// Describes the event at `seq` for every registered destination. A pruned event is settled wherever it is not a dead letter.
/// `routing` says what the destinations take, as far as that is known.
pub fn journeys(
    snapshot: &dyn Snapshot,
    seq: Seq,
    routing: &[DestinationFilter],
) -> Result<Vec<DeliveryHistory>, StoreError> {
    let event = snapshot.envelope(seq)?;
    let cancelled_at = snapshot.cancelled_at(seq)?;
    let mut found = Vec::new();
    for destination in cursors::destinations(snapshot)? {
        let letters = snapshot.dead_letters_at(&destination, seq)?;
        let mut moments: Vec<HistoryEntry> = letters.iter().flat_map(of_letter).collect();
        moments.extend(cancelled_at.map(|at| HistoryEntry { at, what: "cancelled".into(), detail: String::new() }));
        let rules = routing.iter().find(|rules| rules.destination == destination);
        let standing = match (&event, letters.last()) {
            (Some(event), _) if event.only_for.as_deref().is_some_and(|only| only != destination) => {
                "elsewhere".to_owned()
            }
            (_, Some(letter)) if letter.replayed_at.is_some() && letter.replayed_as != Some(seq) => {
                "replayed".to_owned()
            }
            (_, Some(letter)) if letter.discarded_at.is_some() => "discarded".to_owned(),
            (_, Some(letter)) if letter.replayed_at.is_none() => "dead".to_owned(),
            (Some(_), _) if snapshot.decisions(&destination)?.replayed.contains(&seq) => "replayed".to_owned(),
            _ if cancelled_at.is_some() => "cancelled".to_owned(),
            (Some(event), _) => live_state(snapshot, &destination, event, &mut moments)?,
            (None, _) => "settled".to_owned(),
        };
        let taken = rules.zip(event.as_ref()).map(|(rules, event)| rules.takes(event));
        let standing = match standing.as_str() {
            "waiting" | "behind" if taken == Some(false) => "not_for_it".to_owned(),
            "settled" => settled(snapshot, &destination, seq, event.as_ref(), rules, &mut moments)?,
            _ => standing,
        };
        moments.sort_by_key(|moment| moment.at);
        found.push(DeliveryHistory { destination, standing, moments });
    }
    Ok(found)
}

/// Refines "settled", and adds the time from the receipt.
fn settled(
    snapshot: &dyn Snapshot,
    destination: &str,
    seq: Seq,
    event: Option<&Event>,
    rules: Option<&DestinationFilter>,
    moments: &mut Vec<HistoryEntry>,
) -> Result<String, StoreError> {
    let standing = match passed_state(snapshot, destination, seq, event, rules)? {
        DeliveryState::Purged => "purged",
        DeliveryState::Pending { .. } => "waiting",
        DeliveryState::BeforeStart => "before_start",
        DeliveryState::NotForIt => "not_for_it",
        DeliveryState::LeftOut => "left_out",
        DeliveryState::PossiblyLost => "possibly_lost",
        DeliveryState::FastForwarded => "fast_forwarded",
        DeliveryState::Delivered { receipt, .. } if rules.is_some() && event.is_some() => {
            if let Some(receipt) = receipt {
                let detail = format!(
                    "at or before this time, according to the receipt for events {} to {}",
                    receipt.first, receipt.last
                );
                moments.push(HistoryEntry { at: receipt.to, what: "delivered".into(), detail });
            }
            "delivered"
        }
        _ => "settled",
    };
    Ok(standing.to_owned())
}

/// The state of a stored event that is not a dead letter.
fn live_state(
    snapshot: &dyn Snapshot,
    destination: &str,
    event: &Event,
    moments: &mut Vec<HistoryEntry>,
) -> Result<String, StoreError> {
    let pending = PendingEventFilter::read(snapshot, destination)?;
    if !pending.contains(snapshot, event)? {
        return Ok("settled".to_owned());
    }
    if snapshot.is_skipped(destination, event.seq)? {
        return Ok("skipping".to_owned());
    }
    let Some(key) = pending.find_blocked_group(snapshot, event)?.map(|key| key.row) else {
        return Ok("waiting".to_owned());
    };
    if key.first < event.seq {
        return Ok("behind".to_owned());
    }
    if key.state != BlockedState::Scheduled {
        let detail = format!(
            "{}; {}",
            attempts(key.attempts.into()),
            crate::dead::without_traceback(key.error).unwrap_or_default()
        );
        moments.push(HistoryEntry { at: key.blocked_at, what: "blocked".into(), detail });
    }
    if key.state != BlockedState::Held {
        moments.push(HistoryEntry { at: key.next_attempt, what: "next_attempt".into(), detail: String::new() });
    }
    Ok(key.state.as_str().to_owned())
}

fn attempts(count: i64) -> String {
    if count == 1 { "1 attempt".to_owned() } else { format!("{count} attempts") }
}

fn of_letter(letter: &DeadSummary) -> Vec<HistoryEntry> {
    let number = letter.dead_id;
    let error = letter.error.as_deref().or(letter.error_code.as_deref()).unwrap_or_default();
    let detail = format!("dead letter {number}: {} after {}; {error}", letter.reason, attempts(letter.attempts));
    let mut moments = vec![HistoryEntry { at: letter.dead_at, what: "dead".into(), detail }];
    if let (Some(at), Some(replay)) = (letter.replayed_at, letter.replayed_as) {
        moments.push(HistoryEntry {
            at,
            what: "replayed".into(),
            detail: format!("dead letter {number} as event {replay}"),
        });
    }
    if let Some(at) = letter.discarded_at {
        moments.push(HistoryEntry { at, what: "discarded".into(), detail: format!("dead letter {number}") });
    }
    moments
}
