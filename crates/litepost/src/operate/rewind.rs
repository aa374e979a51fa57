//! Delivering again from a position that is behind.
//!
//! Invariants: a cursor only goes back over events that are still in the log; the books balance afterwards. A target
//! with a ledger must be asked for by name ([`Operator::reapply`]); its ledger begins anew then, since its watermark says
//! "applied" of everything up to it: what it has applied would be passed over, and what it never got there (dead letters,
//! blocked lines) would be taken for applied.

use litepost_core::pipeline::Decisions;
use litepost_core::{Millis, Ordering, Seq, SeqRanges};
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{Chunk, pause_while};
use super::lanes::{forget_applied, waiting};
use super::recount::TopicCounts;
use super::{Operator, refused};
use crate::aside;
use crate::clock;
use crate::error::{Doing as _, StoreError};
use crate::lanes::split;
use crate::log::bounds;

const DOING: &str = "rewinding";

/// Where to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindTo {
    /// This event is the first to be delivered again.
    Seq(Seq),
    /// The first event written at or after this time.
    Time(Millis),
}

/// What a rewind came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Rewound {
    /// The first event that is delivered again.
    pub first: Seq,
    /// Where the cursors stood, the highest of the lanes.
    pub from: Seq,
    /// Positions that are looked at again.
    pub events: i64,
    /// Whether a target with a ledger applies them a second time.
    pub reapplied: bool,
}

impl Operator {
    /// Moves a destination's cursors back in one transaction, then resolves the dead letters of that range in chunks.
    /// The destination is paused until the last chunk, also after an interruption.
    pub fn rewind(&mut self, destination: &str, to: RewindTo) -> Result<Rewound, StoreError> {
        let reapply = self.reapply;
        split(&self.connection, destination)?;
        let preview = self.preview(DOING, |tx| plan(tx, destination, to, reapply, 0));
        if self.dry_run {
            return preview;
        }
        // A refusal may no longer apply once the relay has saved its progress.
        let counts = self.count_topics(preview.ok())?;
        let (answer, mut next, mut chunk) = self.with_lanes("rewind", destination, |tx| {
            let mut chunk = Chunk::start();
            let answer = plan(tx, destination, to, reapply, counts.first)?;
            let next = resolve_letters(tx, destination, answer.first, &mut chunk)?;
            move_back(tx, destination, &answer, &counts)?;
            Ok(((answer, next, chunk), json!(answer)))
        })?;
        while let Some(first) = next {
            self.report(first.0 - answer.first.0, answer.events);
            self.pause_after(&chunk);
            (next, chunk) = self.with_lanes("rewind", destination, |tx| {
                let mut chunk = Chunk::start();
                Ok(((resolve_letters(tx, destination, first, &mut chunk)?, chunk), Json::Null))
            })?;
        }
        self.report(answer.events, answer.events);
        Ok(answer)
    }
}

/// Checks a rewind and returns its range. A time is searched for from position `search_from` on.
fn plan(
    tx: &Connection,
    destination: &str,
    to: RewindTo,
    reapply: bool,
    search_from: i64,
) -> Result<Rewound, StoreError> {
    let ledger = must_be_asked_for(tx, destination, reapply)?;
    let first = first_event(tx, to, search_from)?;
    let last_settled = first.prev();
    let waits: Option<(String, i64)> = tx
                .query_row(
                    "SELECT line, first_seq FROM main.litepost_blocked WHERE destination = ?1 AND first_seq < ?2 AND waiting > 0 \
                     AND first_seq > ?3 ORDER BY first_seq LIMIT 1",
                    params![destination, first.0, aside::upto(tx)?.0],
                    |row| Ok((row.get(0)?, row.get(1)?)),
                )
                .optional()
                .doing(DOING)?;
    if let Some((line, seq)) = waits {
        return Err(refused(
            format!("event {seq} (ordering group {line}) comes before event {first} and is still pending"),
            "rewind to that event or an earlier one, or skip it first",
        ));
    }
    let mut from = last_settled;
    for lane in lanes(tx, destination)? {
        if ledger {
            nothing_is_open_before(&lane, first)?;
        }
        from = from.max(lane.top());
    }
    Ok(Rewound { first, from, events: (from.0 - last_settled.0).max(0), reapplied: ledger })
}

fn move_back(tx: &Transaction<'_>, destination: &str, range: &Rewound, counts: &TopicCounts) -> Result<(), StoreError> {
    for lane in lanes(tx, destination)? {
        go_back(tx, destination, &lane, range.first.prev(), None)?;
    }
    forget_applied(tx, destination)?;
    counts.record(tx, destination, range)
}

