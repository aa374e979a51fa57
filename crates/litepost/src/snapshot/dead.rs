//! Reads dead letters.

use std::ops::ControlFlow;

use litepost_core::{Millis, Seq};
use litepost_store::StoredValue;
use litepost_store::dead::{DeadCount, DeadEvent, DeadFilter, DeadSummary};
use litepost_store::snapshot::{DeadError, DeadRead, ScanDirection};
use rusqlite::types::Value as Bound;
use rusqlite::{Row, params, params_from_iter};

use super::{SqliteSnapshot, optional_millis, optional_text, order, text};
use crate::cached::CachedStatements as _;
use crate::contract::millis;
use crate::error::{ErrorContext as _, StoreError};
use crate::stored::optional_time;

const DOING: &str = "reading the dead letters";

/// The columns that [`summary`] reads.
pub(super) const SUMMARY: &str = "dead_id, destination, reason, attempts, error_code, error, dead_at, replayed_at, replayed_as, \
    discarded_at, seq, id, topic, key, type";

impl<Tx> DeadRead for SqliteSnapshot<'_, Tx> {
    fn dead_letters(&self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        let (conditions, mut values) = conditions(filter, !filter.in_log_order);
        let order = if filter.in_log_order { "seq, dead_id" } else { "dead_id" };
        values.push(filter.limit.into());
        let sql = format!("SELECT {SUMMARY} FROM main.litepost_dead WHERE {conditions} ORDER BY {order} LIMIT ?");
        self.connection.rows(DOING, &sql, params_from_iter(values), summary)
    }

    fn count_dead(&self, filter: &DeadFilter) -> Result<i64, StoreError> {
        let (conditions, values) = conditions(filter, false);
        self.connection.value(
            DOING,
            &format!("SELECT count(*) FROM main.litepost_dead WHERE {conditions}"),
            params_from_iter(values),
        )
    }

    fn each_dead_error(
        &self,
        filter: &DeadFilter,
        before: i64,
        direction: ScanDirection,
        visit: &mut dyn FnMut(&DeadError<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let (conditions, mut values) = conditions(filter, true);
        values.push(before.into());
        let sql = format!(
            "SELECT dead_id, destination, reason, error_code, substr(error, 1, 500), dead_at FROM main.litepost_dead \
             WHERE {conditions} AND dead_id < ? ORDER BY dead_id {}",
            order(direction)
        );
        let mut statement = self.connection.prepare_cached(&sql).doing(DOING)?;
        let mut rows = statement.query(params_from_iter(values)).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            if visit(&error(row).doing(DOING)?).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn whole_error(&self, dead_id: i64) -> Result<Option<String>, StoreError> {
        let sql = "SELECT error FROM main.litepost_dead WHERE dead_id = ?1 AND error IS NOT NULL";
        self.connection.row(DOING, sql, [dead_id], |row| row.get(0))
    }

    fn dead_letter(&self, dead_id: i64, bytes_max: usize) -> Result<Option<(DeadEvent, usize)>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY}, headers, version, source, created_at, dedup_key, deliver_after, expires_at \
             FROM main.litepost_dead WHERE dead_id = ?1"
        );
        let Some(letter) = self.connection.row(DOING, &sql, [dead_id], letter_without_payload)? else {
            return Ok(None);
        };
        let (payload, size) = self.payload("litepost_dead", dead_id, bytes_max)?;
        Ok(Some((DeadEvent { payload, ..letter }, size)))
    }

    fn dead_letters_at(&self, destination: &str, seq: Seq) -> Result<Vec<DeadSummary>, StoreError> {
        let sql =
            format!("SELECT {SUMMARY} FROM main.litepost_dead WHERE destination = ?1 AND seq = ?2 ORDER BY dead_id");
        self.connection.rows(DOING, &sql, params![destination, seq.0], summary)
    }

    fn dead_letters_replayed_as(
        &self,
        destination: &str,
        first: Seq,
        last: Seq,
    ) -> Result<Vec<DeadSummary>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY} FROM main.litepost_dead \
             WHERE destination = ?1 AND replayed_as BETWEEN ?2 AND ?3 AND replayed_as <> seq"
        );
        self.connection.rows(DOING, &sql, params![destination, first.0, last.0], summary)
    }

    fn newest_dead_of(&self, event_id: &str) -> Result<Option<i64>, StoreError> {
        let sql = "SELECT dead_id FROM main.litepost_dead WHERE id = ?1 ORDER BY dead_id DESC LIMIT 1";
        self.connection.row(DOING, sql, [event_id], |row| row.get(0))
    }

    fn dead_by_reason(&self) -> Result<Vec<DeadCount>, StoreError> {
        let sql = "SELECT destination, reason, count(*) FROM main.litepost_dead WHERE replayed_at IS NULL \
            GROUP BY destination, reason ORDER BY destination, reason";
        self.connection.rows(DOING, sql, [], |row| {
            Ok(DeadCount { destination: row.get(0)?, reason: row.get(1)?, count: row.get(2)? })
        })
    }
}

