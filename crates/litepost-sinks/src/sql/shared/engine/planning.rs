//! Turns an event into the statement that the engine sends.
//!
//! Part of the engine. Invariant: every planned event has exactly one step, so the ledger also records an event that
//! sqloutbox had already applied.

use litepost_core::statement::BindArgs;
use litepost_core::{EventRef, Statement, Unavailable};
use litepost_sql::SqlFault;

use super::{SqlSink, late};
use crate::sql::shared::{PlannedStatement, RowVerdict, SqlSession, TakeoverVerdict, UnconfirmedHeader, statement_of};

/// The step of an event that is already applied.
const NO_OP_SQL: &str = "SELECT 1";

/// Whether a step can change the destination.
pub(super) fn changes_destination(step: &PlannedStatement) -> bool {
    step.text.sql != NO_OP_SQL
}

impl<S: SqlSession> SqlSink<S> {
    /// Creates or checks the events table, if there is one.
    pub(super) async fn prepare_events_table(&mut self) -> Result<(), Unavailable> {
        let Some(events_table) = &self.rows else { return Ok(()) };
        let result = tokio::time::timeout(self.deadline, events_table.prepare(&mut self.session)).await;
        result.unwrap_or_else(|_| Err(late(self.deadline)))
    }

    /// The event's statement, or `None` if the writes planned before it (`follows_writes`) have to be committed first.
    /// A table with the setting `outbox_seq`, which numbers its rows, is prepared before its first INSERT.
    pub(super) async fn plan(
        &mut self,
        event: &EventRef,
        follows_writes: bool,
    ) -> Result<Option<PlannedStatement>, SqlFault> {
        // With an events table, every event becomes an INSERT into it.
        if let Some(events_table) = &self.rows {
            return events_table
                .insert_statement(event)
                .and_then(|insert| self.planner.plan(insert))
                .map(Some)
                .map_err(SqlFault::Rejected);
        }

        let mut planned =
            statement_of(event).and_then(|statement| self.planner.plan(statement)).map_err(SqlFault::Rejected)?;

        // sqloutbox may already have applied an event that was taken over from its queue, so look for its row.
        if let Some(unconfirmed) = UnconfirmedHeader::of(event) {
            let takeover_check = self.numbers.takeover.check(&mut self.session, &unconfirmed, &planned);
            let verdict = tokio::time::timeout(self.deadline, takeover_check).await;
            match verdict.unwrap_or_else(|_| Err(SqlFault::Unavailable(late(self.deadline))))? {
                TakeoverVerdict::Pending => {}
                // An earlier step may overwrite the row that was found.
                _ if follows_writes => return Ok(None),
                TakeoverVerdict::Ambiguous(rejection) => return Err(SqlFault::Rejected(rejection)),
                TakeoverVerdict::Applied => {
                    // The event still needs a step, so that the ledger records it.
                    let no_op = Statement { sql: NO_OP_SQL.to_owned(), args: BindArgs::Positional(Vec::new()) };
                    return self.planner.plan(no_op).map(Some).map_err(SqlFault::Rejected);
                }
            }
        }

        if let Some(dead_rows) = self.dead_rows.as_mut().filter(|dead_rows| dead_rows.concerns(event)) {
            match dead_rows.check((&mut self.session, &mut self.planner), (event, &planned), follows_writes).await? {
                RowVerdict::Send => {}
                RowVerdict::CommitFirst => return Ok(None),
                RowVerdict::Reject(rejection) => return Err(SqlFault::Rejected(rejection)),
            }
        }

        // With `outbox_seq`, an INSERT into the event's table gets two more values: the origin and a number.
        let table = &*event.topic;
        let Some(auto_schema) = self.options.outbox_seq(table) else { return Ok(Some(planned)) };
        let Some(numbered_text) = self.planner.numbered(&planned, table).map_err(SqlFault::Rejected)? else {
            return Ok(Some(planned));
        };

        if !self.numbers.is_ready(table) {
            let preparation = self.numbers.prepare(&mut self.session, table, auto_schema);
            let result = tokio::time::timeout(self.deadline, preparation).await;
            result.unwrap_or_else(|_| Err(SqlFault::Unavailable(late(self.deadline))))?;
        }
        if let Some(values) = self.numbers.values(table, event.seq.0) {
            planned.values.extend(values.map_err(SqlFault::Rejected)?);
            planned.text = numbered_text;
        }
        Ok(Some(planned))
    }
}