/// A target with a ledger is not rewound by the way: it would apply twice what it has applied once.
fn must_be_asked_for(tx: &Connection, destination: &str, reapply: bool) -> Result<bool, StoreError> {
    let ledger: bool = tx
        .query_row("SELECT max(ledger) FROM main.litepost_cursor WHERE destination = ?1", [destination], |row| {
            row.get::<_, Option<bool>>(0).map(|ledger| ledger == Some(true))
        })
        .doing(DOING)?;
    if ledger && !reapply {
        return Err(refused(
            format!(
                "{destination} applies each event exactly once; a rewind would reset its ledger and apply events again"
            ),
            "pass `--reapply` to confirm, or use `litepost dead replay ID` to resend only dead letters",
        ));
    }
    Ok(ledger)
}

/// Before the first event nothing may be open: what the ledger had applied there, unknown to the file, would be forgotten
/// with the rest and applied twice.
fn nothing_is_open_before(lane: &LaneMark, first: Seq) -> Result<(), StoreError> {
    if lane.acked >= first.prev() {
        return Ok(());
    }
    Err(refused(
        format!("lane {} has only reached event {}, which is before the rewind position", lane.lane, lane.acked),
        "rewind to the next event or an earlier one, or wait for that lane to catch up",
    ))
}

/// Has a lane read on behind `last_settled`: everything, its blocked lines included, or all but `passed_over`, of which nothing
/// changes.
pub(super) fn go_back(
    tx: &Transaction<'_>,
    destination: &str,
    lane: &LaneMark,
    last_settled: Seq,
    passed_over: Option<PassedOver>,
) -> Result<(), StoreError> {
    let passed = lane.acked.0 + lane.above.count();
    let (mut above, waiting) = match passed_over {
        Some(passed_over) => (passed_over.events, passed_over.no_longer_waiting),
        None => (SeqRanges::default(), hold_lines(tx, destination, lane.lane, last_settled.next())?),
    };
    for &(from, to) in lane.above.as_slice().iter().filter(|range| range.0 <= last_settled) {
        above.insert_range(from, to.min(last_settled));
    }
    let acked = above.advance(lane.acked.min(last_settled));
    let adjusted = passed - acked.0 - above.count() - waiting;
    let changed = tx
        .execute(
            "UPDATE main.litepost_cursor SET acked = ?3, acked_above = ?5, adjusted = adjusted + ?4 \
             WHERE destination = ?1 AND lane = ?2",
            params![destination, lane.lane, acked.0, adjusted, above.to_text(usize::MAX)],
        )
        .doing(DOING)?;
    if changed != 1 {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane: lane.lane });
    }
    aside::reroute::after_rewind(tx, destination, lane.lane, clock::wall())
}

/// The event of a dead letter is delivered again, discarded or not, so the letter is done with. Where it was replayed, the replay is: the relay passes
/// over what it stands for ([`litepost_core::pipeline::Decisions::replayed`]).
/// Works from `first` on until the chunk is full, and returns where to continue.
fn resolve_letters(
    tx: &Connection,
    destination: &str,
    first: Seq,
    chunk: &mut Chunk,
) -> Result<Option<Seq>, StoreError> {
    const STEP: u16 = 25;
    let mut next = Some(first.0);
    while let Some(first) = next {
        next = tx
            .prepare_cached(
                "SELECT seq FROM main.litepost_dead WHERE destination = ?1 AND seq > ?2 ORDER BY seq LIMIT 1 OFFSET ?3",
            )
            .and_then(|mut s| s.query_row(params![destination, first, STEP], |row| row.get(0)).optional())
            .doing(DOING)?;
        tx.prepare_cached(
            "UPDATE main.litepost_dead SET replayed_at = ?4, replayed_as = seq, discarded_at = NULL \
             WHERE destination = ?1 AND seq >= ?2 AND seq < ?3 AND replayed_at IS NULL",
        )
        .and_then(|mut s| s.execute(params![destination, first, next.unwrap_or(i64::MAX), clock::wall().0]))
        .doing(DOING)?;
        chunk.add(STEP.into(), 0);
        if chunk.is_full() {
            break;
        }
    }
    pause_while(tx, destination, "rewind", next.is_some())?;
    Ok(next.map(Seq))
}

