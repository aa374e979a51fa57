//! Executes events one by one in the target's open transaction.
//!
//! Made by the target for each run over a batch. Statements that were prepared for one event stay at hand for the next of
//! the same text: the driver's own cache takes a statement out and puts it back for each event, with a copy of its text,
//! which is a large part of what a small statement takes. Invariants: no text is executed that the guard has not checked;
//! an event that is refused leaves nothing behind when each has its savepoint.

use litepost_core::statement::BindArgs;
use litepost_core::{EventRef, Rejection, Statement};
use litepost_sql::SqlFault;
use litepost_sql::sqlite::errors::{self};
use rusqlite::{CachedStatement, Connection};

use super::checks::StatementChecks;
use super::guard::StatementAuthorizer;
use super::{bind, ledger, numbers};
use crate::sql::shared::affinity::{self, AffinityChecks};
use crate::sql::shared::{OutboxSeqNumbering, PlannedStatement, SqlSinkOptions, StatementPlanner, UnconfirmedHeader};

/// Statements at hand: most outboxes write a few texts again and again, and looking through so many takes no time.
const AT_HAND_MAX: usize = 8;

pub(super) struct BatchExecutor<'t> {
    db: &'t Connection,
    guard: &'t mut StatementAuthorizer,
    options: &'t SqlSinkOptions,
    planner: &'t mut StatementPlanner,
    checks: &'t mut StatementChecks,
    numbers: &'t mut OutboxSeqNumbering,
    careful: bool,
    at_hand: Vec<(String, CachedStatement<'t>)>,
    affinities: AffinityChecks,
}

impl<'t> BatchExecutor<'t> {
    /// With `careful`, each event has a savepoint of its own.
    pub(super) fn new(
        db: &'t Connection,
        guard: &'t mut StatementAuthorizer,
        options: &'t SqlSinkOptions,
        (planner, checks): (&'t mut StatementPlanner, &'t mut StatementChecks),
        numbers: &'t mut OutboxSeqNumbering,
        careful: bool,
    ) -> Self {
        Self {
            db,
            guard,
            options,
            planner,
            checks,
            numbers,
            careful,
            at_hand: Vec::new(),
            affinities: AffinityChecks::local(),
        }
    }

    /// The table's column or index may be missing: the next event looks again.
    pub(super) fn forget_numbers(&mut self, table: &str) {
        self.numbers.forget(table);
    }

    /// Executes one event. When it is refused and there are savepoints, it is undone and nothing else.
    pub(super) fn execute(&mut self, event: &EventRef, statement: &Statement) -> Result<(), SqlFault> {
        if self.options.events_table.is_none()
            && let Some(unconfirmed) = UnconfirmedHeader::of(event)
            && let Ok(planned) = self.planner.plan(statement.clone())
            && numbers::was_applied(self.db, self.numbers, &unconfirmed, &planned)?
        {
            return Ok(());
        }
        self.checks.require_sendable(self.db, self.planner, event, statement)?;
        let planned = self.numbered(event, statement)?;
        if !self.options.allows_affinity {
            self.must_be_exact(statement)?;
        }
        if self.careful {
            self.db.prepare_cached("SAVEPOINT litepost_event")?.execute([])?;
        }
        self.guard.event_speaks(true);
        let executed = match planned {
            Some(planned) => self.execute_statement(&planned.text.sql, &BindArgs::Positional(planned.values)),
            None => self.execute_statement(&statement.sql, &statement.args),
        };
        self.guard.event_speaks(false);
        if self.db.is_autocommit() {
            // The statement ended the transaction; a success cannot.
            return executed
                .and(Err(SqlFault::Rejected(Rejection::never("transaction", "the statement ended the transaction"))));
        }
        if !self.careful {
            return executed;
        }
        if executed.is_err() {
            self.db.prepare_cached("ROLLBACK TO litepost_event")?.execute([])?;
        }
        self.db.prepare_cached("RELEASE litepost_event")?.execute([])?;
        executed
    }

    /// Refuses a value that its column's type affinity would change.
    fn must_be_exact(&mut self, statement: &Statement) -> Result<(), SqlFault> {
        self.affinities.note_statement(&statement.sql);
        let at_risk = match &statement.args {
            BindArgs::Positional(values) => values.iter().any(|value| self.affinities.is_at_risk(value)),
            BindArgs::Named(values) => values.iter().any(|(_, value)| self.affinities.is_at_risk(value)),
        };
        // SQLite itself judges a statement that cannot be planned.
        let Some(Ok(planned)) = at_risk.then(|| self.planner.plan(statement.clone())) else { return Ok(()) };
        for check in self.affinities.new_checks_for(&planned) {
            if let Err(e) = ledger::query(self.db, (affinity::CHECK, check.values.to_vec())) {
                self.affinities.forget();
                return Err(if affinity::is_verdict(&e.to_string()) {
                    SqlFault::Rejected(check.rejection)
                } else {
                    SqlFault::Unavailable(errors::unavailable(&e))
                });
            }
        }
        Ok(())
    }

    /// The event's INSERT with its number, when its table carries numbers.
    fn numbered(&mut self, event: &EventRef, statement: &Statement) -> Result<Option<PlannedStatement>, SqlFault> {
        let table = &*event.topic;
        let Some(auto_schema) = self.options.outbox_seq(table) else { return Ok(None) };
        let mut planned = self.planner.plan(statement.clone()).map_err(SqlFault::Rejected)?;
        let Some(text) = self.planner.numbered(&planned, table).map_err(SqlFault::Rejected)? else { return Ok(None) };
        numbers::prepare(self.db, self.numbers, table, auto_schema)?;
        let Some(values) = self.numbers.values(table, event.seq.0) else { return Ok(None) };
        planned.values.extend(values.map_err(SqlFault::Rejected)?);
        planned.text = text;
        Ok(Some(planned))
    }

    fn execute_statement(&mut self, sql: &str, args: &BindArgs) -> Result<(), SqlFault> {
        let at = match self.at_hand.iter().position(|(text, _)| text == sql) {
            Some(at) => at,
            None => self.prepare(sql)?,
        };
        let prepared = &mut self.at_hand[at].1;
        // Nothing of the event before may stand in for what this one does not bring.
        prepared.clear_bindings();
        bind::bind(prepared, args)?;
        // RETURNING makes rows; the statement is done when the last one is.
        let mut rows = prepared.raw_query();
        while rows.next().map_err(|e| errors::running(self.db, &e, sql))?.is_some() {}
        Ok(())
    }

    /// Checks and prepares a text, and says where it is at hand.
    fn prepare(&mut self, sql: &str) -> Result<usize, SqlFault> {
        self.guard.check(self.db, sql)?;
        let prepared = self.db.prepare_cached(sql).map_err(|e| errors::compiling(&e, sql))?;
        if self.at_hand.len() == AT_HAND_MAX {
            self.at_hand.remove(0);
        }
        self.at_hand.push((sql.to_owned(), prepared));
        Ok(self.at_hand.len() - 1)
    }
}
