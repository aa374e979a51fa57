//! Reads `litepost_relay_cancelled`.

use litepost_core::{Millis, Seq};
use litepost_store::snapshot::CancelledRead;

use super::SqliteSnapshot;
use crate::cached::CachedStatements as _;
use crate::cancelled::DOING;
use crate::error::StoreError;

impl<Tx> CancelledRead for SqliteSnapshot<'_, Tx> {
    fn cancelled_at(&self, seq: Seq) -> Result<Option<Millis>, StoreError> {
        let sql = "SELECT cancelled_at FROM main.litepost_relay_cancelled WHERE seq = ?1";
        self.connection.row(DOING, sql, [seq.0], |row| row.get(0).map(Millis))
    }

    fn cancelled_between(&self, first: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT seq FROM main.litepost_relay_cancelled WHERE seq BETWEEN ?1 AND ?2";
        self.connection.rows(DOING, sql, [first.0, last.0], |row| row.get(0).map(Seq))
    }

    fn count_cancelled(&self) -> Result<i64, StoreError> {
        let sql = "SELECT (SELECT count(*) FROM main.litepost_relay_cancelled) + \
            coalesce((SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'cancelled_pruned'), 0)";
        self.connection.value(DOING, sql, [])
    }
}
