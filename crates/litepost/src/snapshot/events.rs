//! Reads events from the log and from `litepost_aside`.

use std::ops::RangeInclusive;

use litepost_core::{Event, EventRef, Seq};
use litepost_store::StoredValue;
use litepost_store::search::{EventWithBody, SearchHit};
use litepost_store::snapshot::{EventRead, RowVisitor, ScanDirection, TopicCount};
use rusqlite::{Row, params};

use super::{SqliteSnapshot, optional_text, order_keyword, text};
use crate::aside::{self, ALL_EVENTS};
use crate::cached::CachedStatements as _;
use crate::contract::millis;
use crate::error::{ErrorContext as _, StoreError};
use crate::log::{self, LogReader};
use crate::stored::optional_time;

const DOING: &str = "searching the log";

/// The columns that [`decode_search_hit`] reads.
const SEARCH_HIT_COLUMNS: &str = "seq, id, topic, key, type, created_at, octet_length(payload)";

impl<Tx> EventRead for SqliteSnapshot<'_, Tx> {
    fn bounds(&self) -> Result<Option<(Seq, Seq)>, StoreError> {
        let (newest, oldest) = log::bounds(self.connection)?;
        Ok(oldest.map(Seq).zip(newest.map(Seq)))
    }

    fn each_event(
        &self,
        range: RangeInclusive<Seq>,
        direction: ScanDirection,
        visit: RowVisitor<'_, SearchHit>,
    ) -> Result<(), StoreError> {
        let order = order_keyword(direction);
        let sql =
            format!("SELECT {SEARCH_HIT_COLUMNS} FROM {ALL_EVENTS} WHERE seq BETWEEN ?1 AND ?2 ORDER BY seq {order}");

        let mut statement = self.connection.prepare_cached(&sql).doing(DOING)?;
        for event in statement.query_map([range.start().0, range.end().0], decode_search_hit).doing(DOING)? {
            if visit(event.doing(DOING)?).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn position_of(&self, id: &str, range: RangeInclusive<Seq>) -> Result<Option<Seq>, StoreError> {
        let sql = format!("SELECT seq FROM {ALL_EVENTS} WHERE seq BETWEEN ?1 AND ?2 AND id = ?3 ORDER BY seq LIMIT 1");
        self.connection.row(DOING, &sql, params![range.start().0, range.end().0, id], |row| row.get(0).map(Seq))
    }

    fn has_numeric_id(&self) -> Result<bool, StoreError> {
        let sql = format!("SELECT EXISTS (SELECT 1 FROM {ALL_EVENTS} WHERE id NOT GLOB '*[^0-9]*')");
        self.connection.value(DOING, &sql, [])
    }

    fn event(&self, seq: Seq) -> Result<Option<EventRef>, StoreError> {
        LogReader::peek(self.connection, seq)
    }

    fn envelope(&self, seq: Seq) -> Result<Option<Event>, StoreError> {
        litepost_store::routing::envelope(&aside::SqliteState(self.connection), seq)
    }

    /// The event at `seq`, in the log or set aside, with at most the first `max_bytes` bytes of its payload.
    fn event_body(&self, seq: Seq, max_bytes: usize) -> Result<Option<EventWithBody>, StoreError> {
        for table in ["litepost_outbox", "litepost_aside"] {
            let sql = format!(
                "SELECT {SEARCH_HIT_COLUMNS}, headers, version, source, deliver_after, expires_at FROM main.{table} WHERE seq = ?1"
            );
            if let Some(body) = self.connection.row(DOING, &sql, [seq.0], decode_body_without_payload)? {
                let (payload, payload_bytes) = self.read_payload(table, seq.0, max_bytes)?;
                let event = SearchHit { payload_bytes: i64::try_from(payload_bytes).unwrap_or(i64::MAX), ..body.event };
                return Ok(Some(EventWithBody { event, payload, ..body }));
            }
        }
        Ok(None)
    }

    fn log_topics(&self, last: Seq) -> Result<Vec<TopicCount>, StoreError> {
        let sql = "SELECT topic, count(*), min(created_at) FROM main.litepost_outbox WHERE seq <= ?1 GROUP BY topic";
        self.connection.rows(DOING, sql, [last.0], |row| {
            Ok(TopicCount { topic: text(row, 0)?, events: row.get(1)?, since: Some(millis(row.get(2)?)) })
        })
    }
}

fn decode_search_hit(row: &Row<'_>) -> rusqlite::Result<SearchHit> {
    Ok(SearchHit {
        seq: Seq(row.get(0)?),
        id: text(row, 1)?,
        topic: text(row, 2)?,
        key: optional_text(row, 3)?,
        kind: text(row, 4)?,
        created_at: millis(row.get(5)?),
        payload_bytes: row.get(6)?,
    })
}

/// Decodes the seven [`SEARCH_HIT_COLUMNS`] and the five after them. The caller reads the payload separately.
fn decode_body_without_payload(row: &Row<'_>) -> rusqlite::Result<EventWithBody> {
    Ok(EventWithBody {
        event: decode_search_hit(row)?,
        payload: StoredValue::Null,
        headers: optional_text(row, 7)?,
        version: row.get(8)?,
        source: optional_text(row, 9)?,
        deliver_after: optional_time(row.get(10)?),
        expires_at: optional_time(row.get(11)?),
    })
}
