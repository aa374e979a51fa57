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
pub(super) const INSERT_EVENT_SQL: &str = "INSERT INTO litepost_outbox (id, topic, type, source, payload)";

/// An event's id, much cheaper than the default. It only has to tell events at the same position apart, after a restore.
pub(super) const NEW_ID_SQL: &str = "hex(randomblob(6))";

/// Events that one call of [`LogPosition::read_changed_keys`] reads.
const MAX_EVENTS_PER_READ: i64 = 100_000;

/// Appends an event without keys, which only makes the relay call the replicas. Returns its position.
pub(super) fn append_marker(connection: &Connection) -> Result<i64, Error> {
    connection.execute(&format!("{INSERT_EVENT_SQL} VALUES ({NEW_ID_SQL}, '{TOPIC}', '', NULL, '')"), [])?;
    Ok(connection.last_insert_rowid())
}

/// Logs a key as a trigger would, so that every replica writes that row again.
pub(super) fn append_key(connection: &Connection, table: &str, key: &str) -> Result<(), Error> {
    connection
        .prepare_cached(&format!("{INSERT_EVENT_SQL} VALUES ({NEW_ID_SQL}, '{TOPIC}', ?1, ?2, '')"))?
        .execute([table, key])?;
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
    Ok(litepost::log::newest(connection)?.0)
}

/// The position of replication's newest event; 0 if there is none.
pub(super) fn newest_replication_seq(connection: &Connection) -> Result<i64, Error> {
    let sql = "SELECT coalesce((SELECT seq FROM main.litepost_outbox NOT INDEXED WHERE topic = ?1 ORDER BY seq DESC LIMIT 1), 0)";
    Ok(connection.query_row(sql, [TOPIC], |row| row.get(0))?)
}

/// A short digest of `parts`.
pub(super) fn digest<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let add_part = |hash: Sha256, part: &[u8]| hash.chain_update((part.len() as u64).to_le_bytes()).chain_update(part);
    hex::encode_upper(&parts.into_iter().fold(Sha256::new(), add_part).finalize()[..12])
}

/// A position in the log, with the evidence that the log is still the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    pub(super) seq: i64,
    /// The digest of the id of the event at `seq`; empty if unknown.
    pub(super) id_digest: String,
    /// The number of replication's events up to `seq`, including pruned ones.
    pub(super) replication_event_count: i64,
}

/// Where [`LogPosition::read_changed_keys`] stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogReadOutcome {
    /// At the end of the log, which is always a commit boundary.
    End,
    /// Before the end.
    MoreRemaining,
    /// After events that are missing. Any row may have changed.
    Gap,
}

impl LogPosition {
    /// Fails if the log has another event at this position or ends before it, which means that it was restored.
    pub(super) fn require_same_log(&self, snapshot: &Connection) -> Result<(), Error> {
        let is_same = match event_id_digest(snapshot, self.seq)? {
            // An empty digest is unknown.
            Some(id_digest) => self.id_digest.is_empty() || id_digest == self.id_digest,
            // The event may just have been pruned.
            None => head(snapshot)? >= self.seq,
        };
        if is_same {
            return Ok(());
        }
        Err(Error::Restored)
    }

    /// Moves forward and passes each position, table and encoded key to `visit`, until that breaks. Needs a transaction.
    pub(super) fn read_changed_keys(
        &mut self,
        snapshot: &Connection,
        mut visit: impl FnMut(i64, &str, &str) -> Result<ControlFlow<()>, Error>,
    ) -> Result<LogReadOutcome, Error> {
        self.require_same_log(snapshot)?;
        let start_seq = self.seq;
        let head_seq = head(snapshot)?;

        // A replication event has its table in `type` and its keys in `source`. `source` is stored after the payload,
        // which may be large in other events.
        let mut statement = snapshot.prepare_cached(
            "SELECT seq, topic = ?2, type, iif(topic = ?2, source, NULL) FROM main.litepost_outbox NOT INDEXED \
             WHERE seq > ?1 ORDER BY seq",
        )?;
        let mut rows = statement.query((start_seq, TOPIC))?;
        while let Some(row) = rows.next()? {
            let seq: i64 = row.get(0)?;
            if seq != self.seq + 1 {
                let is_harmless = self.skip_missing_events(snapshot, seq)?;
                if !is_harmless {
                    return Ok(LogReadOutcome::Gap);
                }
            }
            self.seq = seq;
            let is_replication_event: bool = row.get(1)?;
            self.replication_event_count += i64::from(is_replication_event);

            let mut should_stop = seq - start_seq >= MAX_EVENTS_PER_READ;
            if let (Ok(table), Ok(keys)) = (row.get_ref(2)?.as_str(), row.get_ref(3)?.as_str()) {
                for key in keys.split(';') {
                    should_stop |= visit(seq, table, key)?.is_break();
                }
            }
            if should_stop {
                break;
            }
        }

        if self.seq != start_seq {
            self.id_digest = event_id_digest(snapshot, self.seq)?.unwrap_or_default();
        }
        Ok(if self.seq == head_seq { LogReadOutcome::End } else { LogReadOutcome::MoreRemaining })
    }

    /// Moves to just before `next_seq`. Returns whether only pruned events of other topics are in between, which is
    /// normal.
    fn skip_missing_events(&mut self, snapshot: &Connection, next_seq: i64) -> Result<bool, Error> {
        let (oldest_seq, pruned_replication_events): (i64, i64) = snapshot.query_row(
            "SELECT min(seq), coalesce((SELECT events FROM main.litepost_pruned WHERE topic = ?1), 0) \
             FROM main.litepost_outbox",
            [TOPIC],
            |row| Ok((row.get(0)?, row.get(1)?)),
        )?;

        // Pruning removes only the start of the log, and counts the events of each topic. If it has removed just as
        // many replication events as this position has passed, none was missed.
        let were_pruned = next_seq == oldest_seq;
        let is_harmless = were_pruned && pruned_replication_events == self.replication_event_count;

        let replication_event_count =
            if were_pruned { pruned_replication_events } else { self.replication_event_count };
        *self = Self { seq: next_seq - 1, id_digest: String::new(), replication_event_count };
        Ok(is_harmless)
    }
}

fn event_id_digest(snapshot: &Connection, seq: i64) -> Result<Option<String>, Error> {
    let mut statement = snapshot.prepare_cached(litepost::statements::READ_EVENT_ID)?;
    Ok(statement.query_row([seq], |row| Ok(digest([row.get_ref(0)?.as_bytes()?]))).optional()?)
}
