//! Finds rows that nobody delivers: their table was taken over, and they are not in the outbox.
//!
//! Invariant: the outbox's settings say which tables were taken over, because a migration can drop their triggers.

use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::statements::{READ_SETTING, SAVE_SETTING};
use litepost_core::{Argument, Hint, HintScope, hint};
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::mapping::{ColumnRole, MappingArgs, TableMapping};
use super::sql::{UNQUALIFIED, identifier};
use super::triggers;
use crate::failure::CommandError;
use crate::output::{self, harmless};
use crate::store::ReadOnlyStore;

/// A taken-over table that needs another import.
#[derive(Default, Serialize)]
pub(crate) struct UnimportedRows {
    database: String,
    table: String,
    /// `None` if the table can no longer be read with the flags of its import.
    rows: Option<i64>,
    /// As text, without the backticks.
    command: String,
    #[serde(skip)]
    import_command: Hint,
    /// One of the rows' statuses that the flags do not list, as an SQL literal.
    #[serde(skip_serializing_if = "Option::is_none")]
    unknown_status: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    triggers_dropped: bool,
}

impl UnimportedRows {
    /// False if only the triggers are missing so far.
    pub(crate) fn has_rows(&self) -> bool {
        self.rows != Some(0)
    }

    /// What is wrong with the table, escaped for a terminal.
    pub(crate) fn describe_problem(&self) -> String {
        let mut facts = Vec::new();
        if self.triggers_dropped {
            facts.push("has lost the triggers of its import".to_owned());
        }
        match self.rows {
            Some(0) => {}
            Some(rows) => {
                facts.push(format!("has {} not imported", output::agreeing(rows, "row that is", "rows that are")));
            }
            None => facts.push("cannot be checked for rows that are not imported".to_owned()),
        }

        let status = self.unknown_status.as_ref().map(|status| format!(" (the status {status} is unknown)"));
        harmless(&format!("{} {}{}", self.table, facts.join(" and "), status.unwrap_or_default()))
    }

    /// The import command to run.
    pub(crate) fn hint(&self) -> Hint {
        let status_advice =
            self.unknown_status.as_ref().map(|_| " with that status in --pending, --published or --failed");
        hint!("run {}{}", self.import_command, status_advice.unwrap_or_default())
    }

    /// The database, the problem and its hint on one line.
    pub(crate) fn line(&self, scope: &HintScope) -> String {
        format!("{}: {}; {}", harmless(&self.database), self.describe_problem(), self.hint().render(scope))
    }
}

#[derive(Serialize, Deserialize)]
struct EarlierImport {
    /// `None` for the outbox's own file.
    file: Option<PathBuf>,
    table: String,
    args: MappingArgs,
}

/// Stores the flags of an import within the outbox's own file.
pub(super) fn record_import(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    tx.execute(SAVE_SETTING, [meta::import_flags(&mapping.table), serde_json::json!(mapping.args).to_string()])
        .map(drop)
}

pub(super) fn was_imported_before(outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    outbox.prepare(READ_SETTING)?.exists([meta::import_flags(&mapping.table)])
}

/// Stores the flags of an import from another file.
pub(super) fn record_import_from_file(
    outbox: &Connection,
    file: &Path,
    mapping: &TableMapping,
) -> rusqlite::Result<()> {
    let file = file.display().to_string();
    let setting = meta::import_from(&file, &mapping.table);
    let import = EarlierImport { file: Some(file.into()), table: mapping.table.clone(), args: mapping.args.clone() };
    outbox.execute(SAVE_SETTING, [setting, serde_json::json!(import).to_string()]).map(drop)
}

/// The tables of an outbox that need another import. Other checks report a file that is unreadable or no outbox.
pub(crate) fn find(store: &ReadOnlyStore) -> Vec<UnimportedRows> {
    let Ok(Some(outbox)) = store.connection() else { return Vec::new() };

    let mut reports = Vec::new();
    for import in read_earlier_imports(outbox).unwrap_or_default() {
        let database = store.location.to_string();
        let (from, database_flag) = match &import.file {
            Some(file) if matches!(file.try_exists(), Ok(false)) => continue,
            Some(file) => (file.display().to_string(), Some(Argument::option("--database", &database))),
            None => (database.clone(), None),
        };
        let new_report = |table: &str| {
            let flags = import.args.clone().for_table(table).flags();
            let import_command = hint!("`litepost import --from {from} {database_flag..} {flags..}`");
            let command = import_command.render(&HintScope::default()).trim_matches('`').to_owned();
            UnimportedRows {
                database: database.clone(),
                table: table.to_owned(),
                command,
                import_command,
                ..UnimportedRows::default()
            }
        };

        let check_result = match &import.file {
            Some(file) => connection::open(file, AccessMode::ReadOnly)
                .map_err(CommandError::from)
                .and_then(|connection| check_import(&connection, &import, new_report)),
            None => check_import(outbox, &import, new_report),
        };
        // A report without a row count says that the table cannot be checked.
        reports.extend(check_result.unwrap_or_else(|_| vec![new_report(&import.table)]));
    }
    reports
}

