//! Replication's events in the outbox: `type` is a table's name and `source` encoded keys, joined by `;`. One without keys is a
//! marker, which only makes the relay call the replicator. The `key` column stays NULL, so that no blocked key of another
//! destination claims these events.
//!
//! Invariant: a reader never passes a missing event without reporting it, whatever was done to cursors and retention.

use std::ops::ControlFlow;

use rusqlite::{Connection, OptionalExtension as _};
use sha2::{Digest as _, Sha256};

use crate::Error;

/// The topic of all replicas of a database.
pub const TOPIC: &str = litepost_core::REPLICATION_TOPIC;

/// The start of the statement that appends an event.
pub(super) const APPEND: &str = "INSERT INTO litepost_outbox (id, topic, type, source, payload)";

/// An event's id, much cheaper than the default. It only has to tell events at the same position apart, after a restore.
pub(super) const NEW_ID: &str = "hex(randomblob(6))";

/// Events that one call of [`LogPosition::follow`] reads.
const EVENTS_MAX: i64 = 100_000;

/// Appends a marker and returns its position.
pub(super) fn append_marker(connection: &Connection) -> Result<i64, Error> {
    connection.execute(&format!("{APPEND} VALUES ({NEW_ID}, '{TOPIC}', '', NULL, '')"), [])?;
    Ok(connection.last_insert_rowid())
}

/// Logs a key as a trigger would, so that every replica writes that row again.
pub(super) fn append_key(connection: &Connection, table: &str, key: &str) -> Result<(), Error> {
    connection.prepare_cached(&format!("{APPEND} VALUES ({NEW_ID}, '{TOPIC}', ?1, ?2, '')"))?.execute([table, key])?;
    Ok(())
}

/// As [`append_marker`], in a transaction of its own.
pub(super) fn commit_marker(connection: &Connection) -> Result<i64, Error> {
    let tx = litepost::write_lock::begin(connection)?;
    let seq = append_marker(&tx)?;
    tx.commit()?;
    Ok(seq)
}

/// The newest position.
pub(super) fn head(connection: &Connection) -> Result<i64, Error> {
    Ok(litepost::operate::head(connection)?.0)
}

/// The position of replication's newest event; 0 if there is none.
pub(super) fn newest_change(connection: &Connection) -> Result<i64, Error> {
    let sql = "SELECT coalesce((SELECT seq FROM main.litepost_outbox NOT INDEXED WHERE topic = ?1 ORDER BY seq DESC LIMIT 1), 0)";
    Ok(connection.query_row(sql, [TOPIC], |row| row.get(0))?)
}

/// A short digest of `parts`.
pub(super) fn digest<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let add = |hash: Sha256, part: &[u8]| hash.chain_update((part.len() as u64).to_le_bytes()).chain_update(part);
    hex::encode_upper(&parts.into_iter().fold(Sha256::new(), add).finalize()[..12])
}

/// A position in the log, with the evidence that the log is still the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    pub(super) seq: i64,
    /// The digest of the id of the event at `seq`; empty if unknown.
    pub(super) id: String,
    /// The number of replication's events up to `seq`, including pruned ones.
    pub(super) seen: i64,
}

/// Where [`LogPosition::follow`] stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FollowOutcome {
    /// At the end of the log, which is always a commit boundary.
    End,
    /// Before the end.
    Partly,
    /// After events that are missing. Any row may have changed.
    Gap,
}

impl LogPosition {
    /// Fails if the log no longer leads through this place.
    pub(super) fn require_same_log(&self, snapshot: &Connection) -> Result<(), Error> {
        let is_same = match id_at(snapshot, self.seq)? {
            Some(id) => self.id.is_empty() || id == self.id,
            None => head(snapshot)? >= self.seq,
        };
        if is_same {
            return Ok(());
        }
        Err(Error::Restored)
    }

    /// Moves forward and passes each position, table and encoded key to `visit`, until that breaks. Needs a transaction.
    pub(super) fn follow(
        &mut self,
        snapshot: &Connection,
        mut visit: impl FnMut(i64, &str, &str) -> Result<ControlFlow<()>, Error>,
    ) -> Result<FollowOutcome, Error> {
        self.require_same_log(snapshot)?;
        let (start, head) = (self.seq, head(snapshot)?);
        // `source` is stored after the payload, which may be large in other events.
        let mut statement = snapshot.prepare_cached(
            "SELECT seq, topic = ?2, type, iif(topic = ?2, source, NULL) FROM main.litepost_outbox NOT INDEXED \
             WHERE seq > ?1 ORDER BY seq",
        )?;
        let mut rows = statement.query((start, TOPIC))?;
        while let Some(row) = rows.next()? {
            let seq: i64 = row.get(0)?;
            if seq != self.seq + 1 && !self.skip_to(snapshot, seq)? {
                return Ok(FollowOutcome::Gap);
            }
            self.seq = seq;
            self.seen += row.get::<_, i64>(1)?;
            let mut is_done = seq - start >= EVENTS_MAX;
            if let (Ok(table), Ok(keys)) = (row.get_ref(2)?.as_str(), row.get_ref(3)?.as_str()) {
                for key in keys.split(';') {
                    is_done |= visit(seq, table, key)?.is_break();
                }
            }
            if is_done {
                break;
            }
        }
        if self.seq != start {
            self.id = id_at(snapshot, self.seq)?.unwrap_or_default();
        }
        Ok(if self.seq == head { FollowOutcome::End } else { FollowOutcome::Partly })
    }

    /// Moves to just before `next`. Returns whether only pruned events of other topics are in between, which is normal.
    fn skip_to(&mut self, snapshot: &Connection, next: i64) -> Result<bool, Error> {
        let (oldest, pruned): (i64, i64) = snapshot.query_row(
            "SELECT min(seq), coalesce((SELECT events FROM main.litepost_pruned WHERE topic = ?1), 0) \
             FROM main.litepost_outbox",
            [TOPIC],
            |row| Ok((row.get(0)?, row.get(1)?)),
        )?;
        let is_harmless = next == oldest && pruned == self.seen;
        *self = Self { seq: next - 1, id: String::new(), seen: if next == oldest { pruned } else { self.seen } };
        Ok(is_harmless)
    }
}

fn id_at(snapshot: &Connection, seq: i64) -> Result<Option<String>, Error> {
    let mut statement = snapshot.prepare_cached(litepost::statements::READ_EVENT_ID)?;
    Ok(statement.query_row([seq], |row| Ok(digest([row.get_ref(0)?.as_bytes()?]))).optional()?)
}
