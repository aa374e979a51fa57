//! Reads `litepost_aside` and `litepost_unrouted`. A format 1 file has neither table.

use litepost_core::{Millis, Seq};
use litepost_store::routing;
use litepost_store::snapshot::{AsideRead, TopicCount, UnroutedEvent};
use rusqlite::{Connection, params};

use super::{SqliteSnapshot, optional_millis, text};
use crate::aside::{SqliteState, is_available};
use crate::cached::CachedStatements as _;
use crate::cancelled::not_cancelled_sql;
use crate::error::StoreError;

const DOING: &str = "reading set-aside events";

impl<Tx> AsideRead for SqliteSnapshot<'_, Tx> {
    fn count_aside(&self) -> Result<Option<i64>, StoreError> {
        let count = || self.connection.value(DOING, "SELECT count(*) FROM main.litepost_aside", []);
        is_available(self.connection)?.then(count).transpose()
    }

    fn unrouted_retention(&self) -> Result<Option<i64>, StoreError> {
        routing::effective_retention(&SqliteState(self.connection))
    }

    fn unrouted_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        if !is_available(self.connection)? {
            return routing::count_in_log(&SqliteState(self.connection));
        }
        let unrouted = matching(self.connection, None)?;
        let sql = format!("SELECT topic, count(*), min(since) {unrouted} GROUP BY topic ORDER BY topic");
        self.connection.rows(DOING, &sql, [None::<&str>], |row| {
            Ok(TopicCount { topic: text(row, 0)?, events: row.get(1)?, since: optional_millis(row, 2)? })
        })
    }

    fn count_unrouted(&self, topic: Option<&str>) -> Result<i64, StoreError> {
        if !is_available(self.connection)? {
            return Ok(0);
        }
        self.connection.value(DOING, &format!("SELECT count(*) {}", matching(self.connection, topic)?), [topic])
    }

    fn unrouted_after(&self, topic: Option<&str>, after: Seq, limit: i64) -> Result<Vec<UnroutedEvent>, StoreError> {
        if !is_available(self.connection)? {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT seq, topic, since {} AND seq > ?2 ORDER BY seq LIMIT ?3",
            matching(self.connection, topic)?
        );
        self.connection.rows(DOING, &sql, params![topic, after.0, limit], |row| {
            Ok(UnroutedEvent { seq: Seq(row.get(0)?), topic: text(row, 1)?, since: Millis(row.get(2)?) })
        })
    }
}

/// The unrouted events, with the topic as `?1`. An `OR` would keep SQLite from using the index by topic.
fn matching(connection: &Connection, topic: Option<&str>) -> Result<String, StoreError> {
    let condition = if topic.is_some() { "topic = ?1" } else { "?1 IS NULL" };
    Ok(format!(
        "FROM main.litepost_unrouted WHERE taken = 0 AND {condition} AND {}",
        not_cancelled_sql(connection, "seq")?
    ))
}
