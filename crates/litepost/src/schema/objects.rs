//! Compares a file's tables, indexes and triggers with those of a new file, and recreates the ones that differ.
//!
//! Invariant: a rebuilt table keeps its rows, and the columns, indexes and triggers that the application added to it.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use litepost_store::quote::identifier as quote;
use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result};

use super::state::JOB_OBJECTS;
use super::text::is_equivalent;
use super::{VERSION, definitions, job_definitions};

/// Fewer column names, such as `name` and `value`, do not prove by themselves that a table is litepost's.
const MIN_DISTINCTIVE_COLUMNS: usize = 5;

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
    actual_objects: Vec<SchemaObject>,
    format: SchemaFormat,
    /// A new file, which is created only if an object's SQL differs.
    pristine_database: OnceCell<Connection>,
    expected_objects: Arc<[SchemaObject]>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SchemaFormat {
    version: u32,
    has_job_objects: bool,
}

impl SchemaFormat {
    fn create_database(self) -> Result<Connection> {
        let database = Connection::open_in_memory()?;
        database.execute_batch(&definitions(self.version).join(";"))?;
        if self.has_job_objects {
            database.execute_batch(&job_definitions().join(";"))?;
        }
        Ok(database)
    }

    /// The objects of a new file. They are read once, because a command may compare thousands of files.
    fn objects(self) -> Result<Arc<[SchemaObject]>> {
        static OBJECTS_BY_FORMAT: Mutex<BTreeMap<SchemaFormat, Arc<[SchemaObject]>>> = Mutex::new(BTreeMap::new());

        let mut objects_by_format = OBJECTS_BY_FORMAT.lock();
        if let Some(objects) = objects_by_format.get(&self) {
            return Ok(Arc::clone(objects));
        }
        let objects = read_objects(&self.create_database()?)?.into();
        Ok(Arc::clone(objects_by_format.entry(self).or_insert(objects)))
    }
}

impl<'a> SchemaComparison<'a> {
    pub(super) fn new(file: &'a Connection, version: u32) -> Result<Self> {
        // A file that has none of the objects for tracked jobs is complete without them.
        let actual_objects = read_objects(file)?;
        let has_job_objects =
            version == VERSION && actual_objects.iter().any(|object| JOB_OBJECTS.contains(&&*object.name));

        let format = SchemaFormat { version, has_job_objects };
        Ok(Self {
            file,
            actual_objects,
            format,
            pristine_database: OnceCell::new(),
            expected_objects: format.objects()?,
        })
    }

    fn pristine_database(&self) -> Result<&Connection> {
        if let Some(database) = self.pristine_database.get() {
            return Ok(database);
        }
        let database = self.format.create_database()?;
        Ok(self.pristine_database.get_or_init(|| database))
    }

    pub(super) fn find(&self, name: &str) -> Option<&SchemaObject> {
        self.actual_objects.iter().find(|object| object.name == name)
    }

    /// An application's object that has one of litepost's names. An object of litepost's that a schema tool has
    /// recreated with different SQL does not count.
    pub(super) fn find_foreign_object(&self) -> Result<Option<String>> {
        let is_only_litepost_object =
            self.actual_objects.iter().filter(|object| object.name.starts_with("litepost_")).count() == 1;
        for expected in &*self.expected_objects {
            let Some(actual) = self.find(&expected.name).filter(|actual| !is_equivalent(&actual.sql, &expected.sql))
            else {
                continue;
            };

            let is_ours = match &*actual.kind {
                kind if kind != expected.kind => false,
                "table" => {
                    let actual_columns = read_columns(self.file, &actual.name)?;
                    let expected_columns = read_columns(self.pristine_database()?, &actual.name)?;
                    let has_all_columns = expected_columns
                        .iter()
                        .all(|column| actual_columns.iter().any(|other| other.name == column.name));
                    let may_be_coincidence =
                        is_only_litepost_object && expected_columns.len() < MIN_DISTINCTIVE_COLUMNS;
                    has_all_columns && !may_be_coincidence
                }
                // The only view that a migration creates, in format 1, refers to this table.
                "view" => actual.sql.to_lowercase().contains("litepost_version"),
                _ => actual.table == expected.table,
            };
            if !is_ours {
                return Ok(Some(actual.name.clone()));
            }
        }
        Ok(None)
    }

