//! Checks that the table lets a pending row become published. Otherwise forwarding would fail the application's inserts.

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::sql::{identifier, literal, status_literal};
use crate::failure::CommandError;

/// Fails if the table does not let a row be marked as published. Tries one row, or else checks the definition.
pub(super) fn require_markable(tx: &Connection, mapping: &TableMapping) -> Result<(), CommandError> {
    let table = identifier(&mapping.table);
    // This column identifies a row. A `RowLocator` holds only an integer, text or a blob, so the query skips the rest.
    let locator_column = identifier(&mapping.locator);
    let sql = format!(
        "SELECT {locator_column} FROM main.{table} WHERE typeof({locator_column}) NOT IN ('null', 'real') LIMIT 1"
    );
    let trial_row: Option<RowLocator> = tx.query_row(&sql, [], |trial_row| trial_row.get(0)).optional()?;

    let obstacle = match (trial_row, mapping.columns.get(&ColumnRole::Status)) {
        (Some(trial_row), _) => try_marking(tx, mapping, &trial_row)?,
        (None, Some(status_column)) => check_definition(tx, mapping, status_column)?,
        (None, None) => None,
    };
    obstacle.map_or(Ok(()), |obstacle| {
        let message = format!("cannot mark the rows of {} as published: {obstacle}", mapping.table);
        Err(CommandError::user(message, "pass the status of published rows with --published"))
    })
}

/// Makes the row that `locator` identifies pending, marks it as published, and undoes both. Returns the error if the
/// marking failed. `OR ABORT` overrides the table's own conflict clauses, which could hide that error.
fn try_marking(tx: &Connection, mapping: &TableMapping, locator: &RowLocator) -> rusqlite::Result<Option<String>> {
    tx.execute_batch("SAVEPOINT trial")?;
    if let Some(status_column) = mapping.columns.get(&ColumnRole::Status) {
        let first_pending_status = &mapping.pending[0];
        let set_pending = format!("{} = {}", identifier(status_column), status_literal(first_pending_status));
        // The application's triggers may forbid this step. If a constraint does, the row is marked as it is.
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        tx.execute(&mapping.update_row_sql("UPDATE OR ABORT", &set_pending, "?1"), [locator]).ok();
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    }

    let mark_result =
        tx.execute(&mapping.update_row_sql("UPDATE OR ABORT", &mapping.mark_published_assignments(), "?1"), [locator]);
    // A trigger of the application may have rolled back the whole transaction, and the savepoint with it.
    if !tx.is_autocommit() {
        tx.execute_batch("ROLLBACK TO trial; RELEASE trial")?;
    }
    Ok(mark_result.err().map(|error| error.to_string()))
}

/// For a table without a row to try: returns why its definition rules out the published status, if it does.
fn check_definition(tx: &Connection, mapping: &TableMapping, status_column: &str) -> rusqlite::Result<Option<String>> {
    let published_status = status_literal(&mapping.published[0]);
    // Finds a CHECK constraint that names the pending status but not the published one, or a STRICT integer column that
    // would get a quoted status. ?1 is the table, ?2 and ?3 the pending and published statuses, and ?4 their column.
    let sql = "SELECT 'its CHECK constraint does not name ' || ?3 FROM main.sqlite_schema WHERE name = ?1 \
          AND instr(substr(sql, nullif(instr(upper(sql), 'CHECK'), 0)), ?2) AND NOT instr(sql, ?3) \
        UNION ALL SELECT 'its status column cannot hold ' || ?3 FROM pragma_table_list(?1) AS t, pragma_table_info(?1) AS c \
          WHERE t.strict AND c.name = ?4 AND c.type LIKE 'INT%' AND ?3 GLOB '''*'";
    let parameters = [&mapping.table, &literal(&mapping.pending[0]), &published_status, status_column];
    if let Some(reason) = tx.query_row(sql, parameters, |row| row.get(0)).optional()? {
        return Ok(Some(reason));
    }

    // The status may also be a foreign key into a table of statuses. One without a `to` column refers to the
    // parent's primary key, whose columns `pk` numbers from 1 and `seq` from 0.
    let sql = "SELECT p.\"table\", c.name FROM pragma_foreign_key_list(?1) AS p, pragma_table_info(p.\"table\") AS c \
        WHERE p.\"from\" = ?2 AND coalesce(c.name = p.\"to\" COLLATE NOCASE, c.pk = 1 + p.seq)";
    let parent: Option<(String, String)> =
        tx.query_row(sql, [&mapping.table, status_column], |row| row.try_into()).optional()?;
    let Some((parent, column)) = parent else { return Ok(None) };

    let table = identifier(&parent);
    let column = identifier(&column);
    let pending_status = status_literal(&mapping.pending[0]);
    let parent_lists =
        |status: &str| tx.prepare(&format!("SELECT 1 FROM main.{table} WHERE {column} = {status}"))?.exists([]);
    // Where foreign keys are not enforced, the parent may list no status at all.
    let lacks_only_published = parent_lists(&pending_status)? && !parent_lists(&published_status)?;
    Ok(lacks_only_published.then(|| format!("{parent} does not list {published_status}")))
}
