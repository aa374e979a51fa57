//! Keeps the triggers in step with the schema, for all replicas of a database.
//!
//! Each captured table has a generation, which changes whenever the table may have changed without being logged. A replica
//! that copied another generation copies the table again. Invariant: the generations are valid only for the
//! `schema_version` that is stored with them, so a reader that sees a migration cannot overlook it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use litepost::connection::{self, Access};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::key::Encoding;
use super::quiet::Quiet;
use super::triggers::{self, PREFIX, Trigger};
use super::{log, settings};
use crate::Error;
use crate::catalog::{self, quote};
use crate::table::Table;

/// A trigger that never runs and is created after all others. One of ours that follows it in `sqlite_schema` was put back
/// by a tool that rebuilt its table. VACUUM keeps the order of triggers.
const SEAL: &str = "litepost_replica_seal";

/// Watches one database for schema changes.
#[derive(Debug)]
pub struct Capture {
    connection: Connection,
    checked: Option<i64>,
    quiet: Quiet,
}

impl Capture {
    /// Opens the database, which need not have a replica or an outbox.
    pub fn open(database: &Path) -> Result<Self, Error> {
        Ok(Self { connection: connection::open(database, Access::ReadWrite)?, checked: None, quiet: Quiet::default() })
    }

    /// Reinstalls triggers once a migration seems over, and wakes the replicas. Returns whether it wrote anything.
    pub fn poll(&mut self) -> Result<bool, Error> {
        let version = schema_version(&self.connection)?;
        if self.checked == Some(version) || (self.checked.is_some() && !self.quiet.has_come(&self.connection)?) {
            return Ok(false);
        }
        let wrote = refresh(&self.connection)?;
        self.checked = Some(version);
        Ok(wrote)
    }
}

/// The captured tables at one version of the schema.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Captured {
    pub(super) version: i64,
    /// The highest rowid in `sqlite_schema`, and the number of objects there.
    newest: i64,
    objects: i64,
    pub(super) tables: BTreeMap<String, CapturedTable>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CapturedTable {
    /// The digest of the table's definition and of the triggers that matter.
    definition: String,
    pub(super) generation: i64,
}

/// A row of `sqlite_schema`.
struct Object {
    rowid: i64,
    kind: String,
    name: String,
    table: String,
    sql: String,
}

impl Object {
    fn is_ours(&self) -> bool {
        self.kind == "trigger" && self.name.starts_with(PREFIX)
    }
}

pub(super) fn schema_version(connection: &Connection) -> Result<i64, Error> {
    Ok(connection.prepare_cached("PRAGMA main.schema_version")?.query_row([], |row| row.get(0))?)
}

/// Calls [`install`] if the schema has changed since the last call. Returns whether it did.
pub(super) fn refresh(connection: &Connection) -> Result<bool, Error> {
    if is_current(&*connection.unchecked_transaction()?)? {
        return Ok(false);
    }
    let tx = litepost::write_lock::begin(connection)?;
    if is_current(&tx)? {
        return Ok(false);
    }
    install(&tx, &BTreeSet::new())?;
    tx.commit()?;
    Ok(true)
}

/// Has every replica copy `tables` again.
pub(super) fn copy_again(connection: &Connection, tables: &BTreeSet<String>) -> Result<(), Error> {
    let tx = litepost::write_lock::begin(connection)?;
    install(&tx, tables)?;
    Ok(tx.commit()?)
}

fn is_current(snapshot: &Connection) -> Result<bool, Error> {
    if !is_wanted(snapshot)? {
        return Ok(!objects(snapshot)?.iter().any(Object::is_ours));
    }
    let version = schema_version(snapshot)?;
    Ok(settings::get::<Captured>(snapshot, settings::CAPTURE)?.is_some_and(|captured| captured.version == version))
}

/// Without the log, the triggers would fail the application's writes.
fn is_wanted(snapshot: &Connection) -> Result<bool, Error> {
    Ok(!settings::replicas(snapshot)?.is_empty() && settings::has_table(snapshot, "litepost_outbox")?)
}