    /// The objects that are missing or have another meaning.
    pub(super) fn differing_objects(&self) -> Result<Vec<SchemaObject>> {
        let mut differing = Vec::new();
        for expected in &*self.expected_objects {
            let is_intact = match self.find(&expected.name) {
                None => false,
                Some(actual) if actual.sql == expected.sql => true,
                Some(actual) if actual.kind == "table" => self.is_table_intact(&actual.name)?,
                Some(actual) => is_equivalent(&actual.sql, &expected.sql),
            };
            if !is_intact {
                differing.push(expected.clone());
            }
        }
        Ok(differing)
    }

    /// Whether a table has the expected STRICT and WITHOUT ROWID options, and begins with the expected columns.
    fn is_table_intact(&self, table: &str) -> Result<bool> {
        let read_options = |connection: &Connection| -> Result<(bool, bool)> {
            let sql = "SELECT strict, wr FROM pragma_table_list(?1) WHERE schema = 'main'";
            connection.query_row(sql, [table], |row| Ok((row.get(0)?, row.get(1)?)))
        };
        let actual_columns = read_columns(self.file, table)?;
        let expected_columns = read_columns(self.pristine_database()?, table)?;
        let is_same_column = |(actual, expected): (&ColumnInfo, &ColumnInfo)| {
            actual.name == expected.name && is_equivalent(&actual.definition, &expected.definition)
        };

        Ok(read_options(self.file)? == read_options(self.pristine_database()?)?
            && actual_columns.len() >= expected_columns.len()
            && actual_columns.iter().zip(&expected_columns).all(is_same_column))
    }

    /// Drops litepost's triggers and the view of format 1, and restores tables and indexes. Foreign keys must be off.
    /// Returns the statements that create the triggers again, the application's own on litepost's tables included.
    pub(super) fn restore_tables(&self) -> Result<Vec<String>> {
        let is_ours = |name: &str| self.expected_objects.iter().any(|expected| expected.name == name);
        let mut application_triggers = Vec::new();
        for trigger in self.actual_objects.iter().filter(|trigger| trigger.kind == "trigger" && is_ours(&trigger.table))
        {
            self.file.execute_batch(&format!("DROP TRIGGER main.{}", quote(&trigger.name)))?;
            if !is_ours(&trigger.name) {
                application_triggers.push(trigger.sql.clone());
            }
        }
        self.file.execute_batch("DROP VIEW IF EXISTS main.litepost_take_version")?;

        for table in self.differing_objects()?.iter().filter(|object| object.kind == "table") {
            if self.find(&table.name).is_none() {
                self.file.execute_batch(&table.sql)?;
                continue;
            }
            self.rebuild_table(table)?;
            let is_application_index =
                |actual: &&SchemaObject| actual.kind == "index" && actual.table == table.name && !is_ours(&actual.name);
            self.actual_objects
                .iter()
                .filter(is_application_index)
                .try_for_each(|index| self.file.execute_batch(&index.sql))?;
        }

        // Compare again, because rebuilding a table has dropped its indexes.
        for index in Self::new(self.file, VERSION)?.differing_objects()?.iter().filter(|object| object.kind == "index")
        {
            self.file.execute_batch(&format!("DROP INDEX IF EXISTS main.{}; {}", index.name, index.sql))?;
        }

        let own_triggers = self
            .expected_objects
            .iter()
            .filter(|expected| expected.kind == "trigger")
            .map(|trigger| trigger.sql.clone());
        Ok(own_triggers.chain(application_triggers).collect())
    }

