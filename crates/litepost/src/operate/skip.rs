//! Taking events out of their line, and going on behind a hole.
//!
//! Invariant: a skip only marks; the event is settled by the relay when it is next in its line, with a copy among the
//! dead letters, so order holds and nothing is lost from sight.

use litepost_core::{Event, Line, Seq, SeqRanges, Split};
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};
use serde_json::json;

use super::{Operator, Scope, refused};
use crate::aside::{self, all_events};
use crate::clock;
use crate::error::{Doing as _, StoreError};
use crate::lanes::split_of;
use crate::log::{LogReader, bounds};

const DOING: &str = "skipping events";

/// Most events in one deed.
const MOST: usize = 100_000;

impl Operator {
    /// Marks events to be skipped by a destination, and returns those that were not yet. One that is settled already is an
    /// error.
    pub fn skip(&mut self, destination: &str, seqs: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        self.with_lanes("skip", destination, |tx| {
            let lanes = lanes(tx, destination)?;
            let mut marked = Vec::new();
            for &seq in seqs {
                must_be_in_log(tx, seq)?;
                if !is_unsettled(tx, destination, &lanes, seq)? {
                    return Err(refused(
                        format!("{destination} has already settled event {seq}"),
                        "run `litepost dead list` to check whether it is a dead letter",
                    ));
                }
                if mark(tx, destination, seq)? {
                    marked.push(seq);
                }
            }
            let detail = json!({ "seqs": marked });
            Ok((marked, detail))
        })
    }

    /// Marks everything of a topic or a key (or all) that a destination has not settled yet, and that is in the log now: up to the event
    /// at `up_to`, when there is one.
    pub fn skip_all(&mut self, destination: &str, scope: &Scope, up_to: Option<Seq>) -> Result<Vec<Seq>, StoreError> {
        self.with_lanes("skip", destination, |tx| {
            let lanes = lanes(tx, destination)?;
            let mut skipped = Vec::new();
            for seq in candidates(tx, destination, scope, up_to)? {
                if is_unsettled(tx, destination, &lanes, seq)? && mark(tx, destination, seq)? {
                    skipped.push(seq);
                }
            }
            let detail = json!({ "scope": scope.kind(), "name": scope.name(), "seqs": skipped });
            Ok((skipped, detail))
        })
    }

    /// Accepts that the events missing from the log are lost, so that the destination goes on behind them. Returns the
    /// ranges, inclusive.
    pub fn accept_holes(&mut self, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let (actor, reason) = (self.who.actor.clone(), self.who.reason.clone());
        self.with_lanes("accept holes", destination, |tx| {
            let holes = holes(tx, destination)?;
            if holes.is_empty() {
                return Err(refused(
                    format!("{destination} is not stalled at a gap in the log"),
                    "run `litepost status` to see the destination's state",
                ));
            }
            for (first, last) in &holes {
                tx.execute(
                    "INSERT INTO main.litepost_hole (first_seq, last_seq, accepted_at, actor, reason) \
                     VALUES (?1, ?2, ?3, ?4, ?5) \
                     ON CONFLICT (first_seq) DO UPDATE SET last_seq = max(last_seq, excluded.last_seq)",
                    params![first.0, last.0, clock::wall().0, actor, reason],
                )
                .doing("skipping gaps")?;
            }
            let detail = json!({ "holes": holes });
            Ok((holes, detail))
        })
    }
}

/// A number that is no event's, rather than an event that was lost.
fn must_be_in_log(tx: &Connection, seq: Seq) -> Result<(), StoreError> {
    let (last, first) = bounds(tx)?;
    if let (Some(first), Some(last)) = (first, last)
        && (first..=last).contains(&seq.0)
    {
        return Ok(());
    }
    if LogReader::peek(tx, seq)?.is_some() {
        return Ok(());
    }
    let holds = match (first, last) {
        (Some(first), Some(last)) => format!("which contains events {first} to {last}"),
        _ => "which is empty".to_owned(),
    };
    Err(refused(format!("event {seq} is not in the log, {holds}"), "run `litepost tail` to see the events in the log"))
}

/// How far the lanes of a destination are, by their number, and how events are assigned to them.
pub(super) struct Lanes {
    marks: Vec<LaneMark>,
    split: Split,
    /// Settled events within blocked lines, ascending.
    settled: Vec<Seq>,
}

struct LaneMark {
    acked: i64,
    above: SeqRanges,
}

impl Lanes {
    /// Whether the event's own lane has not looked at it.
    fn is_ahead_of(&self, event: &Event) -> bool {
        let lane = usize::try_from(self.split.lane_of(event)).ok().and_then(|lane| self.marks.get(lane));
        lane.is_some_and(|lane| event.seq.0 > lane.acked && !lane.above.contains(event.seq))
    }
}

pub(super) fn lanes(tx: &Connection, destination: &str) -> Result<Lanes, StoreError> {
    let mut statement = tx
        .prepare_cached(
            "SELECT acked, acked_above, lanes, ordering, priority FROM main.litepost_cursor WHERE destination = ?1 \
             ORDER BY lane",
        )
        .doing(DOING)?;
    let mut rows = statement.query([destination]).doing(DOING)?;
    let mut lanes = Lanes { marks: Vec::new(), split: 1.into(), settled: aside::reroute::settled(tx, destination)? };
    while let Some(row) = rows.next().doing(DOING)? {
        let above: String = row.get(1).doing(DOING)?;
        let above =
            SeqRanges::parse(&above).ok_or(StoreError::BadState { table: "litepost_cursor", column: "acked_above" })?;
        lanes.split = split_of(row, 2, "litepost_cursor")?;
        lanes.marks.push(LaneMark { acked: row.get(0).doing(DOING)?, above });
    }
    Ok(lanes)
}

