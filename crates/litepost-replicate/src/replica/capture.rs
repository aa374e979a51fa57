//! Keeps the triggers in step with the schema, for all replicas of a database.
//!
//! Each captured table has a generation, which changes whenever the table may have changed without being logged. A replica
//! that copied another generation copies the table again. Invariant: the generations are valid only for the
//! `schema_version` that is stored with them, so a reader that sees a migration cannot overlook it.

use std::collections::{BTreeMap, BTreeSet};

use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::identity::{self, StoredKeyChoice};
use super::key::TextEncoding;
use super::quiet::QuietPeriodWait;
use super::triggers::{self, FUNNEL, PREFIX, TriggerDefinition};
use super::{log, settings};
use crate::audit::{self, SchemaAudit};
use crate::catalog::{self, quote};
use crate::table::{RowIdentity, Table};
use crate::{Error, ReplicationOptions};

/// A trigger that never runs and is created after all others. One of ours that follows it in `sqlite_schema` was put back
/// by a tool that rebuilt its table. VACUUM keeps the order of triggers, but closes the gap in the rowids of
/// `sqlite_schema` that is left before this one. That shows when the rowids of other tables may have changed too. A tool that
/// puts back all triggers also closes the gap.
const SEAL: &str = "litepost_replica_seal";

/// Raised when the text of the triggers changes, so that those of an earlier release are replaced.
const FORMAT: u32 = 1;

/// Watches one database for schema changes. It need not have a replica or an outbox.
#[derive(Debug, Default)]
pub struct SchemaWatcher {
    checked: Option<i64>,
    quiet: QuietPeriodWait,
}

impl SchemaWatcher {
    /// Whether the schema has changed since the triggers were checked. Only reads.
    pub fn is_outdated(connection: &Connection) -> Result<bool, Error> {
        Ok(!is_current(&*connection.unchecked_transaction()?)?)
    }

    /// Whether the database has a replica, and triggers that were checked against its schema. Only reads.
    pub fn is_installed(connection: &Connection) -> Result<bool, Error> {
        let snapshot = connection.unchecked_transaction()?;
        Ok(is_wanted(&snapshot)? && is_current(&snapshot)?)
    }

    /// Appends an event that stays pending for each replica until it has connected and caught up.
    pub fn wake_replicas(connection: &Connection) -> Result<(), Error> {
        log::commit_marker(connection).map(drop)
    }

    /// Reinstalls triggers once a migration seems over, and wakes the replicas. Returns whether it wrote anything. All calls must use
    /// the same connection.
    pub fn poll(&mut self, connection: &Connection) -> Result<bool, Error> {
        let version = schema_version(connection)?;
        if self.checked == Some(version) || (self.checked.is_some() && !self.quiet.has_come(connection)?) {
            return Ok(false);
        }
        let wrote = refresh(connection)?;
        self.checked = Some(version);
        Ok(wrote)
    }
}

/// The captured tables at one version of the schema.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CapturedSchema {
    pub(super) version: i64,
    /// The audit's count of suspicions; `None` from a release without one.
    #[serde(default)]
    suspicions: Option<i64>,
    /// Unused, but the first releases cannot read the setting without them.
    newest: i64,
    objects: i64,
    #[serde(default)]
    format: u32,
    /// The rowid of [`SEAL`] in `sqlite_schema`.
    #[serde(default)]
    seal: i64,
    pub(super) tables: BTreeMap<String, CapturedTable>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CapturedTable {
    /// The digest of the table's definition and of the triggers that matter.
    definition: String,
    pub(super) generation: i64,
    /// Changes only when its definition or its triggers have visibly changed. The generation also changes on suspicion.
    #[serde(default)]
    pub(super) installation: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) choice: Option<StoredKeyChoice>,
}

/// A row of `sqlite_schema`.
struct SchemaObject {
    rowid: i64,
    kind: String,
    name: String,
    table: String,
    sql: String,
}

impl SchemaObject {
    fn is_ours(&self) -> bool {
        self.kind == "trigger" && self.name.starts_with(PREFIX)
    }

