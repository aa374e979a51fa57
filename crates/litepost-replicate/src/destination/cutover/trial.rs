//! Finds the indexes that the target would refuse, for a dry run.
//!
//! Only the server knows, because it compresses long values and compares them in its own way. So the indexes are built on a
//! temporary copy of their columns. Invariant: the replica's tables are only read.

use std::collections::{BTreeMap, BTreeSet};

use litepost_sql::dialect::{Dialect, MYSQL};

use super::CutoverPlan;
use crate::catalog::columns_used;
use crate::destination::ddl::copy_key;
use crate::destination::layout::{ReplicaLayout, TableLayout};
use crate::destination::session::{StepFault, TargetSession, TransactionStep};
use crate::table::Index;

/// The temporary table.
pub(super) const COPY: &str = "litepost_trial";

pub(super) struct IndexTrial {
    /// The table's name in the source.
    table: String,
    columns: Vec<usize>,
    /// Creates the index on [`COPY`] or, in SQLite, on the table itself.
    statement: String,
}

impl IndexTrial {
    pub(super) fn new(layout: &TableLayout, index: &Index, statement: String) -> Self {
        let table = &layout.source;
        let named = index
            .parts
            .iter()
            .filter_map(|part| table.columns.iter().position(|own| Some(&own.name) == part.column.as_ref()));
        let texts = index.parts.iter().map(|part| &part.expression).chain(&index.predicate);
        let columns = texts.flat_map(|text| columns_used(table, text)).chain(named).collect();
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
        let mut refused = BTreeMap::new();
        for layout in layouts.tables.values() {
            let trials = self.actions.iter().enumerate().filter_map(|(at, action)| Some((at, action.trial.as_ref()?)));
            let trials: Vec<(usize, &IndexTrial)> =
                trials.filter(|(_, trial)| trial.table == layout.source.name).collect();
            let tried = match session.engine().dialect {
                _ if trials.is_empty() || session.engine().is_libsql => continue,
                _ if layout.is_stale => Err("the table has not been copied yet".to_owned()),
                Dialect::Sqlite => Ok(compile(session, &trials)?),
                _ => build(session, layout, &trials)?,
            };
            match tried {
                Ok(found) => refused.extend(found),
                Err(why) => self.notes.push(format!("the indexes of {} were not tried: {why}", layout.source.name)),
            }
        }
        for (at, action) in std::mem::take(&mut self.actions).into_iter().enumerate() {
            match refused.get(&at) {
                Some(why) => self.skip(&action.what, why),
                None => self.actions.push(action),
            }
        }
        Ok(())
    }
}

/// The server's reasons, by the index of the action.
type RefusedActions = Vec<(usize, String)>;

/// The server's message if it has refused a statement.
fn refusal<T>(result: Result<T, StepFault>) -> Result<Option<String>, StepFault> {
    match result {
        Ok(_) => Ok(None),
        Err(StepFault::Rejected { message, .. }) => Ok(Some(message)),
        Err(fault) => Err(fault),
    }
}

/// SQLite takes the same rows as the source, but may lack a function of the application.
fn compile(session: &mut dyn TargetSession, trials: &[(usize, &IndexTrial)]) -> Result<RefusedActions, StepFault> {
    let mut refused = Vec::new();
    for (at, trial) in trials {
        refused.extend(refusal(session.query(&format!("EXPLAIN {}", trial.statement)))?.map(|why| (*at, why)));
    }
    Ok(refused)
}

/// The inner error says why the server has refused the copy.
fn build(
    session: &mut dyn TargetSession,
    layout: &TableLayout,
    trials: &[(usize, &IndexTrial)],
) -> Result<Result<RefusedActions, String>, StepFault> {
    let (engine, mut refused) = (session.engine().clone(), Vec::new());
    let is_mysql = engine.dialect == MYSQL;
    let key = layout.source.key.iter().filter(|_| engine.requires_key);
    let used: BTreeSet<usize> = trials.iter().flat_map(|(_, trial)| &trial.columns).chain(key).copied().collect();
    let (columns, key) = (engine.list(used.iter().map(|at| &layout.fields[*at].name)), copy_key(&engine, layout));
    if is_mysql {
        // Otherwise the copy locks the rows that it reads.
        session.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")?;
    }
    let copy = format!("CREATE TEMPORARY TABLE {COPY}{key} AS SELECT {columns} FROM {}", layout.written);
    if let Some(why) = refusal(session.run(&[TransactionStep::Slow(copy)], false))? {
        return session.rollback().map(|()| Err(why));
    }
    let savepoint =
        |verb: &str| Vec::from_iter((!is_mysql).then(|| TransactionStep::Sql(format!("{verb}SAVEPOINT litepost"))));
    session.run(&savepoint(""), false)?;
    for (at, trial) in trials {
        refused.extend(
            refusal(session.run(&[TransactionStep::Slow(trial.statement.clone())], false))?.map(|why| (*at, why)),
        );
        session.run(&savepoint("ROLLBACK TO "), false)?;
    }
    session.rollback()?;
    if is_mysql {
        session.query(&format!("DROP TEMPORARY TABLE {COPY}"))?;
    }
    Ok(Ok(refused))
}
