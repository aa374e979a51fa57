//! What an operator does with dead letters.
//!
//! A replay is a new event of the log with the id, body and key of the old one, for the one destination that did not get
//! it: order with the key's later events, crash safety and a target's ledger follow by themselves. Invariants: a dead
//! letter and what became of it change in one transaction; no letter is deleted but by purging, which is counted.

use std::collections::BTreeSet;

use litepost_core::{Event, Line, LineKind, Ordering, Seq, Split};
use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};
use serde::Serialize;
use serde_json::json;

use super::{Operator, refused};
use crate::aside::{self, all_events, routes};
use crate::clock;
use crate::dead::{self, DeadFilter, DeadSummary};
use crate::error::{Doing as _, StoreError};
use crate::lanes::{self, tally};
use crate::log::{LogReader, bounds};

const DOING: &str = "updating dead letters";

/// One dead letter that goes out again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Replayed {
    /// Which one.
    pub dead_id: i64,
    /// Its destination.
    pub destination: String,
    /// The event's id, which it keeps.
    pub id: String,
    /// Where it stood in the log.
    pub seq: Seq,
    /// Where it stands now; the same when it was put back into its line.
    pub replayed_as: Seq,
    /// Whether it waits there: its line is held behind a dead letter (`on_dead = "hold"`), until an operator resumes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
}

/// What [`Operator::replay_in_order`] did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InOrder {
    /// The letters, in order.
    pub replayed: Vec<Replayed>,
    /// Whether they were put back in front of what waits behind them; otherwise nothing waited, and they follow at the
    /// end of the log.
    pub put_back: bool,
}

/// What an edited replay carries instead.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewBody {
    /// TEXT or BLOB; `None` leaves the payload as it is.
    pub payload: Option<Value>,
    /// A JSON object as text; `Some(None)` removes the headers, `None` leaves them as they are.
    pub headers: Option<Option<String>>,
}

impl Operator {
    /// Replays one letter with another body. The letter keeps the old one.
    pub fn replay_edited(&mut self, dead_id: i64, body: &NewBody) -> Result<Replayed, StoreError> {
        let filter = DeadFilter { ids: vec![dead_id], ..DeadFilter::default() };
        let mut appender = Appender::new(&self.connection, self.dry_run)?;
        self.transact("edit", None, |tx| {
            let letters = open_letters(tx, &filter)?;
            let [letter] = letters.as_slice() else {
                return Err(missing(dead_id));
            };
            let replayed = appender.append(tx, letter, body)?;
            let detail = json!({
                "destination": letter.destination, "letter": replayed, "payload": body.payload.is_some(), "headers": body.headers.is_some(),
            });
            Ok((replayed, detail))
        })
    }

    /// Replays all open letters of a key in the order of the log. Where their line is held behind them
    /// (`on_dead = "hold"`) they go back in front of what waits, and the line flows again.
    pub fn replay_in_order(&mut self, destination: &str, key: &str) -> Result<InOrder, StoreError> {
        let filter =
            DeadFilter { destination: Some(destination.into()), key: Some(key.into()), ..DeadFilter::default() };
        let (mut appender, dry_run) = (Appender::new(&self.connection, self.dry_run)?, self.dry_run);
        self.with_lanes("replay in order", destination, |tx| {
            let letters = open_letters(tx, &filter)?;
            if letters.is_empty() {
                return Err(refused(
                    format!("{destination} has no dead letter with the key {key}"),
                    "run `litepost dead list` to see the dead letters",
                ));
            }
            let split = lanes::split(tx, destination)?;
            // Those of priority topics have a line of their own, beside the key's other events.
            let (urgent, others): (Vec<_>, Vec<_>) =
                letters.into_iter().partition(|letter| split.priority.matches(&letter.topic));
            let mut answer = InOrder { replayed: Vec::new(), put_back: false };
            for letters in [others, urgent].iter().filter(|letters| !letters.is_empty()) {
                match held_line(tx, destination, key, letters, &split)? {
                    Some(line) if letters.iter().all(|letter| letter.seq < line.first) => {
                        answer.replayed.extend(put_back(tx, &line, letters, &split, dry_run)?);
                        answer.put_back = true;
                    }
                    _ => {
                        for letter in letters {
                            answer.replayed.push(appender.append(tx, letter, &NewBody::default())?);
                        }
                    }
                }
            }
            let detail = json!({ "key": key, "letters": answer.replayed, "put_back": answer.put_back });
            Ok((answer, detail))
        })
    }
}