    /// Whether it is a trigger of the application.
    fn is_theirs(&self) -> bool {
        self.kind == "trigger" && !self.name.starts_with("litepost_")
    }
}

pub(super) fn schema_version(connection: &Connection) -> Result<i64, Error> {
    Ok(audit::schema_version(connection)?)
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

/// Stops using the unique index of `table` as its key if that can hold NULL.
pub(super) fn avoid_null_keys(connection: &Connection, table: &str) -> Result<(), Error> {
    let tx = litepost::write_lock::begin(connection)?;
    let mut captured: CapturedSchema = settings::get(&tx, meta::REPLICA_CAPTURE)?.unwrap_or_default();
    if let Some(choice) = captured.tables.get_mut(table).and_then(|known| known.choice.as_mut()) {
        choice.had_null = true;
        settings::set(&tx, meta::REPLICA_CAPTURE, &captured)?;
        install(&tx, &BTreeSet::new())?;
    }
    Ok(tx.commit()?)
}

/// Whether the triggers have been checked against the present schema.
pub(super) fn is_current(snapshot: &Connection) -> Result<bool, Error> {
    if !is_wanted(snapshot)? {
        return Ok(!objects(snapshot)?.iter().any(SchemaObject::is_ours));
    }
    let version = schema_version(snapshot)?;
    let captured: Option<CapturedSchema> = settings::get(snapshot, meta::REPLICA_CAPTURE)?;
    Ok(captured.is_some_and(|captured| (captured.version, captured.format) == (version, FORMAT)))
}

/// Without the log, the triggers would fail the application's writes.
fn is_wanted(snapshot: &Connection) -> Result<bool, Error> {
    Ok(!settings::replicas(snapshot)?.is_empty() && settings::has_table(snapshot, "litepost_outbox")?)
}

/// Makes the triggers those that the stored replicas need, and appends a marker. The tables in `again` get a new
/// generation in any case. Needs a write transaction.
pub(super) fn install(tx: &Connection, again: &BTreeSet<String>) -> Result<(), Error> {
    let audit = settings::has_table(tx, "litepost_meta")?.then(|| SchemaAudit::read(tx)).transpose()?;
    let found = objects(tx)?;
    if is_wanted(tx)? {
        update(tx, &found, again, audit.as_ref().map_or(0, |audit| audit.suspicions))?;
    } else {
        settings::delete(tx, meta::REPLICA_CAPTURE)?;
        found.iter().filter(|object| object.is_ours()).try_for_each(|object| drop_trigger(tx, &object.name))?;
        tx.execute_batch(&format!("DROP TABLE IF EXISTS main.{FUNNEL}"))?;
    }
    audit.map_or(Ok(()), |audit| audit.save(tx))
}

fn update(tx: &Connection, found: &[SchemaObject], again: &BTreeSet<String>, suspicions: i64) -> Result<(), Error> {
    let before: CapturedSchema = settings::get(tx, meta::REPLICA_CAPTURE)?.unwrap_or_default();
    let (replicas, fenced) = replicas(tx)?;
    let mut tables = identity::catalog(tx, &before, &replicas, false)?.tables;
    tables.retain(|table| replicas.iter().any(|options| options.takes(&table.name)));
    let (encoding, mut triggers) = (TextEncoding::of(tx)?, TriggerReplacement::new(found));
    let has_funnel = triggers.want(FUNNEL, &triggers::of_funnel(), true) || before.format == 0;
    let may_be_vacuumed = before.may_be_vacuumed(tx)?;
    let statements = schema_version(tx)? - before.version;
    let is_suspect = before.suspicions.map_or(statements >= 2, |known| known != suspicions);
    // Triggers that were put back can precede the seal only if it was put back too.
    let may_be_put_back = is_suspect && may_be_vacuumed && before.format > 0;
    let mut after = BTreeMap::new();
    for table in &tables {
        let (known, own) = (before.tables.get(&table.name), triggers.on(&table.name));
        let installed = || own.iter().filter(|object| object.is_ours());
        // The newest trigger runs first, and one of the application's can cancel those after it.
        let newest_other = own.iter().filter(|object| object.is_theirs()).map(|object| object.rowid).max().unwrap_or(0);
        let is_intact = installed().all(|object| (newest_other..triggers.seal).contains(&object.rowid))
            && known.is_some_and(|known| known.definition == definition(&own, installed().map(|object| &object.sql)));
        let mut wanted = triggers::of(table, encoding);
        if fenced.iter().any(|options| options.takes(&table.name)) {
            wanted.extend(triggers::fence(table));
        }
        let definition = definition(&own, wanted.iter().map(|trigger| &trigger.sql));
        triggers.want(&table.name, &wanted, is_intact);
        let choice = StoredKeyChoice::of(table, known.and_then(|known| known.choice.as_ref()), &replicas);
        let is_renumbered = may_be_vacuumed && matches!(table.identity, RowIdentity::Rowid(_));
        let is_logged = is_intact && has_funnel && !is_renumbered && !may_be_put_back && !again.contains(&table.name);
        let is_complete = is_logged && !(is_suspect && may_have_lost_last_column(tx, table)?);
        let generation = match known {
            Some(known) if is_complete && known.choice == choice => known.generation,
            _ => random(tx)?,
        };
        let installation = known.filter(|_| is_intact).map_or(generation, |known| known.installation);
        after.insert(table.name.clone(), CapturedTable { definition, generation, installation, choice });
    }
    triggers.execute(tx, may_be_vacuumed)?;
    let (version, seal) = (schema_version(tx)?, TriggerReplacement::new(&objects(tx)?).seal);
    let captured =
        CapturedSchema { version, suspicions: Some(suspicions), format: FORMAT, seal, tables: after, ..before };
    settings::set(tx, meta::REPLICA_CAPTURE, &captured)?;
    log::append_marker(tx).map(drop)
}

/// The options of all replicas, and of those whose tables are fenced.
fn replicas(tx: &Connection) -> Result<(Vec<ReplicationOptions>, Vec<ReplicationOptions>), Error> {
    let (mut all, mut fenced) = (Vec::new(), Vec::new());
    for (destination, options) in settings::replicas(tx)? {
        fenced.extend(settings::text(tx, &meta::replica_fence(&destination))?.map(|_| options.clone()));
        all.push(options);
    }
    Ok((all, fenced))
}

/// The triggers to drop and to create.
struct TriggerReplacement<'a> {
    found: &'a [SchemaObject],
    /// The rowid of [`SEAL`]; 0 without one.
    seal: i64,
    stale: BTreeSet<&'a str>,
    missing: Vec<TriggerDefinition>,
}