/// Whether an event may still be delivered: its lane has not looked at it, or it stands in a blocked line.
pub(super) fn is_unsettled(tx: &Connection, destination: &str, lanes: &Lanes, seq: Seq) -> Result<bool, StoreError> {
    let event = event_at(tx, seq)?;
    if lanes.is_ahead_of(&event) {
        return Ok(true);
    }
    if lanes.settled.binary_search(&seq).is_ok() {
        return Ok(false);
    }
    let (lane, line) = (lanes.split.lane_of(&event), Line::of(&event, lanes.split.ordering));
    tx.prepare_cached(
        "SELECT EXISTS (SELECT 1 FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?5 AND first_seq <= ?2 \
         AND ((line_kind = ?3 AND line = ?4) OR (line_kind = 'event' AND line = CAST(?2 AS TEXT))))",
    )
    .and_then(|mut s| s.query_row(params![destination, seq.0, line.kind.as_str(), &*line.name, lane], |row| row.get(0)))
    .doing(DOING)
}

/// As much of an event as says where it belongs.
fn event_at(tx: &Connection, seq: Seq) -> Result<Event, StoreError> {
    let found: Option<(String, Option<String>, Option<i64>)> = tx
        .prepare_cached(&format!(
            "SELECT topic, {}, {} FROM {} WHERE seq = ?1",
            crate::stored::key!(),
            crate::stored::deliver_after!(),
            all_events(tx)?
        ))
        .and_then(|mut s| s.query_row([seq.0], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).optional())
        .doing(DOING)?;
    let Some((topic, key, later)) = found else { return Err(StoreError::EventMissing { seq }) };
    let mut event = Event::new(seq, "", &topic, "");
    event.key = key.as_deref().map(Into::into);
    event.deliver_after = later.map(crate::contract::millis);
    Ok(event)
}

/// What may be unsettled of a topic or key.
fn candidates(
    tx: &Transaction<'_>,
    destination: &str,
    scope: &Scope,
    up_to: Option<Seq>,
) -> Result<Vec<Seq>, StoreError> {
    let mut statement = tx
        .prepare(&format!(
            "SELECT seq FROM {} WHERE seq > (SELECT min(bound) FROM ( \
               SELECT min(acked) AS bound FROM main.litepost_cursor WHERE destination = ?1 \
               UNION ALL SELECT min(first_seq) - 1 FROM main.litepost_blocked WHERE destination = ?1) \
               WHERE bound IS NOT NULL) \
             AND (?2 <> 'topic' OR topic = ?3) AND (?2 <> 'key' OR key = ?3) AND (?4 IS NULL OR seq <= ?4) \
             AND coalesce({}, ?1) = ?1 ORDER BY seq",
            all_events(tx)?,
            crate::log::only_for!()
        ))
        .doing(DOING)?;
    let values = params![destination, scope.kind(), scope.name(), up_to.map(|seq| seq.0)];
    let rows = statement.query_map(values, |row| row.get(0)).doing(DOING)?;
    let seqs: Vec<i64> = rows.collect::<Result<_, _>>().doing(DOING)?;
    if seqs.len() > MOST {
        return Err(refused(
            format!("{} events would be skipped; the limit is {MOST} at a time", seqs.len()),
            "select fewer events, or recreate the destination with `start = \"now\"`",
        ));
    }
    Ok(seqs.into_iter().map(Seq).collect())
}

/// Whether it was not marked yet.
fn mark(tx: &Transaction<'_>, destination: &str, seq: Seq) -> Result<bool, StoreError> {
    let added = tx
        .prepare_cached("INSERT OR IGNORE INTO main.litepost_skip (destination, seq) VALUES (?1, ?2)")
        .and_then(|mut s| s.execute(params![destination, seq.0]))
        .doing(DOING)?;
    Ok(added == 1)
}

/// What is missing in front of the destination: between its cursor and the oldest event, and between events.
pub(super) fn holes(tx: &Transaction<'_>, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
    let doing = "checking for gaps";
    // The relay reads from the oldest event on that waits in a line.
    let acked: i64 = tx
        .query_row(
            "SELECT coalesce(min(bound), 0) FROM (SELECT min(acked) AS bound FROM main.litepost_cursor WHERE destination = ?1 \
             UNION ALL SELECT min(first_seq) - 1 FROM main.litepost_blocked WHERE destination = ?1) WHERE bound IS NOT NULL",
            [destination],
            |row| row.get(0),
        )
        .doing(doing)?;
    let mut statement = tx
        .prepare(
            "SELECT before + 1, seq - 1 FROM \
               (SELECT seq, lag(seq, 1, ?1) OVER (ORDER BY seq) AS before FROM main.litepost_outbox WHERE seq > ?1) \
             WHERE seq <> before + 1",
        )
        .doing(doing)?;
    let rows = statement
        .query_map([acked.max(aside::upto(tx)?.0)], |row| Ok((Seq(row.get(0)?), Seq(row.get(1)?))))
        .doing(doing)?;
    rows.collect::<Result<_, _>>().doing(doing)
}
