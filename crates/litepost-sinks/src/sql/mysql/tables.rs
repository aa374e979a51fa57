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
pub(super) fn target_tables<'a>(steps: &[&'a PlannedStatement]) -> Vec<&'a TableRef> {
    let mut tables: Vec<&TableRef> = Vec::new();
    for table in steps.iter().flat_map(|step| step.writes.targets()) {
        // `written` is the table's name as the statement spells it.
        if !tables.iter().any(|listed| listed.written == table.written) {
            tables.push(table);
        }
    }
    tables
}

impl TableCache {
    /// Whether the tables are defined as they were when their columns were read. If not, the columns are forgotten.
    /// Called inside a transaction, whose settings decide how the server prints a definition.
    pub(super) async fn are_current(&mut self, conn: &mut Conn, tables: &[&TableRef]) -> Result<bool, Unavailable> {
        let mut are_all_current = true;
        for table in tables {
            let definition = read_definition(conn, table).await?;
            // `written` is the table's name as statements spell it.
            if self.definitions.get(&table.written) != Some(&definition) {
                self.definitions.insert(table.written.clone(), definition);
                self.columns.clear();
            }
            let has_cached_columns = !self.columns.misses(table);
            are_all_current &= has_cached_columns;
        }
        Ok(are_all_current)
    }

    /// Reads the columns that are not known. Called after [`TableCache::are_current`], in a new transaction: MySQL reads
    /// `information_schema` from the transaction's snapshot.
    pub(super) async fn read_missing_columns(
        &mut self,
        conn: &mut Conn,
        tables: &[&TableRef],
    ) -> Result<(), Unavailable> {
        for table in tables {
            let is_cached = !self.columns.misses(table);
            if is_cached {
                continue;
            }

            let column_rows = read_columns(conn, table).await?;
            // The rows also show whether the table's engine has transactions.
            self.without_rollback.remove(&table.written);
            if column_rows.iter().any(|row| types::cannot_undo(row)) {
                self.without_rollback.insert(table.written.clone());
            }

            let columns_to_cache = column_rows.iter().map(|row| types::held(row)).collect();
            self.columns.tell(table, columns_to_cache);
        }
        Ok(())
    }

    /// If `plan` writes the ledger, rejects its first statement that stores a parameter in a table whose engine cannot
    /// roll back. The rejection is a hold: the event waits without using up attempts.
    pub(super) fn require_rollback_support(&self, plan: &TransactionPlan<'_>) -> Result<(), TransactionFailure> {
        let writes_ledger = !plan.guards.is_empty();
        if !writes_ledger || self.without_rollback.is_empty() {
            return Ok(());
        }

        for (index, step) in plan.steps.iter().enumerate() {
            // Find the table and column of each stored parameter. `written` is a table's name as the SQL spells it.
            let mut tables = step.writes.stores.iter().filter_map(|stored| self.columns.find(&step.writes, stored));
            if let Some((table, _)) = tables.find(|(table, _)| self.without_rollback.contains(&table.written)) {
                let message = format!(
                    "the engine of the table {} cannot roll back a failed batch, so statements cannot be applied \
                     exactly once; run ALTER TABLE {} ENGINE = InnoDB",
                    table.written, table.written
                );
                return Err(TransactionFailure::Step(index, Rejection::hold("engine", message)));
            }
        }
        Ok(())
    }

    /// Refuses a value that its column would change.
    pub(super) fn check(&mut self, step: &PlannedStatement, is_mariadb: bool) -> Result<(), Rejection> {
        let stored_parameters = &step.writes.stores;
        if stored_parameters.is_empty() {
            return Ok(());
        }

        self.columns.check(&step.text.sql, &step.writes, &step.values)?;
        floats::check_conversions(&self.columns, step, |stored| {
            floats::is_converted_to_float(&self.columns, step, stored, is_mariadb)
        })
    }

    /// Refuses text that MySQL would read as a number, or a number that it would read as a float, given the types of
    /// the prepared `parameters`.
    pub(super) fn check_spelling(&self, step: &PlannedStatement, parameters: &[Column]) -> Result<(), Rejection> {
        // An indirect parameter is inside an expression, and is taken unless the values show that the expression yields
        // something else. For example, `COALESCE(?, 0)` turns the text `007` into 7.
        for stored in step.writes.stores.iter().filter(|stored| stored.value.is_indirect) {
            let index = stored.value.parameter;
            if let Some(BindValue::Text(text) | BindValue::Decimal(text) | BindValue::Json(text)) =
                step.values.get(index)
                && parameters.get(index).is_some_and(|parameter| parameter.column_type().is_numeric_type())
                && let Some((_, column)) = self.columns.find(&step.writes, stored)
                && column.is_text
                && stored.value.is_taken(&step.values)
            {
                must_keep_spelling(text, &column.name, index + 1)?;
            }
        }

        floats::check_conversions(&self.columns, step, |stored: &StoredParameter| {
            let parameter_type = parameters.get(stored.value.parameter).map(Column::column_type);
            matches!(parameter_type, Some(ColumnType::MYSQL_TYPE_DOUBLE | ColumnType::MYSQL_TYPE_FLOAT))
        })
    }
}

/// A text that changes whenever the table's columns or engine do.
async fn read_definition(conn: &mut Conn, table: &TableRef) -> Result<String, Unavailable> {
    let create_table_row: Result<Option<Row>, _> =
        conn.query_first(format!("SHOW CREATE TABLE {}", table.written)).await;
    match create_table_row.map_err(|error| errors::of_statement(&error)) {
        // A view has four columns, and its text does not change with the table under it.
        Ok(Some(row)) if row.len() == 2 => {
            let text = String::from_utf8_lossy(&row.get::<Vec<u8>, _>(1).unwrap_or_default()).into_owned();
            // Leave out the counter, which inserts change.
            Ok(text.split(' ').filter(|word| !word.starts_with("AUTO_INCREMENT=")).collect::<Vec<_>>().join(" "))
        }
        // Also for a missing table, and for a user with privileges on single columns.
        Ok(_) | Err(SqlFault::Rejected(_)) => Ok(format!("{:?}", read_columns(conn, table).await?)),
        Err(SqlFault::Unavailable(outage)) => Err(outage),
    }
}

/// The table's columns, as rows of `information_schema`.
async fn read_columns(conn: &mut Conn, table: &TableRef) -> Result<Vec<Vec<BindValue>>, Unavailable> {
    let mut reversed_path = table.path.iter().rev().cloned();
    let name = reversed_path.next();
    let schema = reversed_path.next();

    let rows: Result<Vec<Row>, _> = conn.exec(types::COLUMNS, (schema, name)).await;
    rows.map(types::decode).map_err(|error| match errors::sort(&error) {
        // The names are bound parameters, so the event cannot have caused this. Report an outage, because no value may
        // be written without checking it against its column.
        SqlFault::Rejected(rejection) => {
            let message = format!("information_schema cannot be read: {} ({})", rejection.message, rejection.code);
            Unavailable::new(UnavailableKind::Server, message)
        }
        SqlFault::Unavailable(outage) => outage,
    })
}
