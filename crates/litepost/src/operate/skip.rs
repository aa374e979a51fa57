//! Taking events out of their line, and going on behind a hole.
//!
//! Invariant: a skip only marks; the event is settled by the relay when it is next in its line, with a copy among the
//! dead letters, so order holds and nothing is lost from sight.

use std::collections::{BTreeSet, VecDeque};

use litepost_core::{Event, Line, Seq, SeqRanges, Split};
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};
use serde_json::{Value as Json, json};

use super::chunks::{Chunk, pause_while};
use super::{Operator, Scope, count, refused};
use crate::aside::{self, all_events};
use crate::clock;
use crate::error::{Doing as _, StoreError};
use crate::lanes::split_of;
use crate::log::{LogReader, bounds, newest};

const DOING: &str = "skipping events";

/// Candidates per read.
const PAGE: u16 = 5_000;

impl Operator {
    /// Marks events to be skipped by a destination, and returns those that were not yet. One that is settled already is an
    /// error.
    pub fn skip(&mut self, destination: &str, seqs: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        let dry_run = self.dry_run;
        self.with_lanes("skip", destination, |tx| {
            let lanes = lanes(tx, destination)?;
            let (mut marked, mut seen) = (Vec::new(), BTreeSet::new());
            for &seq in seqs {
                must_be_in_log(tx, seq)?;
                if !is_unsettled(tx, destination, &lanes, seq)? {
                    return Err(refused(
                        format!("{destination} has already settled event {seq}"),
                        "run `litepost dead list` to check whether it is a dead letter",
                    ));
                }
                if seen.insert(seq) && mark(tx, destination, seq, dry_run)? {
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
        let mut all = Vec::new();
        self.skip_each(destination, scope, up_to, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::skip_all`], in constant memory: `each` receives every chunk once it is committed. The destination is
    /// paused until the last chunk, also after an interruption.
    pub fn skip_each(
        &mut self,
        destination: &str,
        scope: &Scope,
        up_to: Option<Seq>,
        mut each: impl FnMut(Vec<Seq>),
    ) -> Result<(), StoreError> {
        let (dry_run, start) = (self.dry_run, settled_up_to(&self.connection, destination)?);
        let last = newest(&self.connection)?.min(up_to.unwrap_or(Seq(i64::MAX)));
        let (mut read_up_to, mut queue, mut is_first) = (start, VecDeque::new(), true);
        loop {
            if queue.len() < usize::from(PAGE) && read_up_to < last {
                let page = candidates(&self.connection, destination, scope, read_up_to, last)?;
                read_up_to = page.get(usize::from(PAGE) - 1).copied().unwrap_or(last);
                queue.extend(page);
            }
            let (skipped, chunk) = self.with_lanes("skip", destination, |tx| {
                let (mut chunk, lanes, mut skipped) = (Chunk::start(), lanes(tx, destination)?, Vec::new());
                while !chunk.is_full()
                    && let Some(seq) = queue.pop_front()
                {
                    chunk.add(1, 0);
                    let is_pending = match is_unsettled(tx, destination, &lanes, seq) {
                        // Delivered and pruned since it was read.
                        Err(StoreError::EventMissing { .. }) => false,
                        other => other?,
                    };
                    if is_pending && mark(tx, destination, seq, dry_run)? {
                        skipped.push(seq);
                    }
                }
                if !dry_run {
                    pause_while(tx, destination, "skip", !queue.is_empty() || read_up_to < last)?;
                }
                let detail = json!({ "scope": scope.kind(), "name": scope.name(), "seqs": skipped });
                let detail = if is_first || !skipped.is_empty() { detail } else { Json::Null };
                Ok(((skipped, chunk), detail))
            })?;
            each(skipped);
            let done_up_to = queue.front().map_or(read_up_to, |seq| seq.prev());
            self.report(done_up_to.0 - start.0, last.0.saturating_sub(start.0));
            if done_up_to >= last {
                return Ok(());
            }
            is_first = false;
            self.pause_after(&chunk);
        }
    }

    /// Accepts that the events missing from the log are lost, so that the destination goes on behind them. Returns the
    /// ranges, inclusive.
    pub fn accept_holes(&mut self, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let (actor, reason) = (self.who.actor.clone(), self.who.reason.clone());
        let dry_run = self.dry_run;
        self.with_lanes("accept holes", destination, |tx| {
            let holes = holes(tx, destination)?;
            if holes.is_empty() {
                return Err(refused(
                    format!("{destination} is not stalled at a gap in the log"),
                    "run `litepost status` to see the destination's state",
                ));
            }
            for (first, last) in holes.iter().filter(|_| !dry_run) {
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

/// The position up to which a destination has settled every event.
pub(super) fn settled_up_to(tx: &Connection, destination: &str) -> Result<Seq, StoreError> {
    tx.query_row(
        "SELECT coalesce(min(bound), 0) FROM (SELECT min(acked) AS bound FROM main.litepost_cursor WHERE destination = ?1 \
         UNION ALL SELECT min(first_seq) - 1 FROM main.litepost_blocked WHERE destination = ?1) WHERE bound IS NOT NULL",
        [destination],
        |row| row.get(0).map(Seq),
    )
    .doing("reading a destination's position")
}

/// The next page of events of a topic or key, after `after` and up to `last`.
fn candidates(
    tx: &Connection,
    destination: &str,
    scope: &Scope,
    after: Seq,
    last: Seq,
) -> Result<Vec<Seq>, StoreError> {
    let sql = format!(
        "SELECT seq FROM {} WHERE seq > ?4 AND seq <= ?5 AND (?2 <> 'topic' OR topic = ?3) AND (?2 <> 'key' OR key = ?3) \
         AND coalesce({}, ?1) = ?1 ORDER BY seq LIMIT {PAGE}",
        all_events(tx)?,
        crate::log::only_for!()
    );
    let values = params![destination, scope.kind(), scope.name(), after.0, last.0];
    tx.prepare_cached(&sql).and_then(|mut s| s.query_map(values, |row| row.get(0).map(Seq))?.collect()).doing(DOING)
}

/// Whether it was not marked yet.
fn mark(tx: &Transaction<'_>, destination: &str, seq: Seq, dry_run: bool) -> Result<bool, StoreError> {
    if dry_run {
        return Ok(
            count(tx, "main.litepost_skip WHERE destination = ?1 AND seq = ?2", params![destination, seq.0])? == 0
        );
    }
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
    let acked = settled_up_to(tx, destination)?.0;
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
