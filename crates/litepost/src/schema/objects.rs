//! Compares a file's tables, indexes and triggers with those of a new file, and recreates the ones that differ.
//!
//! Invariant: a rebuilt table keeps its rows, and the columns, indexes and triggers that the application added to it.

use litepost_store::quote::identifier as quote;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result};

use super::text::is_equivalent;
use super::{VERSION, definitions};

/// A row of `sqlite_schema`, with names in lower case.
#[derive(Clone, Debug)]
pub(super) struct SchemaObject {
    pub(super) kind: String,
    pub(super) name: String,
    table: String,
    sql: String,
}

/// A row of `pragma_table_info`.
struct ColumnInfo {
    name: String,
    /// The type, NOT NULL, the default and the position in the primary key.
    definition: String,
}

/// The objects of a file, beside those of a new file of one version.
pub(super) struct SchemaComparison<'a> {
    file: &'a Connection,
    found: Vec<SchemaObject>,
    reference: Connection,
    wanted: Vec<SchemaObject>,
}

impl<'a> SchemaComparison<'a> {
    pub(super) fn new(file: &'a Connection, version: u32) -> Result<Self> {
        let reference = Connection::open_in_memory()?;
        reference.execute_batch(&definitions(version).join(";"))?;
        Ok(Self { file, found: objects(file)?, wanted: objects(&reference)?, reference })
    }

    pub(super) fn find(&self, name: &str) -> Option<&SchemaObject> {
        self.found.iter().find(|object| object.name == name)
    }

    /// An object that has one of litepost's names, and is not litepost's or a tool's copy of it.
    pub(super) fn foreign(&self) -> Result<Option<String>> {
        let alone = self.found.iter().filter(|object| object.name.starts_with("litepost_")).count() == 1;
        for wanted in &self.wanted {
            let Some(found) = self.find(&wanted.name).filter(|found| !is_equivalent(&found.sql, &wanted.sql)) else {
                continue;
            };
            let is_ours = match &*found.kind {
                kind if kind != wanted.kind => false,
                "table" => {
                    let (have, need) = (columns(self.file, &found.name)?, columns(&self.reference, &found.name)?);
                    // A few common column names, such as `name` and `value`, prove nothing by themselves.
                    need.iter().all(|column| have.iter().any(|other| other.name == column.name))
                        && !(alone && need.len() < 5)
                }
                "view" => found.sql.to_lowercase().contains("litepost_version"),
                _ => found.table == wanted.table,
            };
            if !is_ours {
                return Ok(Some(found.name.clone()));
            }
        }
        Ok(None)
    }

    /// The objects that are missing or have another meaning.
    pub(super) fn differing(&self) -> Result<Vec<SchemaObject>> {
        let mut differing = Vec::new();
        for wanted in &self.wanted {
            let is_sound = match self.find(&wanted.name) {
                None => false,
                Some(found) if found.kind == "table" => self.has_table(&found.name)?,
                Some(found) => is_equivalent(&found.sql, &wanted.sql),
            };
            if !is_sound {
                differing.push(wanted.clone());
            }
        }
        Ok(differing)
    }

    fn has_table(&self, table: &str) -> Result<bool> {
        let options = |connection: &Connection| -> Result<(bool, bool)> {
            let sql = "SELECT strict, wr FROM pragma_table_list(?1) WHERE schema = 'main'";
            connection.query_row(sql, [table], |row| Ok((row.get(0)?, row.get(1)?)))
        };
        let (have, need) = (columns(self.file, table)?, columns(&self.reference, table)?);
        let same = |(a, b): (&ColumnInfo, &ColumnInfo)| a.name == b.name && is_equivalent(&a.definition, &b.definition);
        Ok(options(self.file)? == options(&self.reference)?
            && have.len() >= need.len()
            && have.iter().zip(&need).all(same))
    }

