//! The queries of verification.

use std::ops::{ControlFlow, RangeInclusive};

use litepost_core::Seq;
use litepost_store::StoreError;
use litepost_store::digest::RangeDigest;
use litepost_store::snapshot::{
    BlockedKey, StoredReceipt, TopicCount, TopicCounters, VerifiableSnapshot, VersionedEvent,
};
use litepost_store::verify::VerifyProblem;
use tokio_postgres::Row;

use super::cursors::{SELECT_BLOCKED_KEYS, decode_blocked_key};
use super::{PostgresSnapshot, STORED_EVENTS};
use crate::db::RowColumns as _;
use crate::{lanes, schema};

const DOING: &str = "verifying the outbox";

impl VerifiableSnapshot for PostgresSnapshot<'_> {
    fn missing_object(&self) -> Result<Option<String>, StoreError> {
        schema::missing_object(&self.tx)
    }

    /// Reports litepost's triggers that are disabled. An enabled one has the mode `O` (origin) or `A` (always).
    fn check_storage(&self, problems: &mut Vec<VerifyProblem>) -> Result<(), StoreError> {
        let sql = "SELECT t.tgname::text FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid \
            WHERE starts_with(t.tgname, 'litepost_') AND t.tgenabled NOT IN ('O', 'A') \
            AND c.relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'litepost_head'::regclass) \
            GROUP BY 1 ORDER BY 1";
        problems.extend(
            self.query_rows(DOING, sql, &[], |row| Ok(VerifyProblem::GuardDiffers { object: row.column(0)? }))?,
        );
        Ok(())
    }

    fn count_log(&self) -> Result<i64, StoreError> {
        self.query_number(DOING, "SELECT count(*) FROM litepost_log", &[])
    }

    /// The first and last position of each gap in the log that no operator has accepted.
    fn unaccepted_gaps(&self, limit: i64) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let sql = "SELECT before + 1, seq - 1 FROM (SELECT seq, lag(seq) OVER (ORDER BY seq) AS before FROM litepost_log) l \
            WHERE seq <> before + 1 \
            AND NOT EXISTS (SELECT FROM litepost_hole h WHERE h.first_seq <= before + 1 AND h.last_seq >= seq - 1) \
            ORDER BY seq LIMIT $1";
        self.query_rows(DOING, sql, &[&limit], |row| Ok((row.seq(0)?, row.seq(1)?)))
    }

    fn each_blocked(&self, visit: &mut dyn FnMut(BlockedKey)) -> Result<(), StoreError> {
        self.tx.for_each_row(DOING, SELECT_BLOCKED_KEYS, &[], |row| {
            decode_blocked_key(row).map(&mut *visit).map(ControlFlow::Continue)
        })
    }

    /// The counters of each destination and topic. `buried` counts dead letters, and `again` the events that were read
    /// again after a rewind.
    fn tallies(&self) -> Result<Vec<TopicCounters>, StoreError> {
        let sql = "SELECT destination, topic, delivered, buried, purged, again FROM litepost_tally ORDER BY 1, 2";
        self.query_rows(DOING, sql, &[], |row| {
            Ok(TopicCounters {
                destination: row.column(0)?,
                topic: row.column(1)?,
                delivered: row.column(2)?,
                dead: row.column(3)?,
                purged: row.column(4)?,
                rewound: row.column(5)?,
            })
        })
    }

    fn pruned_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        self.query_rows(DOING, "SELECT topic, events FROM litepost_pruned ORDER BY topic", &[], decode_topic_count)
    }

    fn dead_topics(&self) -> Result<Vec<(String, TopicCount)>, StoreError> {
        let sql = "SELECT topic, count(*), destination FROM litepost_dead GROUP BY 3, 1 ORDER BY 3, 1";
        self.query_rows(DOING, sql, &[], |row| Ok((row.column(2)?, decode_topic_count(row)?)))
    }

    fn missing_unrouted(&self, limit: i64) -> Result<Vec<Seq>, StoreError> {
        let sql = format!(
            "SELECT seq FROM litepost_unrouted u WHERE NOT EXISTS (SELECT FROM {STORED_EVENTS} WHERE e.seq = u.seq) \
             ORDER BY seq LIMIT $1"
        );
        self.query_rows(DOING, &sql, &[&limit], |row| row.seq(0))
    }

    /// The dead letters at whose position the log has another event.
    fn stray_dead_letters(&self, limit: i64) -> Result<Vec<(i64, Seq)>, StoreError> {
        let sql = "SELECT d.dead_id, d.seq FROM litepost_dead d JOIN litepost_log l ON l.seq = d.seq \
            WHERE l.id <> d.id ORDER BY d.dead_id LIMIT $1";
        self.query_rows(DOING, sql, &[&limit], |row| Ok((row.column(0)?, row.seq(1)?)))
    }

    /// The events whose version is not above the previous one of their key. Replays, which have `only_for`, are left
    /// out.
    fn repeated_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError> {
        let sql = "SELECT topic, key, version, seq FROM ( \
              SELECT topic, key, version, seq, lag(version) OVER (PARTITION BY topic, key ORDER BY seq) AS before \
              FROM litepost_log WHERE version IS NOT NULL AND coalesce(only_for, '') = '') l \
            WHERE before >= version ORDER BY seq LIMIT $1";
        self.query_rows(DOING, sql, &[&limit], decode_versioned_event)
    }

    /// The events whose version `litepost_version` has not reached. Replays, which have `only_for`, are left out.
    fn unrecorded_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError> {
        let sql = "SELECT topic, key, version, seq FROM litepost_log l \
            WHERE version IS NOT NULL AND coalesce(only_for, '') = '' AND NOT EXISTS (SELECT FROM litepost_version v \
              WHERE v.topic = l.topic AND v.key = l.key AND v.version >= l.version) \
            ORDER BY seq LIMIT $1";
        self.query_rows(DOING, sql, &[&limit], decode_versioned_event)
    }

    /// The receipts that end at or after `from`, except those that lost events to an accepted gap.
    fn receipts_from(&self, from: Seq) -> Result<Vec<StoredReceipt>, StoreError> {
        let sql = "SELECT destination, lane, first_seq, last_seq, events, digest FROM litepost_receipt r \
            WHERE last_seq >= $1 AND CASE \
              WHEN EXISTS (SELECT FROM litepost_hole h WHERE h.first_seq <= r.last_seq AND h.last_seq >= r.first_seq) \
              THEN events <= (SELECT count(*) FROM litepost_log WHERE seq BETWEEN r.first_seq AND r.last_seq) ELSE true END \
            ORDER BY destination, lane, first_seq";

        self.query_rows(DOING, sql, &[&from.0], |row| {
            Ok(StoredReceipt {
                destination: row.column(0)?,
                lane: row.lane(1)?,
                first: row.seq(2)?,
                last: row.seq(3)?,
                digest: RangeDigest::parse(row.column(5)?, row.column(4)?),
            })
        })
    }

    fn each_hash(&self, range: RangeInclusive<Seq>, visit: &mut dyn FnMut(Seq, u128)) -> Result<(), StoreError> {
        lanes::visit_hashes(&self.tx, range.start().0, range.end().0, &mut |seq, hash| visit(Seq(seq), hash))
    }
}

fn decode_topic_count(row: &Row) -> Result<TopicCount, StoreError> {
    Ok(TopicCount { topic: row.column(0)?, events: row.column(1)?, since: None })
}

fn decode_versioned_event(row: &Row) -> Result<VersionedEvent, StoreError> {
    let key = row.column::<Option<String>>(1)?.unwrap_or_default();
    Ok(VersionedEvent { topic: row.column(0)?, key, version: row.column(2)?, seq: row.seq(3)? })
}