    /// Recreates a table with its expected definition, and keeps its rows and the application's extra columns. The rows
    /// are copied out and back, because ALTER TABLE RENAME would rewrite the application's references to the table.
    fn rebuild_table(&self, table: &SchemaObject) -> Result<()> {
        let SchemaObject { name, sql, .. } = table;
        let actual_columns = read_columns(self.file, name)?;
        let expected_columns = read_columns(self.pristine_database()?, name)?;

        self.file.execute_batch(&format!(
            "CREATE TABLE main.litepost_repair_copy AS SELECT * FROM main.{name}; DROP TABLE main.{name}; {sql}"
        ))?;
        for application_column in
            actual_columns.iter().filter(|column| expected_columns.iter().all(|other| other.name != column.name))
        {
            self.file.execute_batch(&format!(
                "ALTER TABLE main.{name} ADD COLUMN {} ANY",
                quote(&application_column.name)
            ))?;
        }

        let column_names: Vec<String> = actual_columns.iter().map(|column| quote(&column.name)).collect();
        let expressions = column_names.iter().map(|name| match name.as_str() {
            // Without STRICT, a column of type ANY stores the payload '501' as a number.
            "\"payload\"" => "iif(typeof(payload) = 'blob', payload, CAST(payload AS TEXT))",
            // The Drizzle ORM turns the id's default, a `printf` with this format, into a constant string. Destinations
            // would drop events that share it as their id, so each gets a random one.
            "\"id\"" => "iif(instr(id, '%08x-%04x-7%03x'), lower(hex(randomblob(16))), id)",
            other => other,
        });
        let expressions: Vec<&str> = expressions.collect();

        self.file.execute_batch(&format!(
            "INSERT INTO main.{name} ({}) SELECT {} FROM main.litepost_repair_copy; DROP TABLE main.litepost_repair_copy",
            column_names.join(", "),
            expressions.join(", ")
        ))
    }

    /// The tables whose stored definition is still formatted as in a migration script.
    pub(super) fn unformatted_tables(&self) -> impl Iterator<Item = &SchemaObject> {
        self.expected_objects.iter().filter(|expected| {
            let has_script_formatting = |actual: &SchemaObject| {
                // A new file has no `--` comments, and spells the other two differently, for the sake of schema tools.
                ["--", " CHECK (", " DEFAULT ("].iter().any(|text| actual.sql.contains(text))
                    && is_equivalent(&actual.sql, &expected.sql)
            };
            expected.kind == "table" && self.find(&expected.name).is_some_and(has_script_formatting)
        })
    }
}

/// Replaces the stored text of upgraded tables with the equivalent text of a new file, which schema tools can parse. No
/// row is rewritten. Other connections can keep the definitions that they have loaded.
pub(super) fn reformat_tables(tx: &Connection) -> Result<()> {
    // Defensive mode forbids writing to `sqlite_schema`.
    if tx.db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE)? {
        return Ok(());
    }

    let comparison = SchemaComparison::new(tx, VERSION)?;
    tx.execute_batch("PRAGMA writable_schema = ON")?;
    let update_result = comparison.unformatted_tables().try_for_each(|table| {
        let sql = "UPDATE main.sqlite_schema SET sql = ?2 WHERE type = 'table' AND name = ?1";
        tx.execute(sql, [&table.name, &table.sql]).map(drop)
    });
    tx.execute_batch("PRAGMA writable_schema = RESET").and(update_result)
}

fn read_objects(connection: &Connection) -> Result<Vec<SchemaObject>> {
    connection
        .prepare("SELECT type, lower(name), lower(tbl_name), sql FROM main.sqlite_schema WHERE sql IS NOT NULL")?
        .query_map([], |row| {
            Ok(SchemaObject { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
        })?
        .collect()
}

fn read_columns(connection: &Connection, table: &str) -> Result<Vec<ColumnInfo>> {
    connection
        .prepare(
            "SELECT lower(name), printf('%s %d %d %s', type, \"notnull\", pk, dflt_value) \
             FROM pragma_table_info(?1, 'main') ORDER BY cid",
        )?
        .query_map([table], |row| Ok(ColumnInfo { name: row.get(0)?, definition: row.get(1)? }))?
        .collect()
}