/// The conditions that `filter` sets, and their values. Unset ones are left out, so that SQLite can look ids up.
///
/// A query that is sorted `by_id` must not use the index by destination: it would sort all of a destination's rows for one page.
fn conditions(filter: &DeadFilter, by_id: bool) -> (String, Vec<Bound>) {
    let text = |value: &Option<String>| value.clone().map(Bound::Text);
    let time = |value: Option<Millis>| value.map(|at| Bound::Integer(at.0));
    let ids = (!filter.ids.is_empty()).then(|| serde_json::Value::from(filter.ids.clone()).to_string());
    let use_index = !by_id && ids.is_none();
    let all = [
        ("dead_id > ?", Some(filter.after.into())),
        ("dead_id IN (SELECT value FROM json_each(?))", ids.map(Bound::Text)),
        (if use_index { "destination = ?" } else { "+destination = ?" }, text(&filter.destination)),
        ("topic = ?", text(&filter.topic)),
        ("key = ?", text(&filter.key)),
        ("type = ?", text(&filter.kind)),
        ("reason = ?", text(&filter.reason)),
        ("error_code = ?", text(&filter.error_code)),
        ("dead_at >= ?", time(filter.dead_since)),
        ("dead_at < ?", time(filter.dead_until)),
        ("(replayed_at IS NOT NULL OR discarded_at IS NOT NULL) = ?", filter.done.map(Bound::from)),
    ];
    let (set, values): (Vec<_>, _) = all.into_iter().filter_map(|(sql, value)| Some((sql, value?))).unzip();
    (set.join(" AND "), values)
}

fn error<'a>(row: &'a Row<'_>) -> rusqlite::Result<DeadError<'a>> {
    Ok(DeadError {
        dead_id: row.get_ref(0)?.as_i64()?,
        destination: row.get_ref(1)?.as_bytes()?,
        reason: row.get_ref(2)?.as_bytes()?,
        error_code: row.get_ref(3)?.as_bytes_or_null()?,
        error: row.get_ref(4)?.as_bytes_or_null()?,
        dead_at: Millis(row.get_ref(5)?.as_i64()?),
    })
}

pub(super) fn summary(row: &Row<'_>) -> rusqlite::Result<DeadSummary> {
    Ok(DeadSummary {
        dead_id: row.get(0)?,
        destination: row.get(1)?,
        reason: row.get(2)?,
        attempts: row.get(3)?,
        error_code: optional_text(row, 4)?,
        error: litepost_store::dead::without_traceback(optional_text(row, 5)?),
        dead_at: Millis(row.get(6)?),
        replayed_at: optional_millis(row, 7)?,
        replayed_as: row.get::<_, Option<i64>>(8)?.map(Seq),
        discarded_at: optional_millis(row, 9)?,
        seq: Seq(row.get(10)?),
        id: text(row, 11)?,
        topic: text(row, 12)?,
        key: optional_text(row, 13)?,
        kind: text(row, 14)?,
    })
}

fn letter_without_payload(row: &Row<'_>) -> rusqlite::Result<DeadEvent> {
    Ok(DeadEvent {
        summary: summary(row)?,
        payload: StoredValue::Null,
        headers: optional_text(row, 15)?,
        version: row.get(16)?,
        source: optional_text(row, 17)?,
        created_at: millis(row.get(18)?),
        dedup_key: optional_text(row, 19)?,
        deliver_after: optional_time(row.get(20)?),
        expires_at: optional_time(row.get(21)?),
    })
}
