//! Replays, discards and purges any number of dead letters.
//!
//! Invariants: the selection is made once, without the write lock; each chunk checks its dead letters again and has its
//! own audit entry. Dead letters that are named by ID change in one transaction.

use std::time::Duration;

use litepost_core::Millis;
use rusqlite::{Connection, Transaction, params};
use serde_json::{Value as Json, json};

use super::chunks::Chunk;
use super::dead::{Appender, expect_one, open_letters};
use super::{NewBody, Operator, Replayed};
use crate::aside::all_events;
use crate::clock;
use crate::dead::{self, DeadFilter, DeadSummary};
use crate::error::{Doing as _, StoreError};
use crate::lanes::tally;

const DOING: &str = "updating dead letters";

/// Dead letters per read of the selection.
const PAGE: u32 = 10_000;

impl Operator {
    /// Replays the letters that `filter` names and that are still open, at most `filter.limit`, in the order of the log.
    /// After an error, earlier chunks stay replayed.
    pub fn replay(&mut self, filter: &DeadFilter) -> Result<Vec<Replayed>, StoreError> {
        let mut all = Vec::new();
        self.replay_each(filter, None, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::replay`], in constant memory: `each` receives every chunk once it is committed. With an
    /// `interval`, a chunk is one dead letter, and chunks are that far apart.
    pub fn replay_each(
        &mut self,
        filter: &DeadFilter,
        interval: Option<Duration>,
        each: impl FnMut(Vec<Replayed>),
    ) -> Result<(), StoreError> {
        let mut appender = Appender::new(&self.connection, self.dry_run)?;
        let replay = |tx: &Transaction<'_>, letter: DeadSummary| appender.append(tx, &letter, &NewBody::default());
        self.in_chunks("replay", &unresolved(filter), interval, replay, |done| json!({ "letters": done }), each)
    }

    /// Marks the letters that `filter` names as done with. They stay. After an error, earlier chunks stay discarded.
    pub fn discard(&mut self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let mut all = Vec::new();
        self.discard_each(filter, |chunk| all.extend(chunk))?;
        Ok(all)
    }

    /// As [`Operator::discard`], in constant memory: `each` receives every chunk once it is committed.
    pub fn discard_each(&mut self, filter: &DeadFilter, each: impl FnMut(Vec<DeadSummary>)) -> Result<(), StoreError> {
        let (dry_run, now) = (self.dry_run, clock::wall());
        let discard = |tx: &Transaction<'_>, letter: DeadSummary| {
            if !dry_run {
                tx.prepare_cached("UPDATE main.litepost_dead SET discarded_at = ?2 WHERE dead_id = ?1")
                    .and_then(|mut s| s.execute(params![letter.dead_id, now.0]))
                    .doing(DOING)?;
            }
            Ok(letter)
        };
        let detail =
            |done: &[DeadSummary]| json!({ "dead_ids": done.iter().map(|letter| letter.dead_id).collect::<Vec<_>>() });
        self.in_chunks("discard", &unresolved(filter), None, discard, detail, each)
    }

    /// Deletes letters that are done with (replayed or discarded) and older than `older_than_ms`, at most
    /// `filter.limit`; returns how many.
    pub fn purge(&mut self, filter: &DeadFilter, older_than_ms: i64) -> Result<usize, StoreError> {
        let filter = DeadFilter {
            done: Some(true),
            dead_until: Some(Millis(clock::wall().0.saturating_sub(older_than_ms.max(0)))),
            ..filter.clone()
        };
        let (dry_run, mut purged) = (self.dry_run, 0);
        let purge = |tx: &Transaction<'_>, letter: DeadSummary| {
            if !dry_run {
                note_replay(tx, &letter)?;
                delete(tx, &letter.destination, letter.dead_id)?;
            }
            Ok(letter.dead_id)
        };
        let detail = |done: &[i64]| json!({ "dead_ids": done, "older_than_ms": older_than_ms });
        self.in_chunks("purge", &filter, None, purge, detail, |chunk| purged += chunk.len())?;
        Ok(purged)
    }

    fn in_chunks<T>(
        &mut self,
        action: &'static str,
        filter: &DeadFilter,
        interval: Option<Duration>,
        mut apply: impl FnMut(&Transaction<'_>, DeadSummary) -> Result<T, StoreError>,
        detail: impl Fn(&[T]) -> Json,
        mut each: impl FnMut(Vec<T>),
    ) -> Result<(), StoreError> {
        let by_id = !filter.ids.is_empty();
        let interval = interval.filter(|_| !by_id && !self.dry_run);
        let (selection, total) = select(&self.connection, filter)?;
        let mut statement =
            selection.prepare("SELECT dead_id, seq FROM selected ORDER BY rank, dead_id LIMIT ?1").doing(DOING)?;
        let rows = statement.query_map([filter.limit], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)));
        let (mut rows, mut seen) = (rows.doing(DOING)?.peekable(), 0);
        loop {
            let (done, chunk) = self.transact(action, filter.destination.as_deref(), |tx| {
                let (mut done, mut chunk, mut destinations) = (Vec::new(), Chunk::start(), Vec::new());
                if by_id && filter.done == Some(false) {
                    // Refuses IDs that are missing or resolved.
                    open_letters(tx, filter)?;
                }
                for row in rows.by_ref() {
                    let (dead_id, seq) = row.doing(DOING)?;
                    seen += 1;
                    chunk.add(1, 0);
                    let found = dead::summary_and_size(tx, dead_id)?;
                    if let Some((letter, bytes)) = found.filter(|(letter, _)| is_unchanged(letter, seq, filter)) {
                        if !destinations.contains(&letter.destination) {
                            destinations.push(letter.destination.clone());
                        }
                        done.push(apply(tx, letter)?);
                        chunk.add(0, bytes);
                    }
                    if !by_id && (chunk.is_full() || interval.is_some()) {
                        break;
                    }
                }
                let mut detail = detail(&done);
                detail["destination"] = json!(destinations.first().filter(|_| destinations.len() == 1));
                Ok(((done, chunk), detail))
            })?;
            each(done);
            self.report(seen, total);
            if rows.peek().is_none() {
                return Ok(());
            }
            match interval {
                Some(interval) => std::thread::sleep(interval),
                None => self.pause_after(&chunk),
            }
        }
    }
}

fn unresolved(filter: &DeadFilter) -> DeadFilter {
    DeadFilter { done: Some(false), in_log_order: true, ..filter.clone() }
}

/// Another operator may have resolved or purged the dead letter since the selection, and its ID may have been reused.
fn is_unchanged(letter: &DeadSummary, seq: i64, filter: &DeadFilter) -> bool {
    letter.seq.0 == seq && filter.done == Some(letter.replayed_at.is_some() || letter.discarded_at.is_some())
}

/// Lists the matching dead letters in a private database, which SQLite moves to a temporary file when it grows, and
/// counts them. No index of the outbox has the order of the log, so sorting for each chunk would be quadratic.
fn select(connection: &Connection, filter: &DeadFilter) -> Result<(Connection, i64), StoreError> {
    let doing = "listing the selected dead letters in a temporary file";
    let selection = Connection::open("").doing(doing)?;
    selection
        .execute_batch("BEGIN; CREATE TABLE selected (rank, dead_id, seq, PRIMARY KEY (rank, dead_id)) WITHOUT ROWID")
        .doing(doing)?;
    let one_page = filter.limit <= PAGE;
    let mut page =
        if one_page { filter.clone() } else { DeadFilter { limit: PAGE, in_log_order: false, ..filter.clone() } };
    let mut total = 0;
    loop {
        let letters = dead::list(connection, &page)?;
        let mut insert = selection.prepare_cached("INSERT INTO selected VALUES (?1, ?2, ?3)").doing(doing)?;
        for letter in &letters {
            let rank = if filter.in_log_order { letter.seq.0 } else { 0 };
            insert.execute([rank, letter.dead_id, letter.seq.0]).doing(doing)?;
            page.after = letter.dead_id;
            total += 1;
        }
        if one_page || letters.len() < PAGE as usize {
            break;
        }
    }
    Ok((selection, total.min(i64::from(filter.limit))))
}

/// A purged dead letter no longer shows that a replay replaces its event. A mark does, in case of a rewind.
fn note_replay(tx: &Connection, letter: &DeadSummary) -> Result<(), StoreError> {
    if letter.replayed_as <= Some(letter.seq) {
        return Ok(());
    }
    tx.prepare_cached(&format!(
        "INSERT OR IGNORE INTO main.litepost_skip (destination, seq) SELECT ?1, -?2 \
         WHERE EXISTS (SELECT 1 FROM {} WHERE seq = ?2)",
        all_events(tx)?
    ))
    .and_then(|mut s| s.execute(params![letter.destination, letter.seq.0]))
    .map(drop)
    .doing(DOING)
}

/// Deletes a dead letter and counts it as purged. The lowest lane counts, because lanes may have changed since.
pub(super) fn delete(tx: &Connection, destination: &str, dead_id: i64) -> Result<(), StoreError> {
    tally::letter(tx, dead_id, 0, 1)?;
    let deleted = tx
        .prepare_cached("DELETE FROM main.litepost_dead WHERE dead_id = ?1")
        .and_then(|mut s| s.execute([dead_id]))
        .doing(DOING)?;
    expect_one(deleted, dead_id)?;
    tx.prepare_cached(
        "UPDATE main.litepost_cursor SET purged = purged + 1 WHERE destination = ?1 \
         AND lane = (SELECT min(lane) FROM main.litepost_cursor WHERE destination = ?1)",
    )
    .and_then(|mut s| s.execute([destination]))
    .map(drop)
    .doing(DOING)
}
