//! Reads `litepost_aside` and `litepost_unrouted`.

use std::collections::BTreeMap;

use litepost_core::Seq;
use litepost_store::snapshot::{AsideRead, TopicCount, UnroutedEvent};
use litepost_store::{StoreError, routing};

use super::events::decode_topic_count;
use super::{PostgresSnapshot, STORED_EVENTS};
use crate::db::RowColumns as _;

const DOING: &str = "reading set-aside events";

/// The unrouted events of the topic `$1`, or all if it is NULL.
fn from_unrouted_sql() -> String {
    let not_cancelled = crate::cancelled::not_cancelled_sql("u.seq");
    format!("FROM litepost_unrouted u WHERE taken = 0 AND ($1 IS NULL OR topic = $1) AND {not_cancelled}")
}

impl AsideRead for PostgresSnapshot<'_> {
    fn count_aside(&self) -> Result<i64, StoreError> {
        self.query_number(DOING, "SELECT count(*) FROM litepost_aside", &[])
    }

    fn unrouted_retention(&self) -> Result<Option<i64>, StoreError> {
        routing::retention(&*self.tx)
    }

    fn unrouted_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        let sql = format!("SELECT topic, count(*), min(since) {} GROUP BY topic ORDER BY topic", from_unrouted_sql());
        let any_topic: Option<&str> = None;
        self.query_rows(DOING, &sql, &[&any_topic], decode_topic_count)
    }

    fn unrouted_bytes(&self) -> Result<BTreeMap<String, i64>, StoreError> {
        let event_bytes = format!(
            "SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM {STORED_EVENTS} WHERE e.seq = u.seq LIMIT 1"
        );
        let sql =
            format!("SELECT topic, coalesce(sum(({event_bytes})), 0)::bigint {} GROUP BY topic", from_unrouted_sql());
        let any_topic: Option<&str> = None;
        let sizes = self.query_rows(DOING, &sql, &[&any_topic], |row| Ok((row.column(0)?, row.column(1)?)))?;
        Ok(sizes.into_iter().collect())
    }

    fn count_unrouted(&self, topic: Option<&str>) -> Result<i64, StoreError> {
        self.query_number(DOING, &format!("SELECT count(*) {}", from_unrouted_sql()), &[&topic])
    }

    fn unrouted_after(&self, topic: Option<&str>, after: Seq, limit: i64) -> Result<Vec<UnroutedEvent>, StoreError> {
        let sql = format!("SELECT seq, topic, since {} AND seq > $2 ORDER BY seq LIMIT $3", from_unrouted_sql());
        self.query_rows(DOING, &sql, &[&topic, &after.0, &limit], |row| {
            Ok(UnroutedEvent { seq: row.seq(0)?, topic: row.column(1)?, since: row.millis(2)? })
        })
    }
}