/// What `filter` names among the letters nobody has dealt with, in the order of the log. A letter that was named by its
/// number must be there.
pub(super) fn open_letters(tx: &Transaction<'_>, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
    let filter = DeadFilter { done: Some(false), in_log_order: true, ..filter.clone() };
    let letters = dead::list(tx, &filter)?;
    let found: BTreeSet<i64> = letters.iter().map(|letter| letter.dead_id).collect();
    for &dead_id in &filter.ids {
        if found.contains(&dead_id) {
            continue;
        }
        let Some(letter) = dead::show(tx, dead_id)? else {
            return Err(missing(dead_id));
        };
        let summary = letter.summary;
        if let Some(seq) = summary.replayed_as {
            return Err(refused(
                format!("dead letter {dead_id} was already replayed as event {seq}"),
                "if the replay also failed, find its new dead letter with `litepost dead list`",
            ));
        }
        if summary.discarded_at.is_some() {
            return Err(refused(format!("dead letter {dead_id} was discarded"), "enqueue a new event instead"));
        }
    }
    Ok(letters)
}

/// Appends replays to the log, or predicts their positions.
pub(super) enum Appender {
    Write,
    Predict {
        /// The position of the last event, predicted ones included.
        newest: i64,
        /// The last position that `max_pending` allows.
        allowed: i64,
    },
}

impl Appender {
    pub(super) fn new(connection: &Connection, dry_run: bool) -> Result<Self, StoreError> {
        if !dry_run {
            return Ok(Self::Write);
        }
        let sql = "SELECT coalesce(min(acked), 0) FROM main.litepost_cursor";
        let acked: i64 = connection.query_row(sql, [], |row| row.get(0)).doing(DOING)?;
        let allowed = crate::schema::max_pending(connection)?.map_or(i64::MAX, |limit| acked.saturating_add(limit));
        Ok(Self::Predict { newest: bounds(connection)?.0.unwrap_or(0), allowed })
    }

    pub(super) fn append(
        &mut self,
        tx: &Transaction<'_>,
        letter: &DeadSummary,
        body: &NewBody,
    ) -> Result<Replayed, StoreError> {
        let split = split_of_letter(tx, letter)?;
        let seq = match self {
            Self::Write => insert_replay(tx, letter, body)?,
            Self::Predict { newest, allowed } if *newest >= *allowed => return Err(full(letter)),
            Self::Predict { newest, .. } => {
                *newest += 1;
                *newest
            }
        };
        let mut event = Event::new(Seq(seq), "", &letter.topic, "");
        event.key = letter.key.as_deref().map(Into::into);
        let line = Line::of(&event, split.ordering);
        let waits = tx
            .prepare_cached(
                "SELECT 1 FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 AND line_kind = ?3 \
                 AND line = ?4 AND state = 'held'",
            )
            .and_then(|mut s| {
                s.exists(params![letter.destination, split.lane_of(&event), line.kind.as_str(), &*line.name])
            })
            .doing(DOING)?;
        Ok(Replayed { waits, ..replayed(letter, Seq(seq)) })
    }
}

fn full(letter: &DeadSummary) -> StoreError {
    refused(
        format!("cannot replay dead letter {}: the outbox is full", letter.dead_id),
        "wait for the backlog to drain, skip unwanted events, or raise max_pending",
    )
}

