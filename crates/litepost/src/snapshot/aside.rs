//! Reads `litepost_aside` and `litepost_unrouted`.

use std::collections::BTreeMap;

use litepost_core::{Millis, Seq};
use litepost_store::routing;
use litepost_store::snapshot::{AsideRead, TopicCount, UnroutedEvent};
use rusqlite::params;

use super::{SqliteSnapshot, optional_millis, text};
use crate::aside::SqliteState;
use crate::cached::CachedStatements as _;
use crate::cancelled::CANCELLED_SEQS;
use crate::error::StoreError;

const DOING: &str = "reading set-aside events";

impl<Tx> AsideRead for SqliteSnapshot<'_, Tx> {
    fn count_aside(&self) -> Result<i64, StoreError> {
        self.connection.value(DOING, "SELECT count(*) FROM main.litepost_aside", [])
    }

    fn unrouted_retention(&self) -> Result<Option<i64>, StoreError> {
        routing::effective_retention(&SqliteState(self.connection))
    }

    fn unrouted_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        let any_topic: Option<&str> = None;
        let from_clause = unrouted_from_clause(any_topic);
        let sql = format!("SELECT topic, count(*), min(since) {from_clause} GROUP BY topic ORDER BY topic");
        self.connection.rows(DOING, &sql, [any_topic], |row| {
            Ok(TopicCount { topic: text(row, 0)?, events: row.get(1)?, since: optional_millis(row, 2)? })
        })
    }

    fn unrouted_bytes(&self) -> Result<BTreeMap<String, i64>, StoreError> {
        let any_topic: Option<&str> = None;
        let [aside_bytes, log_bytes] = ["litepost_aside", "litepost_outbox"].map(|table| {
            format!(
                "(SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM main.{table} e \
                 WHERE e.seq = litepost_unrouted.seq)"
            )
        });
        let from_clause = unrouted_from_clause(any_topic);
        let sql = format!("SELECT topic, sum(coalesce({aside_bytes}, {log_bytes}, 0)) {from_clause} GROUP BY topic");
        let sizes = self.connection.rows(DOING, &sql, [any_topic], |row| Ok((text(row, 0)?, row.get(1)?)))?;
        Ok(sizes.into_iter().collect())
    }

    fn count_unrouted(&self, topic: Option<&str>) -> Result<i64, StoreError> {
        let sql = format!("SELECT count(*) {}", unrouted_from_clause(topic));
        self.connection.value(DOING, &sql, [topic])
    }

    fn unrouted_after(&self, topic: Option<&str>, after: Seq, limit: i64) -> Result<Vec<UnroutedEvent>, StoreError> {
        let sql =
            format!("SELECT seq, topic, since {} AND seq > ?2 ORDER BY seq LIMIT ?3", unrouted_from_clause(topic));
        self.connection.rows(DOING, &sql, params![topic, after.0, limit], |row| {
            Ok(UnroutedEvent { seq: Seq(row.get(0)?), topic: text(row, 1)?, since: Millis(row.get(2)?) })
        })
    }
}

/// The unrouted events, with the topic as `?1`. An `OR` would keep SQLite from using the index by topic.
fn unrouted_from_clause(topic: Option<&str>) -> String {
    let condition = if topic.is_some() { "topic = ?1" } else { "?1 IS NULL" };
    format!("FROM main.litepost_unrouted WHERE taken = 0 AND {condition} AND seq NOT IN {CANCELLED_SEQS}")
}
