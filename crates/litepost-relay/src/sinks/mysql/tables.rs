//! What the columns of the written tables can store, kept up to date across DDL.
//!
//! Called by the session. Each table's definition is compared with the known one before and after a batch's statements.
//! The statements hold the tables' metadata locks until the commit, so the second comparison is final. Invariant: no
//! batch commits whose values were checked against another definition than the one they were stored under.

use std::collections::{HashMap, HashSet};

use litepost_core::{Rejection, Unavailable, UnavailableKind, Value};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Row};

use super::{errors, types};
use crate::dialect::Assigned;
use crate::sinks::sql::{Columns, Failure, Fault, Planned, Work};

/// The known tables, by their names as statements write them.
#[derive(Debug, Default)]
pub(super) struct Tables {
    columns: Columns,
    definitions: HashMap<String, String>,
    /// Those whose engine has no transactions.
    without_rollback: HashSet<String>,
}

/// The tables that `steps` store parameters in, each once.
pub(super) fn written<'a>(steps: &[&'a Planned]) -> Vec<&'a Assigned> {
    let mut tables: Vec<&Assigned> = Vec::new();
    for assigned in steps.iter().filter_map(|step| step.text.assigned.as_ref()) {
        if !tables.iter().any(|known| known.written == assigned.written) {
            tables.push(assigned);
        }
    }
    tables
}

impl Tables {
    /// Whether the tables are defined as they were when their columns were read. If not, the columns are forgotten.
    /// Called inside a transaction, whose settings decide how the server prints a definition.
    pub(super) async fn are_current(&mut self, conn: &mut Conn, tables: &[&Assigned]) -> Result<bool, Unavailable> {
        let mut current = true;
        for table in tables {
            let now = definition(conn, table).await?;
            if self.definitions.get(&table.written) != Some(&now) {
                self.definitions.insert(table.written.clone(), now);
                self.columns.clear();
            }
            current &= !self.columns.misses(table);
        }
        Ok(current)
    }

    /// Reads the columns that are not known. Called after [`Tables::are_current`], in a new transaction: MySQL reads
    /// `information_schema` from the transaction's snapshot.
    pub(super) async fn learn(&mut self, conn: &mut Conn, tables: &[&Assigned]) -> Result<(), Unavailable> {
        for table in tables {
            if !self.columns.misses(table) {
                continue;
            }
            let found = columns(conn, table).await?;
            self.without_rollback.remove(&table.written);
            if found.iter().any(|row| types::cannot_undo(row)) {
                self.without_rollback.insert(table.written.clone());
            }
            self.columns.tell(table, found.iter().map(|row| types::held(row)).collect());
        }
        Ok(())
    }

    /// With a ledger, no statement may write where a failed batch would stay.
    pub(super) fn must_undo(&self, work: &Work<'_>) -> Result<(), Failure> {
        if work.guards.is_empty() || self.without_rollback.is_empty() {
            return Ok(());
        }
        for (at, step) in work.steps.iter().enumerate() {
            if let Some(assigned) = step.text.assigned.as_ref().filter(|a| self.without_rollback.contains(&a.written)) {
                let message = format!(
                    "the engine of the table {} cannot undo what a failed batch has written, so nothing there is exactly once; \
                     ALTER TABLE {} ENGINE = InnoDB",
                    assigned.written, assigned.written
                );
                return Err(Failure::Step(at, Rejection::hold("engine", message)));
            }
        }
        Ok(())
    }

    /// Refuses a value that its column would change.
    pub(super) fn check(&mut self, step: &Planned) -> Result<(), Rejection> {
        let Some(assigned) = &step.text.assigned else { return Ok(()) };
        self.columns.check(&step.text.sql, assigned, &step.values)
    }
}

/// A text that changes whenever the table's columns or engine do.
async fn definition(conn: &mut Conn, table: &Assigned) -> Result<String, Unavailable> {
    let shown: Result<Option<Row>, _> = conn.query_first(format!("SHOW CREATE TABLE {}", table.written)).await;
    match shown.map_err(|e| errors::of_statement(&e)) {
        // A view has four columns, and its text does not change with the table under it.
        Ok(Some(row)) if row.len() == 2 => {
            let text = String::from_utf8_lossy(&row.get::<Vec<u8>, _>(1).unwrap_or_default()).into_owned();
            Ok(text.split(' ').filter(|word| !word.starts_with("AUTO_INCREMENT=")).collect::<Vec<_>>().join(" "))
        }
        // Also for a missing table, and for a user with privileges on single columns.
        Ok(_) | Err(Fault::Rejected(_)) => Ok(format!("{:?}", columns(conn, table).await?)),
        Err(Fault::Unavailable(why)) => Err(why),
    }
}

async fn columns(conn: &mut Conn, table: &Assigned) -> Result<Vec<Vec<Value>>, Unavailable> {
    let mut path = table.path.iter().rev().cloned();
    let (name, schema) = (path.next(), path.next());
    let rows: Result<Vec<Row>, _> = conn.exec(types::COLUMNS, (schema, name)).await;
    rows.map(types::decode).map_err(|e| match errors::sort(&e) {
        // The event's names are bound, so it is never at fault. Nothing is written unchecked.
        Fault::Rejected(r) => {
            let message = format!("information_schema cannot be read: {} ({})", r.message, r.code);
            Unavailable::new(UnavailableKind::Server, message)
        }
        Fault::Unavailable(why) => why,
    })
}
