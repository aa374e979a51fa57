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
use super::triggers::{self, FUNNEL_TABLE, TRIGGER_PREFIX, TriggerDefinition};
use super::{log, settings};
use crate::audit::{self, SchemaAudit};
use crate::catalog::{self, quote};
use crate::table::{RowIdentity, Table};
use crate::{Error, ReplicationOptions};

/// A trigger that never runs and is created after all others. One of ours that follows it in `sqlite_schema` was put back
/// by a tool that rebuilt its table. VACUUM keeps the order of triggers, but closes the gap in the rowids of
/// `sqlite_schema` that is left before this one. That shows when the rowids of other tables may have changed too. A tool that
/// puts back all triggers also closes the gap.
const SEAL_TRIGGER: &str = "litepost_replica_seal";

/// Raised when the text of the triggers changes, so that those of an earlier release are replaced.
const TRIGGER_FORMAT: u32 = 1;

/// Watches one database for schema changes. It need not have a replica or an outbox.
#[derive(Debug, Default)]
pub struct SchemaWatcher {
    checked_version: Option<i64>,
    quiet_period: QuietPeriodWait,
}

impl SchemaWatcher {
    /// Whether the schema has changed since the triggers were checked. Only reads.
    pub fn is_outdated(connection: &Connection) -> Result<bool, Error> {
        Ok(!triggers_are_current(&*connection.unchecked_transaction()?)?)
    }

    /// Whether the database has a replica, and triggers that were checked against its schema. Only reads.
    pub fn is_installed(connection: &Connection) -> Result<bool, Error> {
        let snapshot = connection.unchecked_transaction()?;
        Ok(needs_triggers(&snapshot)? && triggers_are_current(&snapshot)?)
    }

    /// Appends an event that stays pending for each replica until it has connected and caught up.
    pub fn wake_replicas(connection: &Connection) -> Result<(), Error> {
        log::commit_marker(connection).map(drop)
    }

