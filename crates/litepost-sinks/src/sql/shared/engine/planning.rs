//! Turns an event into the statement that the engine sends.
//!
//! Part of the engine. Invariant: every planned event has exactly one step, so the ledger also records an event that
//! sqloutbox had already applied.

use litepost_core::statement::BindArgs;
use litepost_core::{EventRef, Statement, Unavailable};
use litepost_sql::SqlFault;

use super::{SqlSink, late};
use crate::sql::shared::{PlannedStatement, SqlSession, TakeoverVerdict, UnconfirmedHeader, statement_of};

/// The step of an event that is already applied.
const NOTHING: &str = "SELECT 1";

/// Whether a step can change the destination.
pub(super) fn writes(step: &PlannedStatement) -> bool {
    step.text.sql != NOTHING
}

impl<S: SqlSession> SqlSink<S> {
    /// Creates or checks the events table, if there is one.
    pub(super) async fn prepare_events_table(&mut self) -> Result<(), Unavailable> {
        let Some(table) = &self.rows else { return Ok(()) };
        let prepared = tokio::time::timeout(self.deadline, table.prepare(&mut self.session)).await;
        prepared.unwrap_or_else(|_| Err(late(self.deadline)))
    }

    /// The event's statement, or `None` if the writes planned before it have to be committed first. A table whose rows
    /// carry numbers is prepared before its first INSERT.
    pub(super) async fn plan(
        &mut self,
        event: &EventRef,
        after_writes: bool,
    ) -> Result<Option<PlannedStatement>, SqlFault> {
        if let Some(table) = &self.rows {
            return table.statement(event).and_then(|row| self.planner.plan(row)).map(Some).map_err(SqlFault::Rejected);
        }
        let mut planned = statement_of(event).and_then(|read| self.planner.plan(read)).map_err(SqlFault::Rejected)?;
        if let Some(unconfirmed) = UnconfirmedHeader::of(event) {
            let checking = self.numbers.takeover.check(&mut self.session, &unconfirmed, &planned);
            let checked = tokio::time::timeout(self.deadline, checking).await;
            match checked.unwrap_or_else(|_| Err(SqlFault::Unavailable(late(self.deadline))))? {
                TakeoverVerdict::Pending => {}
                // An earlier step may overwrite the row that was found.
                _ if after_writes => return Ok(None),
                TakeoverVerdict::Ambiguous(rejection) => return Err(SqlFault::Rejected(rejection)),
                TakeoverVerdict::Applied => {
                    let nothing = Statement { sql: NOTHING.to_owned(), args: BindArgs::Positional(Vec::new()) };
                    return self.planner.plan(nothing).map(Some).map_err(SqlFault::Rejected);
                }
            }
        }
        let table = &*event.topic;
        let Some(auto_schema) = self.options.outbox_seq(table) else { return Ok(Some(planned)) };
        let Some(text) = self.planner.numbered(&planned, table).map_err(SqlFault::Rejected)? else {
            return Ok(Some(planned));
        };
        if !self.numbers.is_ready(table) {
            let preparing = self.numbers.prepare(&mut self.session, table, auto_schema);
            let prepared = tokio::time::timeout(self.deadline, preparing).await;
            prepared.unwrap_or_else(|_| Err(SqlFault::Unavailable(late(self.deadline))))?;
        }
        if let Some(values) = self.numbers.values(table, event.seq.0) {
            planned.values.extend(values.map_err(SqlFault::Rejected)?);
            planned.text = text;
        }
        Ok(Some(planned))
    }
}
