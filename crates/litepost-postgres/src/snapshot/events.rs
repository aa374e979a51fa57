//! Reads events from the log and from `litepost_aside`.

use std::ops::RangeInclusive;

use litepost_core::{Event, EventRef, Seq};
use litepost_store::StoreError;
use litepost_store::search::{EventWithBody, SearchHit};
use litepost_store::snapshot::{EventRead, RowVisitor, ScanDirection, TopicCount};
use tokio_postgres::Row;

use super::{PAYLOAD_COLUMNS, PostgresSnapshot, STORED_EVENTS, decode_payload, order_keyword};
use crate::db::RowColumns as _;
use crate::{lanes, log};

const DOING: &str = "searching the log";

/// The columns that [`decode_search_hit`] reads.
const SEARCH_HIT_COLUMNS: &str = "seq, id, topic, key, type, created_at, octet_length(payload)::bigint";

impl EventRead for PostgresSnapshot<'_> {
    fn bounds(&self) -> Result<Option<(Seq, Seq)>, StoreError> {
        let sql = "SELECT min(seq), max(seq) FROM litepost_log";
        Ok(self.query_row(DOING, sql, &[], |row| Ok(row.optional_seq(0)?.zip(row.optional_seq(1)?)))?.flatten())
    }

    fn each_event(
        &self,
        range: RangeInclusive<Seq>,
        direction: ScanDirection,
        visit: RowVisitor<'_, SearchHit>,
    ) -> Result<(), StoreError> {
        let sql = format!(
            "SELECT {SEARCH_HIT_COLUMNS} FROM {STORED_EVENTS} WHERE seq BETWEEN $1 AND $2 ORDER BY seq {}",
            order_keyword(direction)
        );
        self.tx.for_each_row(DOING, &sql, &[&range.start().0, &range.end().0], |row| {
            decode_search_hit(row).map(&mut *visit)
        })
    }

    fn has_numeric_id(&self) -> Result<bool, StoreError> {
        let sql = format!("SELECT count(*) FROM (SELECT FROM {STORED_EVENTS} WHERE id !~ '[^0-9]' LIMIT 1) found");
        Ok(self.query_number(DOING, &sql, &[])? > 0)
    }

    fn position_of(&self, id: &str, range: RangeInclusive<Seq>) -> Result<Option<Seq>, StoreError> {
        let sql =
            format!("SELECT seq FROM {STORED_EVENTS} WHERE seq BETWEEN $1 AND $2 AND id = $3 ORDER BY seq LIMIT 1");
        self.query_row(DOING, &sql, &[&range.start().0, &range.end().0, &id], |row| row.seq(0))
    }

    fn event(&self, seq: Seq) -> Result<Option<EventRef>, StoreError> {
        let chunk = log::fetch_events(&self.tx, &[seq])?;
        Ok(EventRef::new(&chunk, 0))
    }

    fn envelope(&self, seq: Seq) -> Result<Option<Event>, StoreError> {
        lanes::envelope(&self.tx, seq)
    }

    /// The event with at most `max_bytes` of its payload.
    fn event_body(&self, seq: Seq, max_bytes: usize) -> Result<Option<EventWithBody>, StoreError> {
        let sql = format!(
            "SELECT {SEARCH_HIT_COLUMNS}, headers, version, source, deliver_after, expires_at, {PAYLOAD_COLUMNS} FROM {STORED_EVENTS} WHERE seq = $1"
        );

        // The search hit takes columns 0 to 6. The payload's columns start at 12, and cut it to `$2` bytes.
        self.query_row(DOING, &sql, &[&seq.0, &i64::try_from(max_bytes).unwrap_or(i64::MAX)], |row| {
            let event = decode_search_hit(row)?;
            let (payload, _full_size) = decode_payload(row, 12)?;
            Ok(EventWithBody {
                event,
                payload,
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
        self.query_rows(DOING, sql, &[&last.0], decode_topic_count)
    }

    fn intake_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        let sql = "SELECT topic, count(*), min(litepost_millis(created_at)) FROM litepost_outbox GROUP BY topic ORDER BY topic";
        self.query_rows(DOING, sql, &[], decode_topic_count)
    }
}

/// Reads a topic, a count and a time.
pub(super) fn decode_topic_count(row: &Row) -> Result<TopicCount, StoreError> {
    Ok(TopicCount { topic: row.column(0)?, events: row.column(1)?, since: row.optional_millis(2)? })
}

fn decode_search_hit(row: &Row) -> Result<SearchHit, StoreError> {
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