    /// Reinstalls triggers once a migration seems over, and wakes the replicas. Returns whether it wrote anything. All calls must use
    /// the same connection.
    pub fn poll(&mut self, connection: &Connection) -> Result<bool, Error> {
        let version = schema_version(connection)?;
        if self.checked_version == Some(version) {
            return Ok(false);
        }
        let is_first_poll = self.checked_version.is_none();
        if !is_first_poll && !self.quiet_period.poll_is_over(connection)? {
            return Ok(false);
        }

        let has_written = refresh_triggers(connection)?;
        self.checked_version = Some(version);
        Ok(has_written)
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
    /// The rowid of [`SEAL_TRIGGER`] in `sqlite_schema`.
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
    fn is_replica_trigger(&self) -> bool {
        self.kind == "trigger" && self.name.starts_with(TRIGGER_PREFIX)
    }

    /// Whether it is a trigger of the application.
    fn is_application_trigger(&self) -> bool {
        self.kind == "trigger" && !self.name.starts_with("litepost_")
    }
}

pub(super) fn schema_version(connection: &Connection) -> Result<i64, Error> {
    Ok(audit::schema_version(connection)?)
}

/// Calls [`install_triggers`] if the schema has changed since the last call. Returns whether it did.
pub(super) fn refresh_triggers(connection: &Connection) -> Result<bool, Error> {
    if triggers_are_current(&*connection.unchecked_transaction()?)? {
        return Ok(false);
    }

    // Check again under the lock: another process may have installed them meanwhile.
    let tx = litepost::write_lock::begin(connection)?;
    if triggers_are_current(&tx)? {
        return Ok(false);
    }

    let tables_to_recopy = BTreeSet::new();
    install_triggers(&tx, &tables_to_recopy)?;
    tx.commit()?;
    Ok(true)
}

/// Has every replica copy `tables` again.
pub(super) fn request_recopy(connection: &Connection, tables: &BTreeSet<String>) -> Result<(), Error> {
    let tx = litepost::write_lock::begin(connection)?;
    install_triggers(&tx, tables)?;
    Ok(tx.commit()?)
}

/// Stops using the unique index of `table` as its key if that can hold NULL.
pub(super) fn avoid_null_keys(connection: &Connection, table: &str) -> Result<(), Error> {
    let tx = litepost::write_lock::begin(connection)?;
    let mut captured_schema: CapturedSchema = settings::get(&tx, meta::REPLICA_CAPTURE)?.unwrap_or_default();
    if let Some(key_choice) =
        captured_schema.tables.get_mut(table).and_then(|captured_table| captured_table.choice.as_mut())
    {
        key_choice.had_null = true;
        settings::set(&tx, meta::REPLICA_CAPTURE, &captured_schema)?;

        // This chooses the table's key again, now with the flag.
        let tables_to_recopy = BTreeSet::new();
        install_triggers(&tx, &tables_to_recopy)?;
    }
    Ok(tx.commit()?)
}

/// Whether the triggers have been checked against the present schema.
pub(super) fn triggers_are_current(snapshot: &Connection) -> Result<bool, Error> {
    if !needs_triggers(snapshot)? {
        return Ok(!read_schema_objects(snapshot)?.iter().any(SchemaObject::is_replica_trigger));
    }

    let version = schema_version(snapshot)?;
    let captured_schema: Option<CapturedSchema> = settings::get(snapshot, meta::REPLICA_CAPTURE)?;
    Ok(captured_schema.is_some_and(|schema| schema.version == version && schema.format == TRIGGER_FORMAT))
}

/// Whether the database has a replica and a log. Without the log, the triggers would fail the application's writes.
fn needs_triggers(snapshot: &Connection) -> Result<bool, Error> {
    Ok(!settings::list_replicas(snapshot)?.is_empty() && settings::has_table(snapshot, "litepost_outbox")?)
}

/// Makes the triggers those that the stored replicas need, and appends a marker event that wakes them.
/// `tables_to_recopy` are copied again in any case. Without a replica, it removes the triggers and the table that they
/// insert into. Needs a write transaction.
pub(super) fn install_triggers(tx: &Connection, tables_to_recopy: &BTreeSet<String>) -> Result<(), Error> {
    // The audit counts suspicious migrations. It is read first and saved last, so that it does not suspect these
    // changes.
    let audit = settings::has_table(tx, "litepost_meta")?.then(|| SchemaAudit::read(tx)).transpose()?;
    let schema_objects = read_schema_objects(tx)?;

    if needs_triggers(tx)? {
        let suspicion_count = audit.as_ref().map_or(0, |audit| audit.suspicions);
        update_triggers(tx, &schema_objects, tables_to_recopy, suspicion_count)?;
    } else {
        settings::delete(tx, meta::REPLICA_CAPTURE)?;
        schema_objects
            .iter()
            .filter(|object| object.is_replica_trigger())
            .try_for_each(|object| drop_trigger(tx, &object.name))?;
        tx.execute_batch(&format!("DROP TABLE IF EXISTS main.{FUNNEL_TABLE}"))?;
    }

    audit.map_or(Ok(()), |audit| audit.save(tx))
}

/// Replaces outdated triggers, and stores a generation for each replicated table. A table that may have changed without
/// being logged gets a new generation, which makes the replicas copy it again. `suspicion_count` is the audit's count
/// of migrations that ran more statements than the schema shows.
fn update_triggers(
    tx: &Connection,
    schema_objects: &[SchemaObject],
    tables_to_recopy: &BTreeSet<String>,
    suspicion_count: i64,
) -> Result<(), Error> {
    let previous_schema: CapturedSchema = settings::get(tx, meta::REPLICA_CAPTURE)?.unwrap_or_default();
    let (replicas, fenced_replicas) = read_replica_options(tx)?;
    let has_new_shared_replica = false;
    let mut tables = identity::read_keyed_catalog(tx, &previous_schema, &replicas, has_new_shared_replica)?.tables;
    tables.retain(|table| replicas.iter().any(|options| options.selects_table(&table.name)));
    let encoding = TextEncoding::read(tx)?;

    // The tables' triggers reach the log through the funnel table. Triggers of format 0 do not depend on it.
    let mut replacement = TriggerReplacement::new(schema_objects);
    let may_keep = true;
    let is_funnel_kept = replacement.keep_or_replace(FUNNEL_TABLE, &triggers::funnel_triggers(), may_keep);
    let is_funnel_intact = is_funnel_kept || previous_schema.format == 0;

    let may_be_vacuumed = previous_schema.may_be_vacuumed(tx)?;
    let schema_statements = schema_version(tx)? - previous_schema.version;
    // Without a stored count, any two statements are suspicious: they can drop something and recreate it.
    let had_suspicious_migration =
        previous_schema.suspicions.map_or(schema_statements >= 2, |previous| previous != suspicion_count);
    // The seal is a trigger that is created last. Recreated triggers can precede it only if it was recreated too, which
    // looks like a VACUUM.
    let may_be_recreated = had_suspicious_migration && may_be_vacuumed && previous_schema.format > 0;

    let mut captured_tables = BTreeMap::new();
    for table in &tables {
        let previous = previous_schema.tables.get(&table.name);
        let table_objects = replacement.objects_of_table(&table.name);
        let installed_triggers = || table_objects.iter().filter(|object| object.is_replica_trigger());
        // The newest trigger runs first, and one of the application's can cancel those after it.
        let newest_application_rowid = table_objects
            .iter()
            .filter(|object| object.is_application_trigger())
            .map(|object| object.rowid)
            .max()
            .unwrap_or(0);
        let valid_rowids = newest_application_rowid..replacement.seal_rowid;
        let installed_digest = || definition_digest(&table_objects, installed_triggers().map(|object| &object.sql));
        let is_intact = installed_triggers().all(|object| valid_rowids.contains(&object.rowid))
            && previous.is_some_and(|previous| previous.definition == installed_digest());

        let mut required_triggers = triggers::logging_triggers(table, encoding);
        if fenced_replicas.iter().any(|options| options.selects_table(&table.name)) {
            required_triggers.extend(triggers::read_only_triggers(table));
        }
        let definition = definition_digest(&table_objects, required_triggers.iter().map(|trigger| &trigger.sql));
        replacement.keep_or_replace(&table.name, &required_triggers, is_intact);

        // For a table without a primary key: whether a unique index or the rowid serves as its key.
        let key_choice =
            StoredKeyChoice::from_table(table, previous.and_then(|previous| previous.choice.as_ref()), &replicas);
        // VACUUM can renumber rowids without firing a trigger.
        let is_renumbered = may_be_vacuumed && matches!(table.identity, RowIdentity::Rowid(_));
        let triggers_always_ran = is_intact && is_funnel_intact && !may_be_recreated;
        let may_keep_copies = triggers_always_ran && !is_renumbered && !tables_to_recopy.contains(&table.name);
        let copies_are_valid = may_keep_copies && !(had_suspicious_migration && may_have_lost_last_column(tx, table)?);
        let generation = match previous {
            Some(previous) if copies_are_valid && previous.choice == key_choice => previous.generation,
            _ => random_id(tx)?,
        };
        // Unlike the generation, this changes only if the table's definition or triggers have visibly changed.
        let installation = previous.filter(|_| is_intact).map_or(generation, |previous| previous.installation);
        captured_tables
            .insert(table.name.clone(), CapturedTable { definition, generation, installation, choice: key_choice });
    }

    // After a VACUUM, this renews the seal even if no other trigger changes.
    replacement.execute(tx, may_be_vacuumed)?;
    let version = schema_version(tx)?;
    let seal = TriggerReplacement::new(&read_schema_objects(tx)?).seal_rowid;
    let captured_schema = CapturedSchema {
        version,
        suspicions: Some(suspicion_count),
        format: TRIGGER_FORMAT,
        seal,
        tables: captured_tables,
        ..previous_schema
    };
    settings::set(tx, meta::REPLICA_CAPTURE, &captured_schema)?;
    // An empty event wakes the replicas.
    log::append_marker(tx).map(drop)
}

/// The options of all replicas, and of those whose tables a cutover has made read-only (fenced).
fn read_replica_options(tx: &Connection) -> Result<(Vec<ReplicationOptions>, Vec<ReplicationOptions>), Error> {
    let mut all_replicas = Vec::new();
    let mut fenced_replicas = Vec::new();
    for (destination, options) in settings::list_replicas(tx)? {
        if settings::get_text(tx, &meta::replica_fence(&destination))?.is_some() {
            fenced_replicas.push(options.clone());
        }
        all_replicas.push(options);
    }
    Ok((all_replicas, fenced_replicas))
}

/// The triggers to drop and to create.
struct TriggerReplacement<'a> {
    schema_objects: &'a [SchemaObject],
    /// The rowid of [`SEAL_TRIGGER`]; 0 without one.
    seal_rowid: i64,
    to_drop: BTreeSet<&'a str>,
    to_create: Vec<TriggerDefinition>,
}

