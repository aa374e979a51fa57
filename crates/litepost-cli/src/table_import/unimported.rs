//! Finds rows that nobody delivers: their table was taken over, and they are not in the outbox.
//!
//! Invariant: the outbox's settings say which tables were taken over, because a migration can drop their triggers.

use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::statements::{READ_SETTING, SAVE_SETTING};
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::mapping::{ColumnRole, MappingArgs, TableMapping};
use super::sql::identifier;
use super::triggers;
use crate::failure::CommandError;
use crate::hints::{complete, quoted};
use crate::output::{self, harmless};
use crate::store::ReadOnlyStore;

/// A taken-over table that needs another import.
#[derive(Default, Serialize)]
pub(crate) struct UnimportedRows {
    database: String,
    table: String,
    /// `None` if the table can no longer be read with the flags of its import.
    rows: Option<i64>,
    command: String,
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

    pub(crate) fn found(&self) -> String {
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

    pub(crate) fn hint(&self) -> String {
        let flags = self.unknown_status.as_ref().map(|_| " with that status in --pending, --published or --failed");
        format!("run `{}`{}", harmless(&self.command), flags.unwrap_or_default())
    }

    pub(crate) fn line(&self) -> String {
        format!("{}: {}; {}", harmless(&self.database), self.found(), complete(&self.hint()))
    }
}

#[derive(Serialize, Deserialize)]
struct EarlierImport {
    /// `None` for the outbox's own file.
    file: Option<PathBuf>,
    table: String,
    args: MappingArgs,
}

pub(super) fn remember(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    tx.execute(SAVE_SETTING, [meta::import_flags(&mapping.table), serde_json::json!(mapping.args).to_string()])
        .map(drop)
}

pub(super) fn is_remembered(outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<bool> {
    outbox.prepare(READ_SETTING)?.exists([meta::import_flags(&mapping.table)])
}

/// Stores the flags of an import from another file.
pub(super) fn remember_file(outbox: &Connection, file: &Path, mapping: &TableMapping) -> rusqlite::Result<()> {
    let file = file.display().to_string();
    let name = meta::import_from(&file, &mapping.table);
    let source = EarlierImport { file: Some(file.into()), table: mapping.table.clone(), args: mapping.args.clone() };
    outbox.execute(SAVE_SETTING, [name, serde_json::json!(source).to_string()]).map(drop)
}

/// The tables of an outbox that need another import. Other checks report a file that is unreadable or no outbox.
pub(crate) fn find(file: &ReadOnlyStore) -> Vec<UnimportedRows> {
    let Ok(Some(outbox)) = file.connection() else { return Vec::new() };
    let mut found = Vec::new();
    for source in sources(outbox).unwrap_or_default() {
        let database = file.location.to_string();
        let from = match &source.file {
            Some(file) if matches!(file.try_exists(), Ok(false)) => continue,
            Some(file) => format!("{} --database {}", quoted(&file.display().to_string()), quoted(&database)),
            None => quoted(&database),
        };
        let report = |table: &str| UnimportedRows {
            database: database.clone(),
            table: table.to_owned(),
            command: format!("litepost import --from {from} {}", source.args.clone().for_table(table).flags()),
            ..UnimportedRows::default()
        };
        let checked = match &source.file {
            Some(file) => connection::open(file, AccessMode::ReadOnly)
                .map_err(CommandError::from)
                .and_then(|other| check(&other, &source, report)),
            None => check(outbox, &source, report),
        };
        found.extend(checked.unwrap_or_else(|_| vec![report(&source.table)]));
    }
    found
}

fn sources(outbox: &Connection) -> rusqlite::Result<Vec<EarlierImport>> {
    let sql = "SELECT name, value FROM main.litepost_meta WHERE name GLOB ?1 || '*' ORDER BY name";
    let settings: Vec<(String, String)> =
        outbox.prepare(sql)?.query_map([meta::IMPORTS], |row| row.try_into())?.collect::<Result<_, _>>()?;
    let source = |(name, value): (String, String)| {
        if meta::is_import_from(&name) {
            return serde_json::from_str(&value).ok();
        }
        let table = meta::table_of_import_flags(&name)?.to_owned();
        Some(EarlierImport { file: None, table, args: serde_json::from_str(&value).unwrap_or_default() })
    };
    Ok(settings.into_iter().filter_map(source).collect())
}

/// Checks the table of that name, and the one that has its triggers after a rename. A dropped table needs nothing.
fn check(
    db: &Connection,
    source: &EarlierImport,
    report: impl Fn(&str) -> UnimportedRows,
) -> Result<Vec<UnimportedRows>, CommandError> {
    let sql = "SELECT name FROM main.sqlite_schema WHERE type = 'table' AND (name = ?1 COLLATE NOCASE \
        OR name IN (SELECT tbl_name FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?2)) ORDER BY name";
    let names = [&source.table, &triggers::name_for(&source.table, "fence")];
    let tables: Vec<String> = db.prepare(sql)?.query_map(names, |row| row.get(0))?.collect::<Result<_, _>>()?;
    let mut found = Vec::new();
    for table in tables {
        let has = |role| triggers::is_on(db, &triggers::name_for(&source.table, role), &table);
        let triggers_dropped = !(has("fence")? && (source.file.is_some() || has("forward")? || has("insert")?));
        let (rows, unknown_status) = count(db, &source.args.clone().for_table(&table)).ok().unzip();
        if triggers_dropped || rows != Some(0) {
            found.push(UnimportedRows {
                rows,
                unknown_status: unknown_status.flatten(),
                triggers_dropped,
                ..report(&table)
            });
        }
    }
    Ok(found)
}

/// The unpublished rows, and an unknown status among them.
fn count(db: &Connection, args: &MappingArgs) -> Result<(i64, Option<String>), CommandError> {
    let mapping = TableMapping::resolve(db, args)?;
    let (table, state, status) =
        (identifier(&mapping.table), mapping.state(""), mapping.stored("", ColumnRole::Status));
    let sql = format!(
        "SELECT count(*), min(quote({status})) FILTER (WHERE {state} IS NULL) FROM main.{table} \
         WHERE {state} IS NOT 'published'"
    );
    Ok(db.query_row(&sql, [], |row| row.try_into())?)
}
