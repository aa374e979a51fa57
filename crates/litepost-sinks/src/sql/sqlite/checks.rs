//! The reasons for which a valid statement is not executed: an undecided cascade, or a dead letter for its row.

use litepost_core::{EventRef, Outcome, Statement, Unavailable};
use litepost_sql::SqlFault;
use litepost_sql::sqlite::{Database, errors};
use rusqlite::Connection;

use super::cascades::UndecidedCascades;
use super::numbers::{BlockingConnection, finish};
use crate::sink::SinkContext;
use crate::sql::shared::{DeadRows, RowVerdict, SqlSinkOptions, StatementPlanner};

/// The checks of one connection. Each is `None` if the settings turn it off.
pub(super) struct StatementChecks {
    cascades: Option<UndecidedCascades>,
    dead_rows: Option<DeadRows>,
}

impl StatementChecks {
    pub(super) fn new(database: &Database, context: &SinkContext) -> Self {
        Self {
            cascades: database.foreign_keys.is_none().then(UndecidedCascades::default),
            dead_rows: DeadRows::new(context, /* may_block */ true),
        }
    }

    /// Call it at the start of each transaction.
    pub(super) fn begin_batch(&mut self, db: &Connection, options: &SqlSinkOptions) -> Result<(), Unavailable> {
        let Some(cascades) = &mut self.cascades else { return Ok(()) };
        cascades.refresh(db, options).map_err(|error| errors::unavailable(&error))
    }

    /// Fails with the statement's rejection if it must not be executed.
    pub(super) fn require_sendable(
        &mut self,
        db: &Connection,
        planner: &mut StatementPlanner,
        event: &EventRef,
        statement: &Statement,
    ) -> Result<(), SqlFault> {
        if let Some(rejection) = self.cascades.as_ref().and_then(|cascades| cascades.rejection_of(event)) {
            return Err(SqlFault::Rejected(rejection));
        }

        let Some(dead_rows) = self.dead_rows.as_mut().filter(|dead_rows| dead_rows.concerns(event)) else {
            return Ok(());
        };
        // SQLite itself judges a statement that cannot be planned.
        let Ok(planned) = planner.plan(statement.clone()) else { return Ok(()) };
        let mut connection = BlockingConnection(db);
        let check = dead_rows.check((&mut connection, planner), (event, &planned), /* follows_writes */ false);

        match finish(check).map_err(SqlFault::Unavailable)?? {
            RowVerdict::Reject(rejection) => Err(SqlFault::Rejected(rejection)),
            RowVerdict::Send | RowVerdict::CommitFirst => Ok(()),
        }
    }

    /// See [`DeadRows::note_outcomes`].
    pub(super) fn note_outcomes(&mut self, events: &[EventRef], outcomes: &mut [Outcome]) -> Result<(), Unavailable> {
        self.dead_rows.as_mut().map_or(Ok(()), |dead_rows| finish(dead_rows.note_outcomes(events, outcomes)))
    }
}
