//! Reads the types of events and dead letters.

use std::ops::ControlFlow;

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, OrderingGroup, Seq};
use litepost_store::StoreError;
use litepost_store::operations::OperationScope;
use litepost_store::snapshot::{BlockedHead, TypeRead};
use tokio_postgres::Row;

use super::cursors::{decode_group_kind, not_cancelled_condition};
use super::{PostgresSnapshot, STORED_EVENTS};
use crate::db::RowColumns as _;
use crate::log;

const DOING: &str = "reading the types of events";

impl TypeRead for PostgresSnapshot<'_> {
    fn blocked_heads(
        &self,
        destination: &str,
        state: BlockedState,
        limit: u32,
    ) -> Result<Vec<BlockedHead>, StoreError> {
        let sql = format!(
            "SELECT lane, line_kind, line, first_seq, waiting, error IS NOT NULL, next_attempt, \
             coalesce((SELECT type FROM litepost_aside WHERE seq = first_seq), \
               (SELECT type FROM litepost_log_data WHERE seq = first_seq), '') \
             FROM litepost_blocked WHERE destination = $1 AND state = $2 AND waiting > 0 AND {} LIMIT {limit}",
            not_cancelled_condition()
        );
        // The planner overrates the lookups, and would compile the query for longer than it runs.
        self.tx.execute_batch(DOING, "SET LOCAL jit = off")?;
        self.query_rows(DOING, &sql, &[&destination, &state.as_str()], decode_head)
    }

    fn open_dead_types(&self, destination: &str, limit: u32) -> Result<Vec<String>, StoreError> {
        let sql = format!(
            "SELECT type FROM litepost_dead WHERE destination = $1 AND replayed_at IS NULL AND discarded_at IS NULL \
             ORDER BY seq DESC LIMIT {limit}"
        );
        self.query_rows(DOING, &sql, &[&destination], |row| row.column(0))
    }

    fn each_intake_event(&self, limit: u32, visit: &mut dyn FnMut(Event)) -> Result<(), StoreError> {
        let not_cancelled = "NOT EXISTS (SELECT FROM litepost_relay_cancelled c WHERE c.arrival = o.arrival)";
        let sql = format!(
            "SELECT topic, type, nullif(headers, ''), nullif(only_for, ''), litepost_millis(deliver_after) \
             FROM litepost_outbox o WHERE {not_cancelled} ORDER BY arrival LIMIT {limit}"
        );

        self.tx.for_each_row(DOING, &sql, &[], |row| {
            visit(decode_intake_event(row)?);
            Ok(ControlFlow::Continue(()))
        })
    }

    fn positions_of_type(
        &self,
        kind: &str,
        destination: Option<&str>,
        scope: &OperationScope,
        (after, last): (Seq, Seq),
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError> {
        let sql = format!(
            "SELECT seq FROM {STORED_EVENTS} WHERE seq > $1 AND seq <= $2 AND type = $3 \
             AND ($4 IS NULL OR coalesce({}, $4) = $4) AND ($5 <> 'topic' OR topic = $6) AND ($5 <> 'key' OR key = $6) \
             ORDER BY seq LIMIT {limit}",
            log::only_for!()
        );
        self.query_rows(DOING, &sql, &[&after.0, &last.0, &kind, &destination, &scope.kind(), &scope.name()], |row| {
            row.seq(0)
        })
    }

    fn each_type(&self, visit: &mut dyn FnMut(&str) -> ControlFlow<()>) -> Result<(), StoreError> {
        let sql = format!("SELECT type FROM {STORED_EVENTS} UNION ALL SELECT type FROM litepost_outbox");
        self.tx.for_each_row(DOING, &sql, &[], |row| row.column(0).map(&mut *visit))
    }
}

fn decode_head(row: &Row) -> Result<BlockedHead, StoreError> {
    let group = OrderingGroup { kind: decode_group_kind(row, 1)?, name: row.column::<&str>(2)?.into() };

    let mut head = BlockedHead::new(row.lane(0)?, group, row.seq(3)?);
    head.events = row.column(4)?;
    head.has_error = row.column(5)?;
    head.next_attempt = row.millis(6)?;
    head.kind = row.column(7)?;
    Ok(head)
}

fn decode_intake_event(row: &Row) -> Result<Event, StoreError> {
    let mut event = Event::new(Seq::ZERO, "", row.column(0)?, "");
    event.kind = row.column::<&str>(1)?.into();
    event.headers = row.column::<Option<&str>>(2)?.map(Into::into);
    event.only_for = row.column::<Option<&str>>(3)?.map(Into::into);
    event.deliver_after = row.optional_millis(4)?;
    Ok(event)
}