/// Reads the imports that the outbox's settings record.
fn read_earlier_imports(outbox: &Connection) -> rusqlite::Result<Vec<EarlierImport>> {
    let sql = "SELECT name, value FROM main.litepost_meta WHERE name GLOB ?1 || '*' ORDER BY name";
    let settings: Vec<(String, String)> =
        outbox.prepare(sql)?.query_map([meta::IMPORTS], |row| row.try_into())?.collect::<Result<_, _>>()?;

    // An import from another file is stored whole. Otherwise the name has the table, and the value only the flags.
    let parse_setting = |(name, value): (String, String)| {
        if meta::is_import_from(&name) {
            return serde_json::from_str(&value).ok();
        }
        let table = meta::table_of_import_flags(&name)?.to_owned();
        Some(EarlierImport { file: None, table, args: serde_json::from_str(&value).unwrap_or_default() })
    };
    Ok(settings.into_iter().filter_map(parse_setting).collect())
}

/// Reports an earlier import's table if it has unpublished rows or has lost its triggers. Checks the table of that
/// name, and the one that has its triggers after a rename. A dropped table needs nothing.
fn check_import(
    connection: &Connection,
    import: &EarlierImport,
    new_report: impl Fn(&str) -> UnimportedRows,
) -> Result<Vec<UnimportedRows>, CommandError> {
    let sql = "SELECT name FROM main.sqlite_schema WHERE type = 'table' AND (name = ?1 COLLATE NOCASE \
        OR name IN (SELECT tbl_name FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?2)) ORDER BY name";
    let table_and_trigger = [&import.table, &triggers::object_name_for_table(&import.table, "fence")];
    let tables: Vec<String> =
        connection.prepare(sql)?.query_map(table_and_trigger, |row| row.get(0))?.collect::<Result<_, _>>()?;

    let mut reports = Vec::new();
    for table in tables {
        let has_trigger = |suffix| {
            triggers::table_has_trigger(connection, &triggers::object_name_for_table(&import.table, suffix), &table)
        };
        // Every table needs the trigger that stops its old publisher. One in the outbox's own file also needs a
        // trigger that forwards or queues new rows.
        let triggers_dropped =
            !(has_trigger("fence")? && (import.file.is_some() || has_trigger("forward")? || has_trigger("insert")?));
        // `rows` is `None` if the table can no longer be read with the import's flags.
        let (rows, unknown_status) =
            count_unpublished_rows(connection, &import.args.clone().for_table(&table)).ok().unzip();
        if triggers_dropped || rows != Some(0) {
            reports.push(UnimportedRows {
                rows,
                unknown_status: unknown_status.flatten(),
                triggers_dropped,
                ..new_report(&table)
            });
        }
    }
    Ok(reports)
}

/// Counts the unpublished rows of the application's table. Also returns one of their statuses that the import's flags
/// (`args`) do not describe, if there is one.
fn count_unpublished_rows(connection: &Connection, args: &MappingArgs) -> Result<(i64, Option<String>), CommandError> {
    let mapping = TableMapping::resolve(connection, args)?;
    let table = identifier(&mapping.table);
    // SQL that maps the application's status to 'pending', 'published' or 'failed', or to NULL if it is unknown.
    let state = mapping.state_sql(UNQUALIFIED);
    let status = mapping.column_sql(UNQUALIFIED, ColumnRole::Status);

    let sql = format!(
        "SELECT count(*), min(quote({status})) FILTER (WHERE {state} IS NULL) FROM main.{table} \
         WHERE {state} IS NOT 'published'"
    );
    Ok(connection.query_row(&sql, [], |row| row.try_into())?)
}