pub(super) fn first_event(tx: &Connection, to: RewindTo, search_from: i64) -> Result<Seq, StoreError> {
    let (Some(newest), Some(oldest)) = bounds(tx)? else {
        return Err(refused(
            "the log is empty",
            "set `retain` or `retain_rows` to keep delivered events for future rewinds",
        ));
    };
    match to {
        RewindTo::Seq(seq) if seq.0 < oldest => Err(refused(
            format!("event {seq} has been pruned; the oldest event in the log is {oldest}"),
            "rewind to the oldest event; raise `retain` or `retain_rows` to keep more in future",
        )),
        RewindTo::Seq(seq) if seq.0 > newest => {
            Err(refused(format!("the log ends at event {newest}"), "choose an event that is in the log"))
        }
        RewindTo::Seq(seq) => Ok(seq),
        RewindTo::Time(at) => {
            let found: Option<i64> = tx
                .query_row(
                    concat!(
                        "SELECT min(seq) FROM main.litepost_outbox WHERE ",
                        crate::stored::millis!("created_at"),
                        " >= ?1 AND seq >= ?2"
                    ),
                    [at.0, search_from],
                    |row| row.get(0),
                )
                .doing(DOING)?;
            found
                .map(Seq)
                .ok_or_else(|| refused("no event in the log was written at or after that time", "give an earlier time"))
        }
    }
}

/// What is not read again although it stands behind the position that a lane goes back to.
#[derive(Default)]
pub(super) struct PassedOver {
    pub(super) events: SeqRanges,
    /// How many events stood in blocked lines that are gone.
    pub(super) no_longer_waiting: i64,
}

/// How far a lane is.
pub(super) struct LaneMark {
    pub(super) lane: u32,
    pub(super) acked: Seq,
    pub(super) above: SeqRanges,
}

impl LaneMark {
    /// The last event that it has passed.
    pub(super) fn top(&self) -> Seq {
        self.above.as_slice().last().map_or(self.acked, |range| range.1.max(self.acked))
    }
}

pub(super) fn lanes(tx: &Connection, destination: &str) -> Result<Vec<LaneMark>, StoreError> {
    let mut statement =
        tx.prepare("SELECT lane, acked, acked_above FROM main.litepost_cursor WHERE destination = ?1").doing(DOING)?;
    let mut rows = statement.query([destination]).doing(DOING)?;
    let mut lanes = Vec::new();
    while let Some(row) = rows.next().doing(DOING)? {
        let above: String = row.get(2).doing(DOING)?;
        let above =
            SeqRanges::parse(&above).ok_or(StoreError::BadState { table: "litepost_cursor", column: "acked_above" })?;
        lanes.push(LaneMark { lane: row.get(0).doing(DOING)?, acked: Seq(row.get(1).doing(DOING)?), above });
    }
    Ok(lanes)
}

/// As [`forget_lines`]; but a line that is held behind a dead letter from before `first` goes on being held, empty, so that what is
/// read again waits in it. The last letter before the line is the one that holds it: with those before it somebody has dealt.
/// A line that starts among the events set aside stays as well, since those cannot be read again.
fn hold_lines(tx: &Transaction<'_>, destination: &str, lane: u32, first: Seq) -> Result<i64, StoreError> {
    let (before, aside) = (waiting(tx, destination, lane)?, aside::upto(tx)?.0);
    let strict = split(tx, destination)?.ordering == Ordering::Strict;
    tx.execute(
        "DELETE FROM main.litepost_blocked AS b WHERE destination = ?1 AND lane = ?2 AND first_seq > ?6 AND NOT ( \
           state = 'held' AND error_code IS NOT ?5 AND coalesce((SELECT max(d.seq) FROM main.litepost_dead d \
             WHERE d.destination = b.destination AND d.seq < b.first_seq AND d.reason NOT IN ('skipped', 'expired') AND b.line = \
               CASE WHEN b.line_kind = 'key' THEN d.key WHEN d.key IS NULL OR ?4 THEN d.topic END), ?3) < ?3)",
        params![destination, lane, first.0, strict, Decisions::PAUSED, aside],
    )
    .doing(DOING)?;
    tx.execute(
        "UPDATE main.litepost_blocked SET first_seq = min(first_seq, ?3), waiting = 0 WHERE destination = ?1 AND lane = ?2 \
         AND first_seq > ?4",
        params![destination, lane, first.0, aside],
    )
    .doing(DOING)?;
    Ok(before - waiting(tx, destination, lane)?)
}

/// The lines of a lane are read again with everything else. Returns how many events stood in them.
pub(super) fn forget_lines(tx: &Transaction<'_>, destination: &str, lane: u32) -> Result<i64, StoreError> {
    let waiting = waiting(tx, destination, lane)?;
    tx.execute("DELETE FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2", params![destination, lane])
        .doing(DOING)?;
    Ok(waiting)
}
