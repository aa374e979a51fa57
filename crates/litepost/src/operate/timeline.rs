//! What became of one event, destination by destination: for whoever asks where an event is.
//!
//! Read-only, one snapshot. Invariant: nothing is told that is not known. The file does not know what a destination takes:
//! without its rules, an event that was delivered and one that was not for it are both "settled".

use litepost_core::{Event, Line, Millis, Seq};
use rusqlite::{Connection, OptionalExtension as _, params};

use super::skip::{is_unsettled, lanes};
use super::{Journey, Moment};
use crate::dead::{DeadSummary, summary_of};
use crate::error::{Doing as _, StoreError};
use crate::lanes::split;
use crate::locate::{Routing, receipt_of};

const DOING: &str = "reading an event's delivery history";

/// A row of `litepost_blocked`.
struct Blocked {
    first: i64,
    state: String,
    attempts: i64,
    error: Option<String>,
    since: i64,
    next: i64,
}

/// What became of the event at `seq` at every destination the file knows. An event that is pruned from the log is
/// settled everywhere but where it is a dead letter.
///
/// `routing` says what destinations take, as far as it is known.
pub fn journeys(connection: &Connection, seq: Seq, routing: &[Routing]) -> Result<Vec<Journey>, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let event = crate::aside::envelope(&snapshot, seq)?;
    let mut found = Vec::new();
    for destination in super::destinations(&snapshot)? {
        let letters = letters(&snapshot, &destination, seq)?;
        let mut moments: Vec<Moment> = letters.iter().flat_map(of_letter).collect();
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
            (Some(event), _) => alive(&snapshot, &destination, event, &mut moments)?,
            (None, _) => "settled".to_owned(),
        };
        let taken = rules.zip(event.as_ref()).map(|(rules, event)| rules.takes(event));
        let standing = match standing.as_str() {
            "settled" | "waiting" | "behind" if taken == Some(false) => "not_for_it".to_owned(),
            "settled" => settled(&snapshot, &destination, seq, event.as_ref(), taken.is_some(), &mut moments)?,
            _ => standing,
        };
        moments.sort_by_key(|moment| moment.at);
        found.push(Journey { destination, standing, moments });
    }
    snapshot.commit().doing(DOING)?;
    Ok(found)
}

/// What settled means here, with the receipt.
fn settled(
    connection: &Connection,
    destination: &str,
    seq: Seq,
    event: Option<&Event>,
    routed: bool,
    moments: &mut Vec<Moment>,
) -> Result<String, StoreError> {
    let split = split(connection, destination)?;
    let (mut receipt, mut before_start) = (None, false);
    // A pruned event may have been in any lane.
    for lane in (0..split.lanes).filter(|lane| event.is_none_or(|event| split.lane_of(event) == *lane)) {
        receipt = receipt.or(receipt_of(connection, destination, lane, seq)?);
        before_start |= connection
            .prepare_cached(
                "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND start_after >= ?3",
            )
            .and_then(|mut s| s.exists(params![destination, lane, seq.0]))
            .doing(DOING)?;
    }
    if before_start && receipt.is_none() {
        return Ok("before_start".to_owned());
    }
    if let (Some(receipt), true) = (receipt, routed) {
        let detail = format!(
            "at or before this time, according to the receipt for events {} to {}",
            receipt.first, receipt.last
        );
        moments.push(Moment { at: receipt.to, what: "delivered".into(), detail });
    }
    Ok(if routed { "delivered" } else { "settled" }.to_owned())
}

fn letters(connection: &Connection, destination: &str, seq: Seq) -> Result<Vec<DeadSummary>, StoreError> {
    let ids: Vec<i64> = connection
        .prepare_cached("SELECT dead_id FROM main.litepost_dead WHERE destination = ?1 AND seq = ?2 ORDER BY dead_id")
        .and_then(|mut s| s.query_map(params![destination, seq.0], |row| row.get(0))?.collect())
        .doing(DOING)?;
    ids.into_iter().filter_map(|dead_id| summary_of(connection, dead_id).transpose()).collect()
}

/// How an event that is in the log and no dead letter stands.
fn alive(
    connection: &Connection,
    destination: &str,
    event: &Event,
    moments: &mut Vec<Moment>,
) -> Result<String, StoreError> {
    let seq = event.seq;
    let lanes = lanes(connection, destination)?;
    if !is_unsettled(connection, destination, &lanes, seq)? {
        return Ok("settled".to_owned());
    }
    let skipping: bool = connection
        .query_row(
            "SELECT EXISTS (SELECT 1 FROM main.litepost_skip WHERE destination = ?1 AND seq = ?2)",
            params![destination, seq.0],
            |row| row.get(0),
        )
        .doing(DOING)?;
    if skipping {
        return Ok("skipping".to_owned());
    }
    let Some(line) = blocked(connection, destination, event)? else {
        return Ok("waiting".to_owned());
    };
    if line.first < seq.0 {
        return Ok("behind".to_owned());
    }
    let error = line.error.unwrap_or_default();
    if line.state != "scheduled" {
        let detail = format!("{}; {error}", attempts(line.attempts));
        moments.push(Moment { at: Millis(line.since), what: "blocked".into(), detail });
    }
    if line.state != "held" {
        moments.push(Moment { at: Millis(line.next), what: "next_attempt".into(), detail: String::new() });
    }
    Ok(line.state)
}

fn blocked(connection: &Connection, destination: &str, event: &Event) -> Result<Option<Blocked>, StoreError> {
    let split = split(connection, destination)?;
    let line = Line::of(event, split.ordering);
    connection
        .query_row(
            "SELECT first_seq, state, attempts, error, blocked_at, next_attempt FROM main.litepost_blocked \
             WHERE destination = ?1 AND lane = ?5 AND first_seq <= ?2 \
             AND ((line_kind = ?3 AND line = ?4) OR (line_kind = 'event' AND line = CAST(?2 AS TEXT))) \
             ORDER BY +first_seq DESC LIMIT 1",
            params![destination, event.seq.0, line.kind.as_str(), &*line.name, split.lane_of(event)],
            |row| {
                Ok(Blocked {
                    first: row.get(0)?,
                    state: row.get(1)?,
                    attempts: row.get(2)?,
                    error: row.get(3)?,
                    since: row.get(4)?,
                    next: row.get(5)?,
                })
            },
        )
        .optional()
        .doing(DOING)
}

fn attempts(count: i64) -> String {
    if count == 1 { "1 attempt".to_owned() } else { format!("{count} attempts") }
}

fn of_letter(letter: &DeadSummary) -> Vec<Moment> {
    let number = letter.dead_id;
    let error = letter.error.as_deref().or(letter.error_code.as_deref()).unwrap_or_default();
    let detail = format!("dead letter {number}: {} after {}; {error}", letter.reason, attempts(letter.attempts));
    let mut moments = vec![Moment { at: letter.dead_at, what: "dead".into(), detail }];
    if let (Some(at), Some(replay)) = (letter.replayed_at, letter.replayed_as) {
        moments.push(Moment { at, what: "replayed".into(), detail: format!("dead letter {number} as event {replay}") });
    }
    if let Some(at) = letter.discarded_at {
        moments.push(Moment { at, what: "discarded".into(), detail: format!("dead letter {number}") });
    }
    moments
}
