//! Checks that the table lets a pending row become published. Otherwise forwarding would fail the application's inserts.

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::sql::{identifier, literal, status_literal};
use crate::failure::CommandError;

pub(super) fn require(tx: &Connection, mapping: &TableMapping) -> Result<(), CommandError> {
    let (table, locator) = (identifier(&mapping.table), identifier(&mapping.locator));
    let sql = format!("SELECT {locator} FROM main.{table} WHERE typeof({locator}) NOT IN ('null', 'real') LIMIT 1");
    let row: Option<RowLocator> = tx.query_row(&sql, [], |row| row.get(0)).optional()?;
    let reason = match (row, mapping.columns.get(&ColumnRole::Status)) {
        (Some(row), _) => try_marking(tx, mapping, &row)?,
        (None, Some(status)) => check_definition(tx, mapping, status)?,
        (None, None) => None,
    };
    reason.map_or(Ok(()), |reason| {
        let message = format!("cannot mark the rows of {} as published: {reason}", mapping.table);
        Err(CommandError::user(message, "pass the status of published rows with --published"))
    })
}

/// Makes the row pending, marks it, and undoes both. Returns the error of the mark.
fn try_marking(tx: &Connection, mapping: &TableMapping, row: &RowLocator) -> rusqlite::Result<Option<String>> {
    tx.execute_batch("SAVEPOINT trial")?;
    if let Some(status) = mapping.columns.get(&ColumnRole::Status) {
        let pending = format!("{} = {}", identifier(status), status_literal(&mapping.pending[0]));
        // The application's triggers may forbid this step. If a constraint does, the row is marked as it is.
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        tx.execute(&mapping.update("UPDATE OR ABORT", &pending, "?1"), [row]).ok();
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    }
    let marked = tx.execute(&mapping.update("UPDATE OR ABORT", &mapping.marks(), "?1"), [row]);
    if !tx.is_autocommit() {
        tx.execute_batch("ROLLBACK TO trial; RELEASE trial")?;
    }
    Ok(marked.err().map(|error| error.to_string()))
}

/// An empty table has no row to try.
fn check_definition(tx: &Connection, mapping: &TableMapping, status: &str) -> rusqlite::Result<Option<String>> {
    let published = status_literal(&mapping.published[0]);
    let sql = "SELECT 'its CHECK constraint does not name ' || ?3 FROM main.sqlite_schema WHERE name = ?1 \
          AND instr(substr(sql, nullif(instr(upper(sql), 'CHECK'), 0)), ?2) AND NOT instr(sql, ?3) \
        UNION ALL SELECT 'its status column cannot hold ' || ?3 FROM pragma_table_list(?1) AS t, pragma_table_info(?1) AS c \
          WHERE t.strict AND c.name = ?4 AND c.type LIKE 'INT%' AND ?3 GLOB '''*'";
    let values = [&mapping.table, &literal(&mapping.pending[0]), &published, status];
    if let Some(reason) = tx.query_row(sql, values, |row| row.get(0)).optional()? {
        return Ok(Some(reason));
    }
    let sql = "SELECT p.\"table\", c.name FROM pragma_foreign_key_list(?1) AS p, pragma_table_info(p.\"table\") AS c \
        WHERE p.\"from\" = ?2 AND coalesce(c.name = p.\"to\" COLLATE NOCASE, c.pk = 1 + p.seq)";
    let parent: Option<(String, String)> =
        tx.query_row(sql, [&mapping.table, status], |row| row.try_into()).optional()?;
    let Some((parent, column)) = parent else { return Ok(None) };
    // Where foreign keys are not enforced, the parent may list no status at all.
    let (table, column, pending) = (identifier(&parent), identifier(&column), status_literal(&mapping.pending[0]));
    let has = |status: &str| tx.prepare(&format!("SELECT 1 FROM main.{table} WHERE {column} = {status}"))?.exists([]);
    Ok((has(&pending)? && !has(&published)?).then(|| format!("{parent} does not list {published}")))
}