impl<'a> TriggerReplacement<'a> {
    /// Starts with a plan that drops all of replication's triggers, and creates none.
    fn new(schema_objects: &'a [SchemaObject]) -> Self {
        // The seal is a trigger that litepost creates last, so its rowid tells which objects were created later.
        let seal_rowid =
            schema_objects.iter().find(|object| object.name == SEAL_TRIGGER).map_or(0, |object| object.rowid);
        let to_drop = schema_objects
            .iter()
            .filter(|object| object.is_replica_trigger())
            .map(|object| object.name.as_str())
            .collect();
        Self { schema_objects, seal_rowid, to_drop, to_create: Vec::new() }
    }

    /// A table, and its indexes and triggers.
    fn objects_of_table(&self, table: &str) -> Vec<&'a SchemaObject> {
        self.schema_objects.iter().filter(|object| object.table.eq_ignore_ascii_case(table)).collect()
    }

    /// Makes `required_triggers` the triggers of `table`. Returns whether the installed ones are kept.
    fn keep_or_replace(&mut self, table: &str, required_triggers: &[TriggerDefinition], may_keep: bool) -> bool {
        // litepost creates the seal trigger last, so a trigger after it was recreated by another program.
        let installed_triggers = self
            .objects_of_table(table)
            .into_iter()
            .filter(|object| object.is_replica_trigger() && object.rowid < self.seal_rowid);
        let are_kept = may_keep
            && installed_triggers.map(|object| &object.sql).eq(required_triggers.iter().map(|trigger| &trigger.sql));

        if are_kept {
            self.to_drop.retain(|name| required_triggers.iter().all(|trigger| trigger.name != *name));
        } else {
            self.to_create.extend_from_slice(required_triggers);
        }
        are_kept
    }

    /// Drops and creates the planned triggers, and then the seal: a trigger that does nothing and must be the newest.
    /// Leaves the schema alone if only the seal would be replaced, unless `renew_seal` is set.
    fn execute(self, tx: &Connection, renew_seal: bool) -> Result<(), Error> {
        let replaces_only_seal = self.to_create.is_empty() && self.to_drop.len() == 1;
        if replaces_only_seal && !renew_seal {
            return Ok(());
        }

        self.to_drop.into_iter().try_for_each(|name| drop_trigger(tx, name))?;
        tx.execute_batch(&format!("CREATE TABLE IF NOT EXISTS main.{FUNNEL_TABLE} (name TEXT, keys TEXT)"))?;
        self.to_create.iter().try_for_each(|trigger| tx.execute_batch(&trigger.sql))?;

        // Dropping a trigger that was created just before the seal leaves a gap in the rowids. VACUUM closes that gap,
        // and is noticed by it.
        let gap_trigger = format!("{SEAL_TRIGGER}_gap");
        for name in [gap_trigger.as_str(), SEAL_TRIGGER] {
            tx.execute_batch(&format!(
                "CREATE TRIGGER {name} BEFORE UPDATE OF name ON litepost_meta BEGIN SELECT 1; END"
            ))?;
        }
        drop_trigger(tx, &gap_trigger)
    }
}

