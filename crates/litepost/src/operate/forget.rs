//! Forgetting a destination that nobody delivers to any more.
//!
//! Its cursor holds the log: what it has not got is not pruned, and counts as pending for the producers' limit. Invariants: a
//! dead letter that nobody has dealt with is never forgotten; nothing of the destination is left that a later one of the same
//! name could take for its own, but the number of its last split into lanes.

use litepost_core::Seq;
use rusqlite::{Connection, Transaction, params};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{Chunk, pause_while};
use super::lanes::forget_applied;
use super::skip::settled_up_to;
use super::{Operator, bulk, count, refused};
use crate::aside;
use crate::dead;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "forgetting a destination";

/// What a destination left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Forgotten {
    /// Up to where it had settled everything.
    pub acked: Seq,
    /// Events of the log behind that, which it will never get.
    pub events: i64,
    /// Dead letters that were done with.
    pub letters: usize,
}

impl Operator {
    /// Removes everything that the file knows of a destination. A relay that still has it in its configuration registers it
    /// anew. Dead letters are deleted in chunks; the destination is paused until the last one, also after an interruption.
    pub fn forget(&mut self, destination: &str) -> Result<Forgotten, StoreError> {
        crate::lanes::split(&self.connection, destination)?;
        let mut answer = self.preview(DOING, |tx| survey(tx, destination))?;
        if self.dry_run {
            return Ok(answer);
        }
        let (total, mut done) = (i64::try_from(answer.letters).unwrap_or(i64::MAX), 0);
        loop {
            let (is_done, chunk) = self.with_lanes("forget", destination, |tx| {
                let mut chunk = Chunk::start();
                // A relay may have settled more events before it handed over its lanes.
                let acked = settled_up_to(tx, destination)?;
                answer.events += count_events(tx, destination, acked, answer.acked)?;
                answer.events -= count_events(tx, destination, answer.acked, acked)?;
                answer.acked = acked;
                // First, because it needs the dead letters. It does nothing in later chunks.
                aside::reroute::close(tx, destination)?;
                if !delete_letters(tx, destination, &mut chunk, &mut done)?
                    || !delete_marks(tx, destination, &mut chunk)?
                {
                    pause_while(tx, destination, "forget", true)?;
                    return Ok(((false, chunk), Json::Null));
                }
                delete_state(tx, destination)?;
                Ok(((true, chunk), json!(answer)))
            })?;
            self.report(if is_done { total } else { done }, total);
            if is_done {
                return Ok(answer);
            }
            self.pause_after(&chunk);
        }
    }
}

fn survey(tx: &Connection, destination: &str) -> Result<Forgotten, StoreError> {
    require_resolved(tx, destination)?;
    let acked = settled_up_to(tx, destination)?;
    let events = count_events(tx, destination, acked, Seq(i64::MAX))?;
    Ok(Forgotten { acked, events, letters: count(tx, "main.litepost_dead WHERE destination = ?1", [destination])? })
}

fn require_resolved(tx: &Connection, destination: &str) -> Result<(), StoreError> {
    match dead::open(tx, destination)? {
        0 => Ok(()),
        open => Err(refused(
            format!("{destination} has {open} unresolved dead letters"),
            "save them with `litepost dead export --destination DESTINATION`, then run `litepost dead discard \
             --all --destination DESTINATION`",
        )),
    }
}

fn count_events(tx: &Connection, destination: &str, after: Seq, last: Seq) -> Result<i64, StoreError> {
    let sql = format!(
        "SELECT count(*) FROM {} WHERE seq > ?2 AND seq <= ?3 AND coalesce({}, ?1) = ?1",
        aside::all_events(tx)?,
        crate::log::only_for!()
    );
    tx.query_row(&sql, params![destination, after.0, last.0], |row| row.get(0)).doing(DOING)
}

/// Purges dead letters until the chunk is full. True when none is left.
fn delete_letters(tx: &Connection, destination: &str, chunk: &mut Chunk, done: &mut i64) -> Result<bool, StoreError> {
    let sql = "SELECT dead_id, coalesce(replayed_at, discarded_at) IS NULL, octet_length(payload) \
               FROM main.litepost_dead WHERE destination = ?1 ORDER BY seq DESC LIMIT 100";
    loop {
        let letters: Vec<(i64, bool, i64)> = tx
            .prepare_cached(sql)
            .and_then(|mut s| s.query_map([destination], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?.collect())
            .doing(DOING)?;
        if letters.is_empty() {
            return Ok(true);
        }
        for (dead_id, is_open, bytes) in letters {
            if is_open {
                require_resolved(tx, destination)?;
            }
            if chunk.is_full() {
                return Ok(false);
            }
            bulk::delete(tx, destination, dead_id)?;
            chunk.add(1, bytes);
            *done += 1;
        }
    }
}

/// Deletes skip marks until the chunk is full. True when none is left.
fn delete_marks(tx: &Connection, destination: &str, chunk: &mut Chunk) -> Result<bool, StoreError> {
    let sql = "DELETE FROM main.litepost_skip WHERE destination = ?1 AND seq IN \
               (SELECT seq FROM main.litepost_skip WHERE destination = ?1 LIMIT 500)";
    loop {
        let deleted = tx.prepare_cached(sql).and_then(|mut s| s.execute([destination])).doing(DOING)?;
        chunk.add(deleted, 0);
        if deleted == 0 || chunk.is_full() {
            return Ok(deleted == 0);
        }
    }
}

fn delete_state(tx: &Transaction<'_>, destination: &str) -> Result<(), StoreError> {
    // The destination may remember its lanes, and must not take a later one's events for applied: those begin another split.
    forget_applied(tx, destination)?;
    let settled = aside::is_available(tx)?.then_some("settled");
    for table in ["cursor", "blocked", "tally", "receipt", "pause", "wanted"].into_iter().chain(settled) {
        tx.execute(&format!("DELETE FROM main.litepost_{table} WHERE destination = ?1"), [destination]).doing(DOING)?;
    }
    Ok(())
}
