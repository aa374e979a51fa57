//! The reads of the operator rules.

use std::ops::ControlFlow;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{Event, Millis, Seq};
use litepost_store::StoreError;
use litepost_store::StoredState;
use litepost_store::admin::{BlockedGroupInLane, KeyFilter, KeyTotals, SelectorField, StateRead};
use litepost_store::dead::DeadSummary;
use litepost_store::lanes::HandoverRequest;
use litepost_store::operations::{AuditEntry, OperationScope};
use serde_json::Value as Json;

use super::cursors::{BLOCKED_KEYS, blocked_key};
use super::dead::{self, SUMMARY, summary};
use super::{EVENTS, PostgresSnapshot, SqlConditions};
use crate::db::RowColumns as _;
use crate::{lanes, limits, log};

const LOG: &str = "reading the log";
const STATE: &str = "reading the delivery state";

/// The tables that a rename changes, without their prefix. The audit trail keeps the names of its time.
pub(crate) const DESTINATION_TABLES: [&str; 10] =
    ["cursor", "blocked", "dead", "receipt", "tally", "wanted", "split", "skip", "pause", "settled"];

/// The FROM and WHERE of the stored events for destination `$1`, after `$2` and up to `$3`.
fn addressed() -> String {
    format!("FROM {EVENTS} WHERE seq > $2 AND seq <= $3 AND coalesce({}, $1) = $1", log::only_for!())
}

