//! Reads dead letters.

use std::ops::ControlFlow;

use litepost_core::Seq;
use litepost_store::StoreError;
use litepost_store::dead::{DeadCount, DeadEvent, DeadFilter, DeadSummary};
use litepost_store::snapshot::{DeadError, DeadRead, ScanDirection};
use tokio_postgres::Row;

use super::{PAYLOAD, PostgresSnapshot, SqlConditions, order, payload};
use crate::db::RowColumns as _;

pub(super) const DOING: &str = "reading the dead letters";

/// The columns that [`summary`] reads.
pub(super) const SUMMARY: &str = "dead_id, destination, reason, attempts, error_code, error, dead_at, replayed_at, replayed_as, \
    discarded_at, seq, id, topic, key, type";

impl DeadRead for PostgresSnapshot<'_> {
    fn dead_letters(&self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let (selected, limit) = (SqlConditions::of_dead(filter), filter.limit);
        let order = if filter.in_log_order { "seq, dead_id" } else { "dead_id" };
        let sql = format!("SELECT {SUMMARY} FROM litepost_dead WHERE {selected} ORDER BY {order} LIMIT {limit}");
        self.rows(DOING, &sql, &selected.params(), summary)
    }

    fn count_dead(&self, filter: &DeadFilter) -> Result<i64, StoreError> {
        let selected = SqlConditions::of_dead(filter);
        self.number(DOING, &format!("SELECT count(*) FROM litepost_dead WHERE {selected}"), &selected.params())
    }

    fn each_dead_error(
        &self,
        filter: &DeadFilter,
        before: i64,
        direction: ScanDirection,
        visit: &mut dyn FnMut(&DeadError<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let selected = SqlConditions::of_dead(filter).and("dead_id < ?", Some(before));
        let sql = format!(
            "SELECT dead_id, destination, reason, error_code, left(error, 500), dead_at FROM litepost_dead \
             WHERE {selected} ORDER BY dead_id {}",
            order(direction)
        );
        self.tx.each(DOING, &sql, &selected.params(), |row| {
            Ok(visit(&DeadError {
                dead_id: row.column(0)?,
                destination: row.column::<&str>(1)?.as_bytes(),
                reason: row.column::<&str>(2)?.as_bytes(),
                error_code: row.column::<Option<&str>>(3)?.map(str::as_bytes),
                error: row.column::<Option<&str>>(4)?.map(str::as_bytes),
                dead_at: row.millis(5)?,
            }))
        })
    }

    fn whole_error(&self, dead_id: i64) -> Result<Option<String>, StoreError> {
        let sql = "SELECT error FROM litepost_dead WHERE dead_id = $1 AND error IS NOT NULL";
        Ok(self.rows(DOING, sql, &[&dead_id], |row| row.column(0))?.pop())
    }

    fn dead_letter(&self, dead_id: i64, bytes_max: usize) -> Result<Option<(DeadEvent, usize)>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY}, headers, version, source, created_at, dedup_key, deliver_after, expires_at, {PAYLOAD} \
             FROM litepost_dead WHERE dead_id = $1"
        );
        self.row(DOING, &sql, &[&dead_id, &i64::try_from(bytes_max).unwrap_or(i64::MAX)], |row| {
            let (payload, size) = payload(row, 22)?;
            let letter = DeadEvent {
                summary: summary(row)?,
                payload,
                headers: row.column(15)?,
                version: row.column(16)?,
                source: row.column(17)?,
                created_at: row.millis(18)?,
                dedup_key: row.column(19)?,
                deliver_after: row.optional_millis(20)?,
                expires_at: row.optional_millis(21)?,
            };
            Ok((letter, size))
        })
    }

    fn dead_letters_at(&self, destination: &str, seq: Seq) -> Result<Vec<DeadSummary>, StoreError> {
        let sql = format!("SELECT {SUMMARY} FROM litepost_dead WHERE destination = $1 AND seq = $2 ORDER BY dead_id");
        self.rows(DOING, &sql, &[&destination, &seq.0], summary)
    }

    fn dead_letters_replayed_as(
        &self,
        destination: &str,
        first: Seq,
        last: Seq,
    ) -> Result<Vec<DeadSummary>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY} FROM litepost_dead \
             WHERE destination = $1 AND replayed_as BETWEEN $2 AND $3 AND replayed_as <> seq"
        );
        self.rows(DOING, &sql, &[&destination, &first.0, &last.0], summary)
    }

    fn newest_dead_of(&self, event_id: &str) -> Result<Option<i64>, StoreError> {
        self.tx.value(DOING, "SELECT max(dead_id) FROM litepost_dead WHERE id = $1", &[&event_id])
    }

    fn dead_by_reason(&self) -> Result<Vec<DeadCount>, StoreError> {
        let sql = "SELECT destination, reason, count(*) FROM litepost_dead WHERE replayed_at IS NULL \
            GROUP BY destination, reason ORDER BY destination, reason";
        self.rows(DOING, sql, &[], |row| {
            Ok(DeadCount { destination: row.column(0)?, reason: row.column(1)?, count: row.column(2)? })
        })
    }
}

pub(super) fn summary(row: &Row) -> Result<DeadSummary, StoreError> {
    Ok(DeadSummary {
        dead_id: row.column(0)?,
        destination: row.column(1)?,
        reason: row.column(2)?,
        attempts: row.column(3)?,
        error_code: row.column(4)?,
        error: litepost_store::dead::without_traceback(row.column(5)?),
        dead_at: row.millis(6)?,
        replayed_at: row.optional_millis(7)?,
        replayed_as: row.optional_seq(8)?,
        discarded_at: row.optional_millis(9)?,
        seq: row.seq(10)?,
        id: row.column(11)?,
        topic: row.column(12)?,
        key: row.column(13)?,
        kind: row.column(14)?,
    })
}