/// Writes the replay at the end of the log and says so on the letter. Returns its position.
fn insert_replay(tx: &Transaction<'_>, letter: &DeadSummary, body: &NewBody) -> Result<i64, StoreError> {
    let new_headers = body.headers.clone();
    let written = tx
        .prepare_cached(
            "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, source, created_at, only_for) \
             SELECT id, topic, key, type, coalesce(?2, payload), CASE WHEN ?3 THEN ?4 ELSE headers END, version, source, \
             created_at, destination FROM main.litepost_dead WHERE dead_id = ?1",
        )
        .and_then(|mut s| {
            s.execute(params![letter.dead_id, body.payload, new_headers.is_some(), new_headers.flatten()])
        })
        .doing(DOING)
        .map_err(|error| match error {
            StoreError::Sqlite { message, .. } if message.contains("litepost: outbox is full") => full(letter),
            other => other,
        })?;
    expect_one(written, letter.dead_id)?;
    let seq = tx.last_insert_rowid();
    mark_replayed(tx, letter.dead_id, seq)?;
    Ok(seq)
}

/// A replay is for one destination only: nobody else would take it, and nobody would miss it.
fn split_of_letter(tx: &Transaction<'_>, letter: &DeadSummary) -> Result<Split, StoreError> {
    lanes::split(tx, &letter.destination).map_err(|error| match error {
        StoreError::UnknownDestination { .. } => refused(
            format!("destination {} of dead letter {} is no longer registered", letter.destination, letter.dead_id),
            "start the relay once to register that destination, or export the dead letter and enqueue its event again",
        ),
        other => other,
    })
}

fn replayed(letter: &DeadSummary, as_seq: Seq) -> Replayed {
    Replayed {
        dead_id: letter.dead_id,
        destination: letter.destination.clone(),
        id: letter.id.clone(),
        seq: letter.seq,
        replayed_as: as_seq,
        waits: false,
    }
}

fn mark_replayed(tx: &Transaction<'_>, dead_id: i64, seq: i64) -> Result<(), StoreError> {
    let changed = tx
        .prepare_cached(
            "UPDATE main.litepost_dead SET replayed_at = ?2, replayed_as = ?3 WHERE dead_id = ?1 AND replayed_at IS NULL",
        )
        .and_then(|mut s| s.execute(params![dead_id, clock::wall().0, seq]))
        .doing(DOING)?;
    expect_one(changed, dead_id)
}

/// A line that is held behind a dead letter.
struct HeldLine {
    lane: u32,
    kind: String,
    name: String,
    first: Seq,
}

fn held_line(
    tx: &Connection,
    destination: &str,
    key: &str,
    letters: &[DeadSummary],
    split: &Split,
) -> Result<Option<HeldLine>, StoreError> {
    let topic = letters.first().map_or("", |letter| &letter.topic);
    let urgent = split.priority_lane();
    let (kind, name) = match split.ordering {
        Ordering::Strict => (LineKind::Topic, topic),
        Ordering::Key | Ordering::None => (LineKind::Key, key),
    };
    tx.prepare_cached(
        "SELECT lane, line_kind, line, first_seq FROM main.litepost_blocked WHERE destination = ?1 AND state = 'held' \
         AND line_kind = ?2 AND line = ?3 AND (?4 IS NULL OR (lane = ?4) = ?5) LIMIT 1",
    )
    .and_then(|mut s| {
        s.query_row(params![destination, kind.as_str(), name, urgent, split.priority.matches(topic)], |row| {
            Ok(HeldLine { lane: row.get(0)?, kind: row.get(1)?, name: row.get(2)?, first: Seq(row.get(3)?) })
        })
        .optional()
    })
    .doing(DOING)
}

/// A letter that goes back into its line is no dead letter any more, in none of the books.
fn uncount(tx: &Transaction<'_>, line: &HeldLine, letter: &DeadSummary) -> Result<(), StoreError> {
    mark_replayed(tx, letter.dead_id, letter.seq.0)?;
    tally::letter(tx, letter.dead_id, -1, -1)?;
    let column = match letter.reason.as_str() {
        "expired" => "expired",
        "skipped" => "skipped",
        _ => "dead",
    };
    let changed = tx
        .execute(
            &format!(
                "UPDATE main.litepost_cursor SET {column} = {column} - 1, purged = purged - 1 \
                 WHERE destination = ?1 AND lane = ?2"
            ),
            params![letter.destination, line.lane],
        )
        .doing(DOING)?;
    expect_one(changed, letter.dead_id)
}