impl<'a> TriggerReplacement<'a> {
    fn new(found: &'a [SchemaObject]) -> Self {
        let seal = found.iter().find(|object| object.name == SEAL).map_or(0, |object| object.rowid);
        let stale = found.iter().filter(|object| object.is_ours()).map(|object| object.name.as_str()).collect();
        Self { found, seal, stale, missing: Vec::new() }
    }

    /// A table, and its indexes and triggers.
    fn on(&self, table: &str) -> Vec<&'a SchemaObject> {
        self.found.iter().filter(|object| object.table.eq_ignore_ascii_case(table)).collect()
    }

    /// Makes `wanted` the triggers of `table`. Returns whether the installed ones are kept.
    fn want(&mut self, table: &str, wanted: &[TriggerDefinition], may_keep: bool) -> bool {
        let installed = self.on(table).into_iter().filter(|object| object.is_ours() && object.rowid < self.seal);
        let keeps = may_keep && installed.map(|object| &object.sql).eq(wanted.iter().map(|trigger| &trigger.sql));
        if keeps {
            self.stale.retain(|name| wanted.iter().all(|trigger| trigger.name != *name));
        } else {
            self.missing.extend_from_slice(wanted);
        }
        keeps
    }

    /// Leaves the schema alone if only the seal is stale, unless `renew_seal` is set.
    fn execute(self, tx: &Connection, renew_seal: bool) -> Result<(), Error> {
        if self.missing.is_empty() && self.stale.len() == 1 && !renew_seal {
            return Ok(());
        }
        self.stale.into_iter().try_for_each(|name| drop_trigger(tx, name))?;
        tx.execute_batch(&format!("CREATE TABLE IF NOT EXISTS main.{FUNNEL} (name TEXT, keys TEXT)"))?;
        self.missing.iter().try_for_each(|trigger| tx.execute_batch(&trigger.sql))?;
        let gap = format!("{SEAL}_gap");
        for name in [gap.as_str(), SEAL] {
            tx.execute_batch(&format!(
                "CREATE TRIGGER {name} BEFORE UPDATE OF name ON litepost_meta BEGIN SELECT 1; END"
            ))?;
        }
        drop_trigger(tx, &gap)
    }
}

