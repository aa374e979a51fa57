//! Reads events from the log and from `litepost_aside`.

use std::ops::RangeInclusive;

use litepost_core::{Event, EventRef, Seq};
use litepost_store::StoreError;
use litepost_store::search::{EventWithBody, SearchHit};
use litepost_store::snapshot::{EventRead, RowVisitor, ScanDirection, TopicCount};
use tokio_postgres::Row;

use super::{EVENTS, PAYLOAD, PostgresSnapshot, order, payload};
use crate::db::RowColumns as _;
use crate::{lanes, log};

const DOING: &str = "searching the log";

/// The columns that [`found`] reads.
const FOUND: &str = "seq, id, topic, key, type, created_at, octet_length(payload)::bigint";

impl EventRead for PostgresSnapshot<'_> {
    fn bounds(&self) -> Result<Option<(Seq, Seq)>, StoreError> {
        let sql = "SELECT min(seq), max(seq) FROM litepost_log";
        Ok(self.row(DOING, sql, &[], |row| Ok(row.optional_seq(0)?.zip(row.optional_seq(1)?)))?.flatten())
    }

    fn each_event(
        &self,
        range: RangeInclusive<Seq>,
        direction: ScanDirection,
        visit: RowVisitor<'_, SearchHit>,
    ) -> Result<(), StoreError> {
        let sql = format!("SELECT {FOUND} FROM {EVENTS} WHERE seq BETWEEN $1 AND $2 ORDER BY seq {}", order(direction));
        self.tx.each(DOING, &sql, &[&range.start().0, &range.end().0], |row| found(row).map(&mut *visit))
    }

    fn position_of(&self, id: &str, range: RangeInclusive<Seq>) -> Result<Option<Seq>, StoreError> {
        let sql = format!("SELECT seq FROM {EVENTS} WHERE seq BETWEEN $1 AND $2 AND id = $3 ORDER BY seq LIMIT 1");
        self.row(DOING, &sql, &[&range.start().0, &range.end().0, &id], |row| row.seq(0))
    }

    fn event(&self, seq: Seq) -> Result<Option<EventRef>, StoreError> {
        Ok(EventRef::new(&log::fetch(&self.tx, &[seq])?, 0))
    }

    fn envelope(&self, seq: Seq) -> Result<Option<Event>, StoreError> {
        lanes::envelope(&self.tx, seq)
    }

    fn event_body(&self, seq: Seq, bytes_max: usize) -> Result<Option<EventWithBody>, StoreError> {
        let sql = format!(
            "SELECT {FOUND}, headers, version, source, deliver_after, expires_at, {PAYLOAD} FROM {EVENTS} WHERE seq = $1"
        );
        self.row(DOING, &sql, &[&seq.0, &i64::try_from(bytes_max).unwrap_or(i64::MAX)], |row| {
            Ok(EventWithBody {
                event: found(row)?,
                payload: payload(row, 12)?.0,
                headers: row.column(7)?,
                version: row.column(8)?,
                source: row.column(9)?,
                deliver_after: row.optional_millis(10)?,
                expires_at: row.optional_millis(11)?,
            })
        })
    }

    fn log_topics(&self, last: Seq) -> Result<Vec<TopicCount>, StoreError> {
        let sql =
            "SELECT topic, count(*), min(created_at) FROM litepost_log WHERE seq <= $1 GROUP BY topic ORDER BY topic";
        self.rows(DOING, sql, &[&last.0], topic_count)
    }

    fn intake_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        let sql = "SELECT topic, count(*), min(litepost_millis(created_at)) FROM litepost_outbox GROUP BY topic ORDER BY topic";
        self.rows(DOING, sql, &[], topic_count)
    }
}

/// Reads a topic, a count and a time.
pub(super) fn topic_count(row: &Row) -> Result<TopicCount, StoreError> {
    Ok(TopicCount { topic: row.column(0)?, events: row.column(1)?, since: row.optional_millis(2)? })
}

fn found(row: &Row) -> Result<SearchHit, StoreError> {
    Ok(SearchHit {
        seq: row.seq(0)?,
        id: row.column(1)?,
        topic: row.column(2)?,
        key: row.column(3)?,
        kind: row.column(4)?,
        created_at: row.millis(5)?,
        payload_bytes: row.column(6)?,
    })
}