impl StateRead for PostgresSnapshot<'_> {
    fn stored(&self) -> &dyn StoredState {
        &*self.tx
    }

    fn each_envelope(&self, after: Seq, last: Seq, visit: &mut dyn FnMut(Event)) -> Result<(), StoreError> {
        lanes::each_envelope(&self.tx, after, last, visit)
    }

    fn positions(
        &self,
        destination: &str,
        scope: &OperationScope,
        after: Seq,
        last: Seq,
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError> {
        let sql = format!(
            "SELECT seq {} AND ($4 <> 'topic' OR topic = $5) AND ($4 <> 'key' OR key = $5) ORDER BY seq LIMIT {limit}",
            addressed()
        );
        self.rows(LOG, &sql, &[&destination, &after.0, &last.0, &scope.kind(), &scope.name()], |row| row.seq(0))
    }

    fn count_events(&self, destination: &str, after: Seq, last: Seq) -> Result<i64, StoreError> {
        self.number(LOG, &format!("SELECT count(*) {}", addressed()), &[&destination, &after.0, &last.0])
    }

    fn count_topics(&self, after: Seq, last: Seq) -> Result<Vec<(Vec<u8>, i64)>, StoreError> {
        let sql = "SELECT topic, count(*) FROM litepost_log WHERE seq > $1 AND seq <= $2 GROUP BY topic ORDER BY topic";
        self.rows(LOG, sql, &[&after.0, &last.0], |row| Ok((row.column::<String>(0)?.into_bytes(), row.column(1)?)))
    }

    fn first_since(&self, time: Millis, from: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_log WHERE seq >= $2 AND created_at >= $1 ORDER BY seq LIMIT 1";
        self.row(LOG, sql, &[&time.0, &from.0], |row| row.seq(0))
    }

    fn gaps(&self, after: Seq) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let sql = "SELECT before + 1, seq - 1 FROM \
            (SELECT seq, lag(seq, 1, $1) OVER (ORDER BY seq) AS before FROM litepost_log WHERE seq > $1) l \
            WHERE seq <> before + 1 ORDER BY seq";
        self.rows("checking for gaps", sql, &[&after.0], |row| Ok((row.seq(0)?, row.seq(1)?)))
    }

    fn free_bytes(&self) -> Result<Option<i64>, StoreError> {
        limits::free_bytes(&self.tx)
    }

    fn keys(&self, filter: &KeyFilter<'_>, limit: u32) -> Result<Vec<BlockedGroupInLane>, StoreError> {
        let selected = SqlConditions::of_keys(filter);
        let sql = format!("{BLOCKED_KEYS} WHERE {selected} ORDER BY first_seq, lane, line_kind, line LIMIT {limit}");
        self.rows(STATE, &sql, &selected.params(), |row| blocked_key(row)?.try_into())
    }

    fn key_totals(&self, filter: &KeyFilter<'_>) -> Result<KeyTotals, StoreError> {
        let selected = SqlConditions::of_keys(filter);
        let sql = format!(
            "SELECT count(*), coalesce(sum(waiting), 0)::bigint, min(first_seq) FROM litepost_blocked WHERE {selected}"
        );
        let totals = self.row(STATE, &sql, &selected.params(), |row| {
            Ok((row.column::<i64>(0)?, row.column(1)?, row.optional_seq(2)?))
        })?;
        let (keys, events, first) = totals.unwrap_or_default();
        Ok(KeyTotals { keys: usize::try_from(keys).unwrap_or(usize::MAX), events, first })
    }

    fn decisions(&self, destination: &str) -> Result<OperatorDecisions, StoreError> {
        lanes::decisions(&self.tx, destination)
    }

    fn is_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT count(*) FROM litepost_skip WHERE destination = $1 AND seq = $2";
        Ok(self.number(STATE, sql, &[&destination, &seq.0])? > 0)
    }

    fn lane_requests(&self) -> Result<Vec<HandoverRequest>, StoreError> {
        lanes::wishes(&self.tx)
    }

    fn dead_summary(&self, dead_id: i64) -> Result<Option<(DeadSummary, i64)>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY}, octet_length(payload)::bigint + coalesce(octet_length(headers), 0) \
             FROM litepost_dead WHERE dead_id = $1"
        );
        self.row(dead::DOING, &sql, &[&dead_id], |row| Ok((summary(row)?, row.column(15)?)))
    }

    fn each_dead_before(
        &self,
        destination: &str,
        before: Seq,
        visit: &mut dyn FnMut(DeadSummary) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let sql = format!(
            "SELECT {SUMMARY} FROM litepost_dead WHERE destination = $1 AND seq < $2 ORDER BY seq DESC, dead_id DESC"
        );
        self.tx.each(dead::DOING, &sql, &[&destination, &before.0], |row| summary(row).map(&mut *visit))
    }

    fn audit_entries(
        &self,
        destination: Option<&str>,
        action: Option<&str>,
        limit: u32,
    ) -> Result<Vec<AuditEntry>, StoreError> {
        let sql = "SELECT * FROM (SELECT audit_id, at, actor, action, destination, reason, detail FROM litepost_audit \
            WHERE ($1 IS NULL OR destination = $1) AND ($2 IS NULL OR action = $2) ORDER BY audit_id DESC LIMIT $3) a \
            ORDER BY audit_id";
        self.rows("reading the audit trail", sql, &[&destination, &action, &i64::from(limit)], |row| {
            let detail: String = row.column(6)?;
            Ok(AuditEntry {
                audit_id: row.column(0)?,
                at: row.millis(1)?,
                actor: row.column(2)?,
                action: row.column(3)?,
                destination: row.column(4)?,
                reason: row.column(5)?,
                detail: serde_json::from_str(&detail).unwrap_or(Json::String(detail)),
            })
        })
    }

    fn count_state(&self, destination: &str) -> Result<usize, StoreError> {
        let counts =
            DESTINATION_TABLES.map(|table| format!("(SELECT count(*) FROM litepost_{table} WHERE destination = $1)"));
        let rows = self.number(STATE, &format!("SELECT {}", counts.join(" + ")), &[&destination])?;
        Ok(usize::try_from(rows).unwrap_or(usize::MAX))
    }

    fn each_value(
        &self,
        field: SelectorField,
        visit: &mut dyn FnMut(&str) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let (dead, intake) = ("litepost_dead", "litepost_outbox");
        let (column, tables) = match field {
            SelectorField::Destination => ("destination", vec!["litepost_cursor", "litepost_audit", dead]),
            SelectorField::Topic => ("topic", vec!["litepost_pruned", EVENTS, intake]),
            SelectorField::Key => ("key", vec![EVENTS, intake]),
            SelectorField::DeadTopic => ("topic", vec![dead]),
            SelectorField::DeadKey => ("key", vec![dead]),
            SelectorField::DeadType => ("type", vec![dead]),
            SelectorField::DeadErrorCode => ("error_code", vec![dead]),
        };
        let select = |table| format!("SELECT {column} FROM {table} WHERE {column} IS NOT NULL");
        let sql = tables.into_iter().map(select).collect::<Vec<_>>().join(" UNION ALL ");
        self.tx.each("checking the selection", &sql, &[], |row| row.column(0).map(&mut *visit))
    }
}
