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

use super::cursors::{SELECT_BLOCKED_KEYS, decode_blocked_key};
use super::dead::{self, SUMMARY_COLUMNS, decode_dead_summary};
use super::{PostgresSnapshot, STORED_EVENTS, SqlConditions};
use crate::db::RowColumns as _;
use crate::{lanes, limits, log};

const READING_LOG: &str = "reading the log";
const READING_STATE: &str = "reading the delivery state";

/// The tables that a rename changes, without their prefix. The audit trail keeps the names of its time.
pub(crate) const DESTINATION_TABLES: [&str; 10] =
    ["cursor", "blocked", "dead", "receipt", "tally", "wanted", "split", "skip", "pause", "settled"];

/// The FROM and WHERE of the stored events for destination `$1`, after `$2` and up to `$3`.
fn from_addressed_events_sql() -> String {
    format!("FROM {STORED_EVENTS} WHERE seq > $2 AND seq <= $3 AND coalesce({}, $1) = $1", log::only_for!())
}

impl StateRead for PostgresSnapshot<'_> {
    fn stored(&self) -> &dyn StoredState {
        &*self.tx
    }

    fn each_envelope(&self, after: Seq, last: Seq, visit: &mut dyn FnMut(Event)) -> Result<(), StoreError> {
        lanes::each_envelope(&self.tx, after, last, visit)
    }

    /// The positions of the destination's events in a range. A `scope` that is a topic or a key selects only its
    /// events.
    fn positions(
        &self,
        destination: &str,
        scope: &OperationScope,
        after: Seq,
        last: Seq,
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError> {
        let sql = format!(
            // The inserted FROM and WHERE use `$1` to `$3`: the destination and the range.
            "SELECT seq {} AND ($4 <> 'topic' OR topic = $5) AND ($4 <> 'key' OR key = $5) ORDER BY seq LIMIT {limit}",
            from_addressed_events_sql()
        );
        self.query_rows(READING_LOG, &sql, &[&destination, &after.0, &last.0, &scope.kind(), &scope.name()], |row| {
            row.seq(0)
        })
    }

    fn count_events(&self, destination: &str, after: Seq, last: Seq) -> Result<i64, StoreError> {
        self.query_number(
            READING_LOG,
            &format!("SELECT count(*) {}", from_addressed_events_sql()),
            &[&destination, &after.0, &last.0],
        )
    }

    fn count_topics(&self, after: Seq, last: Seq) -> Result<Vec<(Vec<u8>, i64)>, StoreError> {
        let sql = "SELECT topic, count(*) FROM litepost_log WHERE seq > $1 AND seq <= $2 GROUP BY topic ORDER BY topic";
        self.query_rows(READING_LOG, sql, &[&after.0, &last.0], |row| {
            Ok((row.column::<String>(0)?.into_bytes(), row.column(1)?))
        })
    }

    fn first_since(&self, time: Millis, from: Seq) -> Result<Option<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_log WHERE seq >= $2 AND created_at >= $1 ORDER BY seq LIMIT 1";
        self.query_row(READING_LOG, sql, &[&time.0, &from.0], |row| row.seq(0))
    }

    /// The first and last position of each gap in the log after `after`.
    fn gaps(&self, after: Seq) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let sql = "SELECT before + 1, seq - 1 FROM \
            (SELECT seq, lag(seq, 1, $1) OVER (ORDER BY seq) AS before FROM litepost_log WHERE seq > $1) l \
            WHERE seq <> before + 1 ORDER BY seq";
        self.query_rows("checking for gaps", sql, &[&after.0], |row| Ok((row.seq(0)?, row.seq(1)?)))
    }

    fn free_bytes(&self) -> Result<Option<i64>, StoreError> {
        limits::free_bytes(&self.tx)
    }

    fn keys(&self, filter: &KeyFilter<'_>, limit: u32) -> Result<Vec<BlockedGroupInLane>, StoreError> {
        let conditions = SqlConditions::for_blocked_keys(filter);
        let sql =
            format!("{SELECT_BLOCKED_KEYS} WHERE {conditions} ORDER BY first_seq, lane, line_kind, line LIMIT {limit}");
        self.query_rows(READING_STATE, &sql, &conditions.params(), |row| decode_blocked_key(row)?.try_into())
    }

    /// Counts the selected blocked groups and their events, and finds their first position.
    fn key_totals(&self, filter: &KeyFilter<'_>) -> Result<KeyTotals, StoreError> {
        let conditions = SqlConditions::for_blocked_keys(filter);
        let sql = format!(
            "SELECT count(*), coalesce(sum(waiting), 0)::bigint, min(first_seq) FROM litepost_blocked WHERE {conditions}"
        );

        let totals = self.query_row(READING_STATE, &sql, &conditions.params(), |row| {
            Ok((row.column::<i64>(0)?, row.column(1)?, row.optional_seq(2)?))
        })?;
        let (keys, events, first) = totals.unwrap_or_default();
        Ok(KeyTotals { keys: usize::try_from(keys).unwrap_or(usize::MAX), events, first })
    }

    fn decisions(&self, destination: &str) -> Result<OperatorDecisions, StoreError> {
        lanes::read_decisions(&self.tx, destination)
    }

    fn is_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT count(*) FROM litepost_skip WHERE destination = $1 AND seq = $2";
        Ok(self.query_number(READING_STATE, sql, &[&destination, &seq.0])? > 0)
    }

    fn lane_requests(&self) -> Result<Vec<HandoverRequest>, StoreError> {
        lanes::read_handover_requests(&self.tx)
    }

    /// The dead letter's summary, and the bytes of its payload and headers.
    fn dead_summary(&self, dead_id: i64) -> Result<Option<(DeadSummary, i64)>, StoreError> {
        let sql = format!(
            "SELECT {SUMMARY_COLUMNS}, octet_length(payload)::bigint + coalesce(octet_length(headers), 0) \
             FROM litepost_dead WHERE dead_id = $1"
        );
        self.query_row(dead::DOING, &sql, &[&dead_id], |row| Ok((decode_dead_summary(row)?, row.column(15)?)))
    }

    /// The newest `limit` matching entries, oldest first.
    fn audit_entries(
        &self,
        destination: Option<&str>,
        action: Option<&str>,
        limit: u32,
    ) -> Result<Vec<AuditEntry>, StoreError> {
        let sql = "SELECT * FROM (SELECT audit_id, at, actor, action, destination, reason, detail FROM litepost_audit \
            WHERE ($1 IS NULL OR destination = $1) AND ($2 IS NULL OR action = $2) ORDER BY audit_id DESC LIMIT $3) a \
            ORDER BY audit_id";

        self.query_rows("reading the audit trail", sql, &[&destination, &action, &i64::from(limit)], |row| {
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
        let count_queries =
            DESTINATION_TABLES.map(|table| format!("(SELECT count(*) FROM litepost_{table} WHERE destination = $1)"));
        let row_count =
            self.query_number(READING_STATE, &format!("SELECT {}", count_queries.join(" + ")), &[&destination])?;
        Ok(usize::try_from(row_count).unwrap_or(usize::MAX))
    }

    /// Visits every stored value of `field`, with repeats, until `visit` breaks.
    fn each_value(
        &self,
        field: SelectorField,
        visit: &mut dyn FnMut(&str) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let dead_table = "litepost_dead";
        let intake_table = "litepost_outbox";
        let (column, tables) = match field {
            SelectorField::Destination => ("destination", vec!["litepost_cursor", "litepost_audit", dead_table]),
            SelectorField::Topic => ("topic", vec!["litepost_pruned", STORED_EVENTS, intake_table]),
            SelectorField::Key => ("key", vec![STORED_EVENTS, intake_table]),
            SelectorField::DeadTopic => ("topic", vec![dead_table]),
            SelectorField::DeadKey => ("key", vec![dead_table]),
            SelectorField::DeadType => ("type", vec![dead_table]),
            SelectorField::DeadErrorCode => ("error_code", vec![dead_table]),
        };

        let select_from = |table| format!("SELECT {column} FROM {table} WHERE {column} IS NOT NULL");
        let sql = tables.into_iter().map(select_from).collect::<Vec<_>>().join(" UNION ALL ");
        self.tx.for_each_row("checking the selection", &sql, &[], |row| row.column(0).map(&mut *visit))
    }
}