/// An application's trigger that raises IGNORE, or fails under OR FAIL, keeps the change and cancels the triggers after it.
/// The newest trigger runs first, so counting the application's here has ours created again after them.
///
/// Indexes do not count. Rows that REPLACE deleted before a new one had its probe are found by counting the rows.
fn definition<'a>(objects: &[&'a SchemaObject], ours: impl Iterator<Item = &'a String>) -> String {
    let matters = |object: &&&SchemaObject| object.kind == "table" || object.is_theirs();
    let theirs = objects.iter().filter(matters).map(|object| object.sql.as_bytes());
    log::digest(theirs.chain(ours.map(String::as_bytes)))
}

impl CapturedSchema {
    /// Whether rowids may have been renumbered since. See [`SEAL`].
    pub(super) fn may_be_vacuumed(&self, snapshot: &Connection) -> Result<bool, Error> {
        let sql = "SELECT rowid, name FROM main.sqlite_schema WHERE rowid IN (?1 - 1, ?1)";
        let found =
            catalog::rows(snapshot, sql, [self.seal], |row| Ok((row.get::<_, i64>(0)?, catalog::text(row, 1)?)))?;
        Ok(found != [(self.seal, SEAL.to_owned())])
    }
}

/// Dropping the last column and adding it again resets its values, and leaves the schema as it was.
fn may_have_lost_last_column(tx: &Connection, table: &Table) -> Result<bool, Error> {
    /// The write lock is held, so a larger table is not searched.
    const ROWS_MAX: usize = 1_000;
    let Some((last, default)) = audit::replaceable_column(table) else { return Ok(false) };
    let (column, table) = (quote(&table.columns[last].name), quote(&table.name));
    let sql = format!(
        "SELECT count(*) = {ROWS_MAX} OR total({column} IS {default}) > 0 \
         FROM (SELECT {column} FROM main.{table} NOT INDEXED LIMIT {ROWS_MAX})"
    );
    // A default that only the application can compute is not one that ADD COLUMN accepts.
    tx.prepare(&sql).map_or(Ok(false), |mut statement| Ok(statement.query_row([], |row| row.get(0))?))
}

fn objects(connection: &Connection) -> Result<Vec<SchemaObject>, Error> {
    let sql = "SELECT rowid, type, name, tbl_name, sql FROM main.sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid";
    let mut statement = connection.prepare_cached(sql)?;
    let objects = statement.query_map([], |row| {
        let text = |at: usize| -> rusqlite::Result<String> {
            Ok(String::from_utf8_lossy(row.get_ref(at)?.as_bytes()?).into_owned())
        };
        Ok(SchemaObject { rowid: row.get(0)?, kind: text(1)?, name: text(2)?, table: text(3)?, sql: text(4)? })
    })?;
    Ok(objects.collect::<Result<_, _>>()?)
}

fn drop_trigger(tx: &Connection, name: &str) -> Result<(), Error> {
    Ok(tx.execute_batch(&format!("DROP TRIGGER main.{}", quote(name)))?)
}

/// Random, because a counter would repeat its values in a restored database.
pub(super) fn random(connection: &Connection) -> Result<i64, Error> {
    Ok(connection.query_row("SELECT random()", [], |row| row.get(0))?)
}