/// A digest of a table's `CREATE` statement and triggers.
///
/// An application's trigger that raises IGNORE, or fails under OR FAIL, keeps the change and cancels the triggers after it.
/// The newest trigger runs first, so counting the application's here has ours created again after them.
///
/// Indexes do not count. Rows that REPLACE deleted before a new one had its probe are found by counting the rows.
fn definition_digest<'a>(
    objects: &[&'a SchemaObject],
    replica_trigger_sql: impl Iterator<Item = &'a String>,
) -> String {
    let is_relevant = |object: &&&SchemaObject| object.kind == "table" || object.is_application_trigger();
    let application_sql = objects.iter().filter(is_relevant).map(|object| object.sql.as_bytes());
    log::digest(application_sql.chain(replica_trigger_sql.map(String::as_bytes)))
}

impl CapturedSchema {
    /// Whether rowids may have been renumbered since this was stored. `seal` is the rowid that [`SEAL_TRIGGER`] had
    /// then. The rowid before it was left unused, and VACUUM closes that gap.
    pub(super) fn may_be_vacuumed(&self, snapshot: &Connection) -> Result<bool, Error> {
        let sql = "SELECT rowid, name FROM main.sqlite_schema WHERE rowid IN (?1 - 1, ?1)";
        let objects_at_seal = catalog::query_rows(snapshot, sql, [self.seal], |row| {
            Ok((row.get::<_, i64>(0)?, catalog::column_text(row, 1)?))
        })?;
        Ok(objects_at_seal != [(self.seal, SEAL_TRIGGER.to_owned())])
    }
}