/// The stored events of a held line from `first` up to its first waiting one, as far as the destination takes them.
fn line_events(
    tx: &Connection,
    destination: &str,
    line: &HeldLine,
    first: Seq,
    split: &Split,
) -> Result<Vec<i64>, StoreError> {
    let (column, events) = (if line.kind == "key" { "key" } else { "topic" }, all_events(tx)?);
    let stored: Vec<i64> = tx
        .prepare(&format!(
            "SELECT seq FROM {events} WHERE seq >= ?1 AND seq < ?2 AND {column} = ?3 \
             AND {} IS NULL AND coalesce({}, ?4) = ?4 ORDER BY seq",
            crate::stored::deliver_after!(),
            crate::log::only_for!()
        ))
        .and_then(|mut s| {
            s.query_map(params![first.0, line.first.0, line.name, destination], |row| row.get(0))?.collect()
        })
        .doing(DOING)?;
    let (urgent, route) = (split.priority_lane() == Some(line.lane), routes::open(tx, destination, line.lane)?);
    let mut found = Vec::new();
    for seq in stored {
        let Some(event) = LogReader::peek(tx, Seq(seq))? else { continue };
        if split.priority.matches(&event.topic) == urgent && route.as_ref().is_none_or(|r| r.routing.takes(&event)) {
            found.push(seq);
        }
    }
    Ok(found)
}

/// Puts dead letters back in front of their line, which records nothing but its first unsettled event: everything of
/// the line from the first letter on must be a letter that goes back, or wait already.
fn put_back(
    tx: &Transaction<'_>,
    line: &HeldLine,
    letters: &[DeadSummary],
    split: &Split,
    dry_run: bool,
) -> Result<Vec<Replayed>, StoreError> {
    let Some(first) = letters.iter().map(|letter| letter.seq).min() else { return Ok(Vec::new()) };
    let destination = &letters[0].destination;
    let way_out = "replay without --in-order to deliver it after the pending events, then release the key with \
         `litepost resume DESTINATION --key KEY`";
    let mut between = BTreeSet::new();
    if !dry_run {
        letters.iter().try_for_each(|letter| aside::restore(tx, letter.dead_id))?;
    } else if aside::is_available(tx)? {
        // These would be restored.
        let oldest = bounds(tx)?.1.unwrap_or(0);
        between.extend(letters.iter().map(|letter| letter.seq.0).filter(|seq| *seq < oldest));
    }
    between.extend(line_events(tx, destination, line, first, split)?);
    for letter in letters {
        if !between.contains(&letter.seq.0) {
            return Err(refused(
                format!(
                    "event {} of dead letter {} is no longer in the log or no longer routed to this destination",
                    letter.seq, letter.dead_id
                ),
                way_out,
            ));
        }
    }
    for letter in letters {
        between.remove(&letter.seq.0);
    }
    if let Some(other) = between.first() {
        return Err(refused(
            format!("event {other} of the same ordering group is between the dead letters and is already settled"),
            way_out,
        ));
    }
    let answer = letters.iter().map(|letter| replayed(letter, letter.seq)).collect();
    if dry_run {
        return Ok(answer);
    }
    for letter in letters {
        uncount(tx, line, letter)?;
    }
    let changed = tx
        .execute(
            "UPDATE main.litepost_blocked SET first_seq = ?5, waiting = waiting + ?6, state = 'releasing', attempts = 0, \
             error_code = NULL, error = NULL, next_attempt = ?7 \
             WHERE destination = ?1 AND lane = ?2 AND line_kind = ?3 AND line = ?4 AND state = 'held'",
            params![
                destination,
                line.lane,
                line.kind,
                line.name,
                first.0,
                i64::try_from(letters.len()).unwrap_or(i64::MAX),
                clock::wall().0
            ],
        )
        .doing(DOING)?;
    expect_one(changed, letters[0].dead_id)?;
    Ok(answer)
}

pub(super) fn expect_one(changed: usize, dead_id: i64) -> Result<(), StoreError> {
    if changed == 1 { Ok(()) } else { Err(missing(dead_id)) }
}

fn missing(dead_id: i64) -> StoreError {
    refused(format!("there is no dead letter {dead_id}"), "run `litepost dead list` to see the dead letters")
}
