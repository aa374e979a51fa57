//! Finds the indexes that the target would refuse, for a dry run.
//!
//! Only the server knows, because it compresses long values and compares them in its own way. So the indexes are built on a
//! temporary copy of their columns. Invariant: the replica's tables are only read.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::{Dialect, MYSQL};

use super::CutoverPlan;
use crate::catalog::columns_used;
use crate::destination::ddl::temporary_key_clause;
use crate::destination::layout::{ReplicaLayout, TableLayout};
use crate::destination::session::{StepFault, TargetSession, TransactionStep};
use crate::table::Index;

/// The temporary table.
pub(super) const TRIAL_TABLE: &str = "litepost_trial";

pub(super) struct IndexTrial {
    /// The table's name in the source.
    table: String,
    columns: Vec<usize>,
    /// Creates the index on [`TRIAL_TABLE`] or, in SQLite, on the table itself.
    statement: String,
}

impl IndexTrial {
    /// Records which columns `index` reads, so that only those are copied.
    pub(super) fn new(layout: &TableLayout, index: &Index, statement: String) -> Self {
        let table = &layout.source;
        let plain_columns = index
            .parts
            .iter()
            .filter_map(|part| table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref()));
        let expressions = index.parts.iter().map(|part| &part.expression).chain(&index.predicate);
        let columns = expressions.flat_map(|sql| columns_used(table, sql)).chain(plain_columns).collect();
        Self { table: table.name.clone(), columns, statement }
    }
}

impl CutoverPlan {
    /// Moves the indexes that cannot be built from the statements to the omissions.
    pub(in crate::destination) fn try_indexes(
        &mut self,
        session: &mut dyn TargetSession,
        layouts: &ReplicaLayout,
    ) -> Result<(), StepFault> {
        let mut refusals = BTreeMap::new();
        for layout in layouts.tables.values() {
            let trials = self
                .actions
                .iter()
                .enumerate()
                .filter_map(|(action_index, action)| Some((action_index, action.trial.as_ref()?)));
            let trials: Vec<(usize, &IndexTrial)> =
                trials.filter(|(_, trial)| trial.table == layout.source.name).collect();

            let trial_result = match session.server().dialect {
                _ if trials.is_empty() || session.server().is_libsql => continue,
                _ if layout.needs_copy => Err("the table has not been copied yet".to_owned()),
                Dialect::Sqlite => Ok(compile_indexes(session, &trials)?),
                _ => build_indexes_on_copy(session, layout, &trials)?,
            };
            match trial_result {
                Ok(table_refusals) => refusals.extend(table_refusals),
                Err(reason) => {
                    self.notes.push(format!("the indexes of {} were not tried: {reason}", layout.source.name));
                }
            }
        }

        for (action_index, action) in std::mem::take(&mut self.actions).into_iter().enumerate() {
            match refusals.get(&action_index) {
                Some(reason) => self.report_omission(&action.description, reason),
                None => self.actions.push(action),
            }
        }
        Ok(())
    }
}

/// The server's reasons, by the index of the action.
type RefusedActions = Vec<(usize, String)>;

/// The server's message if it has refused a statement.
fn refusal_message<T>(result: Result<T, StepFault>) -> Result<Option<String>, StepFault> {
    match result {
        Ok(_) => Ok(None),
        Err(StepFault::Rejected { message, .. }) => Ok(Some(message)),
        Err(fault) => Err(fault),
    }
}

/// Returns the indexes that SQLite cannot compile. It accepts the same rows as the source, but may lack a function of
/// the application.
fn compile_indexes(
    session: &mut dyn TargetSession,
    trials: &[(usize, &IndexTrial)],
) -> Result<RefusedActions, StepFault> {
    let mut refusals = Vec::new();
    for (action_index, trial) in trials {
        let result = session.query(&format!("EXPLAIN {}", trial.statement));
        if let Some(reason) = refusal_message(result)? {
            refusals.push((*action_index, reason));
        }
    }
    Ok(refusals)
}

/// Builds each index on a temporary copy of the table, and returns those that the server refuses. The inner error says
/// why it has refused the copy itself.
fn build_indexes_on_copy(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    trials: &[(usize, &IndexTrial)],
) -> Result<Result<RefusedActions, String>, StepFault> {
    let server = session.server().clone();
    let is_mysql = server.dialect == MYSQL;
    let required_key = layout.source.key.iter().filter(|_| server.requires_primary_key);
    let copied_columns: BTreeSet<usize> =
        trials.iter().flat_map(|(_, trial)| &trial.columns).chain(required_key).copied().collect();
    let columns =
        server.quote_list(copied_columns.iter().map(|column_index| &layout.target_columns[*column_index].name));
    let key_clause = temporary_key_clause(&server, layout);

    if is_mysql {
        // Otherwise the copy locks the rows that it reads.
        session.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")?;
    }
    let copy_sql =
        format!("CREATE TEMPORARY TABLE {TRIAL_TABLE}{key_clause} AS SELECT {columns} FROM {}", layout.quoted_table);
    if let Some(reason) = refusal_message(session.run_uncommitted(&[TransactionStep::SlowSql(copy_sql)]))? {
        return session.rollback().map(|()| Err(reason));
    }

    // In PostgreSQL a failed statement aborts the transaction, so each trial is rolled back to a savepoint.
    let savepoint_steps =
        |verb: &str| Vec::from_iter((!is_mysql).then(|| TransactionStep::Sql(format!("{verb}SAVEPOINT litepost"))));
    session.run_uncommitted(&savepoint_steps(""))?;
    let mut refusals = Vec::new();
    for (action_index, trial) in trials {
        let result = session.run_uncommitted(&[TransactionStep::SlowSql(trial.statement.clone())]);
        if let Some(reason) = refusal_message(result)? {
            refusals.push((*action_index, reason));
        }
        session.run_uncommitted(&savepoint_steps("ROLLBACK TO "))?;
    }

    session.rollback()?;
    if is_mysql {
        // MySQL's rollback does not remove a temporary table.
        session.query(&format!("DROP TEMPORARY TABLE {TRIAL_TABLE}"))?;
    }
    Ok(Ok(refusals))
}
