//! The queries of verification, and the checks that only SQLite has.

use std::ops::RangeInclusive;

use litepost_core::Seq;
use litepost_store::digest::RangeDigest;
use litepost_store::snapshot::{
    BlockedKey, StoredReceipt, TopicCount, TopicCounters, VerifiableSnapshot, VersionedEvent,
};
use litepost_store::verify::VerifyProblem;
use rusqlite::Row;

use super::cursors::{SELECT_BLOCKED_KEYS, decode_blocked_key};
use super::{SqliteSnapshot, text, triggers};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};
use crate::integrity::{self, IntegrityCheckMode};
use crate::schema::{self, SchemaState};
use crate::{digest, sqloutbox};

pub(super) const DOING: &str = "verifying the file";

impl VerifiableSnapshot for SqliteSnapshot<'_> {
    /// The name of an object that the schema lacks. Fails if the schema is unusable for another reason.
    fn missing_object(&self) -> Result<Option<String>, StoreError> {
        match schema::version(self.connection)? {
            SchemaState::Damaged { missing } => Ok(Some(missing)),
            _ => schema::require_known(self.connection).map(|()| None),
        }
    }

    fn check_storage(&self, problems: &mut Vec<VerifyProblem>) -> Result<(), StoreError> {
        let reports = integrity::reports(self.connection, IntegrityCheckMode::Whole, DOING)?;
        problems.extend(reports.into_iter().map(|report| VerifyProblem::Damaged { report }));
        triggers::check(self.connection, problems)
    }

    fn check_imported_receipts(&self, problems: &mut Vec<VerifyProblem>) -> Result<usize, StoreError> {
        sqloutbox::check_receipts(self.connection, problems)
    }

    fn count_log(&self) -> Result<i64, StoreError> {
        self.connection.value(DOING, "SELECT count(*) FROM main.litepost_outbox", [])
    }

    /// The first and last position of each gap in the log that no operator has accepted (`litepost_hole`).
    fn unaccepted_gaps(&self, limit: i64) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let sql = "SELECT before + 1, seq - 1 FROM \
            (SELECT seq, lag(seq) OVER (ORDER BY seq) AS before FROM main.litepost_outbox) \
            WHERE seq <> before + 1 AND NOT EXISTS (SELECT 1 FROM main.litepost_hole h \
              WHERE h.first_seq <= before + 1 AND h.last_seq >= seq - 1) LIMIT ?1";
        self.connection.rows(DOING, sql, [limit], |row| Ok((Seq(row.get(0)?), Seq(row.get(1)?))))
    }

    fn each_blocked(&self, visit: &mut dyn FnMut(BlockedKey)) -> Result<(), StoreError> {
        let mut statement = self.connection.prepare(SELECT_BLOCKED_KEYS).doing(DOING)?;
        statement
            .query_map([], decode_blocked_key)
            .and_then(|mut keys| keys.try_for_each(|key| key.map(&mut *visit)))
            .doing(DOING)
    }

    /// The delivery counters of each destination and topic.
    fn tallies(&self) -> Result<Vec<TopicCounters>, StoreError> {
        let sql = "SELECT destination, topic, delivered, buried, purged, again FROM main.litepost_tally";
        self.connection.rows(DOING, sql, [], |row| {
            Ok(TopicCounters {
                destination: text(row, 0)?,
                topic: text(row, 1)?,
                delivered: row.get(2)?,
                dead: row.get(3)?,
                purged: row.get(4)?,
                rewound: row.get(5)?,
            })
        })
    }

    fn pruned_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        self.connection.rows(DOING, "SELECT topic, events FROM main.litepost_pruned", [], decode_topic_count)
    }

    fn dead_topics(&self) -> Result<Vec<(String, TopicCount)>, StoreError> {
        let sql = "SELECT topic, count(*), destination FROM main.litepost_dead GROUP BY destination, topic";
        self.connection.rows(DOING, sql, [], |row| Ok((text(row, 2)?, decode_topic_count(row)?)))
    }

    /// The positions that are recorded as unrouted, but whose events are neither in the log nor set aside.
    fn missing_unrouted(&self, limit: i64) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT seq FROM main.litepost_unrouted u WHERE NOT EXISTS (SELECT 1 FROM main.litepost_aside WHERE seq = u.seq) \
            AND NOT EXISTS (SELECT 1 FROM main.litepost_outbox WHERE seq = u.seq) ORDER BY seq LIMIT ?1";
        self.connection.rows(DOING, sql, [limit], |row| row.get(0).map(Seq))
    }

    /// The ids and positions of dead letters whose position in the log holds an event with another id.
    fn stray_dead_letters(&self, limit: i64) -> Result<Vec<(i64, Seq)>, StoreError> {
        let sql = "SELECT d.dead_id, d.seq FROM main.litepost_dead d CROSS JOIN main.litepost_outbox o ON o.seq = d.seq \
            WHERE o.id <> d.id ORDER BY d.dead_id LIMIT ?1";
        self.connection.rows(DOING, sql, [limit], |row| Ok((row.get(0)?, Seq(row.get(1)?))))
    }

    /// The log's events whose version is not above the previous one of their topic and key. Ignores replays.
    fn repeated_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError> {
        let sql = "SELECT topic, key, version, seq FROM ( \
              SELECT topic, key, version, seq, lag(version) OVER (PARTITION BY topic, key ORDER BY seq) AS before \
              FROM main.litepost_outbox WHERE version IS NOT NULL AND coalesce(only_for, '') = '') \
            WHERE before >= version ORDER BY seq LIMIT ?1";
        self.connection.rows(DOING, sql, [limit], decode_versioned_event)
    }

    /// The log's events whose version is above the one recorded for their topic and key. Ignores replays.
    fn unrecorded_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError> {
        let sql = "SELECT topic, key, version, seq FROM main.litepost_outbox o \
            WHERE version IS NOT NULL AND coalesce(only_for, '') = '' AND NOT EXISTS (SELECT 1 FROM main.litepost_version v \
              WHERE v.topic = o.topic AND v.key = o.key AND v.version >= o.version) \
            ORDER BY seq LIMIT ?1";
        self.connection.rows(DOING, sql, [limit], decode_versioned_event)
    }

    /// The receipts that end at or after `from`, except those that lost events to an accepted gap (`litepost_hole`).
    fn receipts_from(&self, from: Seq) -> Result<Vec<StoredReceipt>, StoreError> {
        // A receipt has the count and digest of a range's events. It has lost some if it overlaps a gap, and counts
        // more events than the log still has in its range.
        let sql = "SELECT destination, lane, first_seq, last_seq, events, digest FROM main.litepost_receipt r \
            WHERE last_seq >= ?1 AND NOT EXISTS (SELECT 1 FROM main.litepost_hole h \
              WHERE h.first_seq <= r.last_seq AND h.last_seq >= r.first_seq AND r.events > \
                (SELECT count(*) FROM main.litepost_outbox WHERE seq BETWEEN r.first_seq AND r.last_seq)) \
            ORDER BY destination, lane, first_seq";
        self.connection.rows(DOING, sql, [from.0], |row| {
            Ok(StoredReceipt {
                destination: text(row, 0)?,
                lane: row.get(1)?,
                first: Seq(row.get(2)?),
                last: Seq(row.get(3)?),
                digest: RangeDigest::parse(&text(row, 5)?, row.get(4)?),
            })
        })
    }

    fn each_hash(&self, range: RangeInclusive<Seq>, visit: &mut dyn FnMut(Seq, u128)) -> Result<(), StoreError> {
        digest::rows(self.connection, range.start().0, range.end().0, |seq, hash| visit(Seq(seq), hash)).doing(DOING)
    }
}

fn decode_topic_count(row: &Row<'_>) -> rusqlite::Result<TopicCount> {
    Ok(TopicCount { topic: text(row, 0)?, events: row.get(1)?, since: None })
}

fn decode_versioned_event(row: &Row<'_>) -> rusqlite::Result<VersionedEvent> {
    // A damaged value may not be text; the event is reported anyway.
    let topic = text(row, 0).unwrap_or_default();
    let key = text(row, 1).unwrap_or_default();
    Ok(VersionedEvent { topic, key, version: row.get(2)?, seq: Seq(row.get(3)?) })
}