    /// Drops litepost's triggers and the view of format 1, and restores tables and indexes. Foreign keys must be off.
    /// Returns the statements that create the triggers again, the application's own on litepost's tables included.
    pub(super) fn restore_tables(&self) -> Result<Vec<String>> {
        let is_wanted = |name: &str| self.wanted.iter().any(|wanted| wanted.name == name);
        let mut triggers = Vec::new();
        for found in self.found.iter().filter(|found| found.kind == "trigger" && is_wanted(&found.table)) {
            self.file.execute_batch(&format!("DROP TRIGGER main.{}", quote(&found.name)))?;
            triggers.extend((!is_wanted(&found.name)).then(|| found.sql.clone()));
        }
        self.file.execute_batch("DROP VIEW IF EXISTS main.litepost_take_version")?;
        for table in self.differing()?.iter().filter(|object| object.kind == "table") {
            if self.find(&table.name).is_none() {
                self.file.execute_batch(&table.sql)?;
                continue;
            }
            self.rebuild(table)?;
            let added =
                |found: &&SchemaObject| found.kind == "index" && found.table == table.name && !is_wanted(&found.name);
            self.found.iter().filter(added).try_for_each(|index| self.file.execute_batch(&index.sql))?;
        }
        for index in Self::new(self.file, VERSION)?.differing()?.iter().filter(|object| object.kind == "index") {
            self.file.execute_batch(&format!("DROP INDEX IF EXISTS main.{}; {}", index.name, index.sql))?;
        }
        let own = self.wanted.iter().filter(|wanted| wanted.kind == "trigger").map(|trigger| trigger.sql.clone());
        Ok(own.chain(triggers).collect())
    }

    /// Copies the rows out and back. ALTER TABLE RENAME would rewrite the application's references to the table.
    fn rebuild(&self, table: &SchemaObject) -> Result<()> {
        let SchemaObject { name, sql, .. } = table;
        let (have, need) = (columns(self.file, name)?, columns(&self.reference, name)?);
        self.file.execute_batch(&format!(
            "CREATE TABLE main.litepost_repair_copy AS SELECT * FROM main.{name}; DROP TABLE main.{name}; {sql}"
        ))?;
        for added in have.iter().filter(|column| need.iter().all(|other| other.name != column.name)) {
            self.file.execute_batch(&format!("ALTER TABLE main.{name} ADD COLUMN {} ANY", quote(&added.name)))?;
        }
        let names: Vec<String> = have.iter().map(|column| quote(&column.name)).collect();
        let values = names.iter().map(|name| match name.as_str() {
            // Without STRICT, a column of type ANY stores the payload '501' as a number.
            "\"payload\"" => "iif(typeof(payload) = 'blob', payload, CAST(payload AS TEXT))",
            // Drizzle copies the default expression as a string. Destinations would drop events that share it as their id.
            "\"id\"" => "iif(instr(id, '%08x-%04x-7%03x'), lower(hex(randomblob(16))), id)",
            other => other,
        });
        let values: Vec<&str> = values.collect();
        self.file.execute_batch(&format!(
            "INSERT INTO main.{name} ({}) SELECT {} FROM main.litepost_repair_copy; DROP TABLE main.litepost_repair_copy",
            names.join(", "),
            values.join(", ")
        ))
    }

    /// The tables whose stored definition is still formatted as in a migration script.
    pub(super) fn unformatted(&self) -> impl Iterator<Item = &SchemaObject> {
        self.wanted.iter().filter(|wanted| {
            let differs = |found: &SchemaObject| {
                ["--", " CHECK (", " DEFAULT ("].iter().any(|text| found.sql.contains(text))
                    && is_equivalent(&found.sql, &wanted.sql)
            };
            wanted.kind == "table" && self.find(&wanted.name).is_some_and(differs)
        })
    }
}

/// Replaces the stored text of upgraded tables with the equivalent text of a new file, which schema tools can parse. No
/// row is rewritten. Other connections can keep the definitions that they have loaded.
pub(super) fn reformat(tx: &Connection) -> Result<()> {
    if tx.db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE)? {
        return Ok(());
    }
    let comparison = SchemaComparison::new(tx, VERSION)?;
    tx.execute_batch("PRAGMA writable_schema = ON")?;
    let written = comparison.unformatted().try_for_each(|table| {
        let sql = "UPDATE main.sqlite_schema SET sql = ?2 WHERE type = 'table' AND name = ?1";
        tx.execute(sql, [&table.name, &table.sql]).map(drop)
    });
    tx.execute_batch("PRAGMA writable_schema = RESET").and(written)
}

fn objects(connection: &Connection) -> Result<Vec<SchemaObject>> {
    connection
        .prepare("SELECT type, lower(name), lower(tbl_name), sql FROM main.sqlite_schema WHERE sql IS NOT NULL")?
        .query_map([], |row| {
            Ok(SchemaObject { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
        })?
        .collect()
}

fn columns(connection: &Connection, table: &str) -> Result<Vec<ColumnInfo>> {
    connection
        .prepare(
            "SELECT lower(name), printf('%s %d %d %s', type, \"notnull\", pk, dflt_value) \
             FROM pragma_table_info(?1, 'main') ORDER BY cid",
        )?
        .query_map([table], |row| Ok(ColumnInfo { name: row.get(0)?, definition: row.get(1)? }))?
        .collect()
}