/// Whether the last column may have been dropped and added again, which resets its values and leaves the schema as it
/// was. That is possible if a row has the default, or the table is too large to tell.
fn may_have_lost_last_column(tx: &Connection, table: &Table) -> Result<bool, Error> {
    /// The write lock is held, so a larger table is not searched.
    const MAX_SAMPLED_ROWS: usize = 1_000;

    let Some((last_column, default_sql)) = audit::replaceable_last_column(table) else { return Ok(false) };
    let column = quote(&table.columns[last_column].name);
    let table = quote(&table.name);
    let sql = format!(
        "SELECT count(*) = {MAX_SAMPLED_ROWS} OR total({column} IS {default_sql}) > 0 \
         FROM (SELECT {column} FROM main.{table} NOT INDEXED LIMIT {MAX_SAMPLED_ROWS})"
    );

    // A default that only the application can compute is not one that ADD COLUMN accepts.
    tx.prepare(&sql).map_or(Ok(false), |mut statement| Ok(statement.query_row([], |row| row.get(0))?))
}

fn read_schema_objects(connection: &Connection) -> Result<Vec<SchemaObject>, Error> {
    let sql = "SELECT rowid, type, name, tbl_name, sql FROM main.sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid";
    let mut statement = connection.prepare_cached(sql)?;
    let objects = statement.query_map([], |row| {
        let column_text = |index: usize| -> rusqlite::Result<String> {
            Ok(String::from_utf8_lossy(row.get_ref(index)?.as_bytes()?).into_owned())
        };
        Ok(SchemaObject {
            rowid: row.get(0)?,
            kind: column_text(1)?,
            name: column_text(2)?,
            table: column_text(3)?,
            sql: column_text(4)?,
        })
    })?;
    Ok(objects.collect::<Result<_, _>>()?)
}

fn drop_trigger(tx: &Connection, name: &str) -> Result<(), Error> {
    Ok(tx.execute_batch(&format!("DROP TRIGGER main.{}", quote(name)))?)
}

/// Random, because a counter would repeat its values in a restored database.
pub(super) fn random_id(connection: &Connection) -> Result<i64, Error> {
    Ok(connection.query_row("SELECT random()", [], |row| row.get(0))?)
}
