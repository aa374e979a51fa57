//! What the columns of the written tables can store, kept up to date across DDL.
//!
//! Called by the session. Each table's definition is compared with the known one before and after a batch's statements.
//! The statements hold the tables' metadata locks until the commit, so the second comparison is final. Invariant: no
//! batch commits whose values were checked against another definition than the one they were stored under.

use std::collections::{HashMap, HashSet};

use litepost_core::{BindValue, Rejection, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{StoredParameter, TableRef};
use litepost_sql::mysql::errors;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Row};

use super::{floats, types};
use crate::sql::shared::{ColumnCache, PlannedStatement, TransactionFailure, TransactionPlan, must_keep_spelling};

/// The known tables, by their names as statements write them.
#[derive(Debug, Default)]
pub(super) struct TableCache {
    columns: ColumnCache,
    definitions: HashMap<String, String>,
    /// Those whose engine has no transactions.
    without_rollback: HashSet<String>,
}

/// The tables that `steps` store parameters in, each once.
pub(super) fn written<'a>(steps: &[&'a PlannedStatement]) -> Vec<&'a TableRef> {
    let mut tables: Vec<&TableRef> = Vec::new();
    for table in steps.iter().flat_map(|step| step.writes.targets()) {
        if !tables.iter().any(|known| known.written == table.written) {
            tables.push(table);
        }
    }
    tables
}

impl TableCache {
    /// Whether the tables are defined as they were when their columns were read. If not, the columns are forgotten.
    /// Called inside a transaction, whose settings decide how the server prints a definition.
    pub(super) async fn are_current(&mut self, conn: &mut Conn, tables: &[&TableRef]) -> Result<bool, Unavailable> {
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

    /// Reads the columns that are not known. Called after [`TableCache::are_current`], in a new transaction: MySQL reads
    /// `information_schema` from the transaction's snapshot.
    pub(super) async fn read_missing_columns(
        &mut self,
        conn: &mut Conn,
        tables: &[&TableRef],
    ) -> Result<(), Unavailable> {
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
    pub(super) fn must_undo(&self, work: &TransactionPlan<'_>) -> Result<(), TransactionFailure> {
        if work.guards.is_empty() || self.without_rollback.is_empty() {
            return Ok(());
        }
        for (at, step) in work.steps.iter().enumerate() {
            let mut tables = step.writes.stores.iter().filter_map(|store| self.columns.find(&step.writes, store));
            if let Some((table, _)) = tables.find(|(table, _)| self.without_rollback.contains(&table.written)) {
                let message = format!(
                    "the engine of the table {} cannot roll back a failed batch, so statements cannot be applied \
                     exactly once; run ALTER TABLE {} ENGINE = InnoDB",
                    table.written, table.written
                );
                return Err(TransactionFailure::Step(at, Rejection::hold("engine", message)));
            }
        }
        Ok(())
    }

    /// Refuses a value that its column would change.
    pub(super) fn check(&mut self, step: &PlannedStatement, is_mariadb: bool) -> Result<(), Rejection> {
        if step.writes.stores.is_empty() {
            return Ok(());
        }
        self.columns.check(&step.text.sql, &step.writes, &step.values)?;
        floats::check(&self.columns, step, |store| floats::is_converted(&self.columns, step, store, is_mariadb))
    }

    /// Refuses text that MySQL would read as a number, or a number that it would read as a float, given the types of the prepared `parameters`.
    pub(super) fn check_spelling(&self, step: &PlannedStatement, parameters: &[Column]) -> Result<(), Rejection> {
        for store in step.writes.stores.iter().filter(|store| store.value.is_indirect) {
            let at = store.value.parameter;
            if let Some(BindValue::Text(text) | BindValue::Decimal(text) | BindValue::Json(text)) = step.values.get(at)
                && parameters.get(at).is_some_and(|parameter| parameter.column_type().is_numeric_type())
                && let Some((_, column)) = self.columns.find(&step.writes, store)
                && column.is_text
                && store.value.is_taken(&step.values)
            {
                must_keep_spelling(text, &column.name, at + 1)?;
            }
        }
        floats::check(&self.columns, step, |store: &StoredParameter| {
            let ty = parameters.get(store.value.parameter).map(Column::column_type);
            matches!(ty, Some(ColumnType::MYSQL_TYPE_DOUBLE | ColumnType::MYSQL_TYPE_FLOAT))
        })
    }
}

/// A text that changes whenever the table's columns or engine do.
async fn definition(conn: &mut Conn, table: &TableRef) -> Result<String, Unavailable> {
    let shown: Result<Option<Row>, _> = conn.query_first(format!("SHOW CREATE TABLE {}", table.written)).await;
    match shown.map_err(|e| errors::of_statement(&e)) {
        // A view has four columns, and its text does not change with the table under it.
        Ok(Some(row)) if row.len() == 2 => {
            let text = String::from_utf8_lossy(&row.get::<Vec<u8>, _>(1).unwrap_or_default()).into_owned();
            Ok(text.split(' ').filter(|word| !word.starts_with("AUTO_INCREMENT=")).collect::<Vec<_>>().join(" "))
        }
        // Also for a missing table, and for a user with privileges on single columns.
        Ok(_) | Err(SqlFault::Rejected(_)) => Ok(format!("{:?}", columns(conn, table).await?)),
        Err(SqlFault::Unavailable(why)) => Err(why),
    }
}

async fn columns(conn: &mut Conn, table: &TableRef) -> Result<Vec<Vec<BindValue>>, Unavailable> {
    let mut path = table.path.iter().rev().cloned();
    let (name, schema) = (path.next(), path.next());
    let rows: Result<Vec<Row>, _> = conn.exec(types::COLUMNS, (schema, name)).await;
    rows.map(types::decode).map_err(|e| match errors::sort(&e) {
        // The event's names are bound, so it is never at fault. Nothing is written unchecked.
        SqlFault::Rejected(r) => {
            let message = format!("information_schema cannot be read: {} ({})", r.message, r.code);
            Unavailable::new(UnavailableKind::Server, message)
        }
        SqlFault::Unavailable(why) => why,
    })
}
