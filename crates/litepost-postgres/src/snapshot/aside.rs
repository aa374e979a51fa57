//! Reads `litepost_aside` and `litepost_unrouted`.

use litepost_core::Seq;
use litepost_store::snapshot::{AsideRead, TopicCount, UnroutedEvent};
use litepost_store::{StoreError, routing};

use super::PostgresSnapshot;
use super::events::topic_count;
use crate::db::Columns as _;

const DOING: &str = "reading set-aside events";

/// The unrouted events of the topic `$1`, or all if it is NULL.
const UNROUTED: &str = "FROM litepost_unrouted WHERE taken = 0 AND ($1 IS NULL OR topic = $1)";

impl AsideRead for PostgresSnapshot<'_> {
    fn count_aside(&self) -> Result<Option<i64>, StoreError> {
        self.tx.value(DOING, "SELECT count(*) FROM litepost_aside", &[])
    }

    fn unrouted_retention(&self) -> Result<Option<i64>, StoreError> {
        routing::retention(&*self.tx)
    }

    fn unrouted_topics(&self) -> Result<Vec<TopicCount>, StoreError> {
        let sql = format!("SELECT topic, count(*), min(since) {UNROUTED} GROUP BY topic ORDER BY topic");
        self.rows(DOING, &sql, &[&None::<&str>], topic_count)
    }

    fn count_unrouted(&self, topic: Option<&str>) -> Result<i64, StoreError> {
        self.number(DOING, &format!("SELECT count(*) {UNROUTED}"), &[&topic])
    }

    fn unrouted_after(&self, topic: Option<&str>, after: Seq, limit: i64) -> Result<Vec<UnroutedEvent>, StoreError> {
        let sql = format!("SELECT seq, topic, since {UNROUTED} AND seq > $2 ORDER BY seq LIMIT $3");
        self.rows(DOING, &sql, &[&topic, &after.0, &limit], |row| {
            Ok(UnroutedEvent { seq: row.seq(0)?, topic: row.column(1)?, since: row.millis(2)? })
        })
    }
}