/// Makes the triggers those that the stored replicas need, and appends a marker. The tables in `again` get a new
/// generation in any case. Needs a write transaction.
pub(super) fn install(tx: &Connection, again: &BTreeSet<String>) -> Result<(), Error> {
    let found = objects(tx)?;
    let mut stale: BTreeSet<&str> = found.iter().filter(|o| o.is_ours()).map(|o| o.name.as_str()).collect();
    if !is_wanted(tx)? {
        settings::delete(tx, settings::CAPTURE)?;
        return stale.into_iter().try_for_each(|name| drop_trigger(tx, name));
    }
    let before: Captured = settings::get(tx, settings::CAPTURE)?.unwrap_or_default();
    let (tables, encoding) = (wanted_tables(tx)?, Encoding::of(tx)?);
    let seal = found.iter().find(|object| object.name == SEAL).map_or(0, |object| object.rowid);
    let (mut after, mut missing, mut changed) = (BTreeMap::new(), Vec::new(), 0);
    for table in &tables {
        let own: Vec<&Object> = found.iter().filter(|object| object.table.eq_ignore_ascii_case(&table.name)).collect();
        let triggers = triggers::of(table, encoding);
        let definition = definition(&own, &triggers);
        let is_installed =
            |trigger: &Trigger| own.iter().any(|object| object.sql == trigger.sql && object.rowid < seal);
        let known = before.tables.get(&table.name);
        let generation = match known.filter(|known| known.definition == definition) {
            Some(known) if triggers.iter().all(is_installed) => {
                stale.retain(|name| triggers.iter().all(|trigger| trigger.name != *name));
                known.generation
            }
            _ => {
                changed += i64::from(known.is_some());
                missing.extend(triggers);
                random(tx)?
            }
        };
        after.insert(table.name.clone(), CapturedTable { definition, generation });
    }
    let has_hidden_changes = before.has_hidden_changes(&found, schema_version(tx)?, changed);
    for table in &tables {
        if (again.contains(&table.name) || (has_hidden_changes && may_have_lost_last_column(tx, table)?))
            && let Some(captured) = after.get_mut(&table.name)
        {
            captured.generation = random(tx)?;
        }
    }
    if !missing.is_empty() || seal == 0 || stale.len() > 1 {
        stale.into_iter().try_for_each(|name| drop_trigger(tx, name))?;
        missing.iter().try_for_each(|trigger| tx.execute_batch(&trigger.sql))?;
        tx.execute_batch(&format!("CREATE TRIGGER {SEAL} BEFORE UPDATE OF name ON litepost_meta BEGIN SELECT 1; END"))?;
    }
    let now = objects(tx)?;
    let newest = now.last().map_or(0, |object| object.rowid);
    let captured = Captured { version: schema_version(tx)?, newest, objects: count(now.iter()), tables: after };
    settings::set(tx, settings::CAPTURE, &captured)?;
    log::append_marker(tx).map(drop)
}

/// The tables that any replica takes, with all their columns.
fn wanted_tables(tx: &Connection) -> Result<Vec<Table>, Error> {
    let replicas = settings::replicas(tx)?;
    let mut tables = catalog::read(tx)?.tables;
    tables.retain(|table| {
        let is_named = |names: &Vec<String>| names.iter().any(|name| name.eq_ignore_ascii_case(&table.name));
        replicas.iter().any(|(_, options)| options.tables.as_ref().is_none_or(is_named))
    });
    Ok(tables)
}

/// An application's trigger that raises IGNORE, or fails under OR FAIL, keeps the change and cancels the triggers after it.
/// The newest trigger runs first, so counting the application's here has ours created again after them.
fn definition(objects: &[&Object], triggers: &[Trigger]) -> String {
    let matters = |object: &&&Object| match object.kind.as_str() {
        "table" => true,
        "trigger" => !object.name.starts_with("litepost_"),
        _ => false,
    };
    let theirs = objects.iter().filter(matters).map(|object| object.sql.as_bytes());
    log::digest(theirs.chain(triggers.iter().map(|trigger| trigger.sql.as_bytes())))
}

impl Captured {
    /// Whether at least two schema statements have left no trace. Each raises `schema_version` by one, as VACUUM does.
    fn has_hidden_changes(&self, objects: &[Object], version: i64, changed_tables: i64) -> bool {
        let created = count(objects.iter().filter(|object| object.rowid > self.newest));
        // Dropping a table removes many objects at once, so they are counted only if no table was rebuilt.
        let dropped = (self.objects + created - count(objects.iter())).max(0);
        let explained = created + if changed_tables == 0 { dropped } else { changed_tables };
        !self.tables.is_empty() && version - self.version - explained >= 2
    }
}

/// Dropping the last column and adding it again resets its values, and leaves the schema as it was.
fn may_have_lost_last_column(tx: &Connection, table: &Table) -> Result<bool, Error> {
    let Some(column) = table.columns.last() else { return Ok(false) };
    if table.key.contains(&(table.columns.len() - 1)) || column.generated.is_some() {
        return Ok(false);
    }
    let default = column.default.as_deref().map_or_else(|| "NULL".to_owned(), triggers::default_sql);
    let (column, table) = (quote(&column.name), quote(&table.name));
    let sql =
        format!("SELECT 1 FROM (SELECT {column} FROM main.{table} NOT INDEXED LIMIT 1000) WHERE {column} IS {default}");
    // A default that only the application can compute is not one that ADD COLUMN accepts.
    tx.prepare(&sql).map_or(Ok(false), |mut statement| Ok(statement.exists([])?))
}

fn objects(connection: &Connection) -> Result<Vec<Object>, Error> {
    let sql = "SELECT rowid, type, name, tbl_name, sql FROM main.sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid";
    let mut statement = connection.prepare_cached(sql)?;
    let objects = statement.query_map([], |row| {
        let text = |at: usize| -> rusqlite::Result<String> {
            Ok(String::from_utf8_lossy(row.get_ref(at)?.as_bytes()?).into_owned())
        };
        Ok(Object { rowid: row.get(0)?, kind: text(1)?, name: text(2)?, table: text(3)?, sql: text(4)? })
    })?;
    Ok(objects.collect::<Result<_, _>>()?)
}

fn count<'a>(objects: impl Iterator<Item = &'a Object>) -> i64 {
    objects.map(|_| 1).sum()
}

fn drop_trigger(tx: &Connection, name: &str) -> Result<(), Error> {
    Ok(tx.execute_batch(&format!("DROP TRIGGER main.{}", quote(name)))?)
}

/// Random, because a counter would repeat its values in a restored database.
fn random(connection: &Connection) -> Result<i64, Error> {
    Ok(connection.query_row("SELECT random()", [], |row| row.get(0))?)
}
