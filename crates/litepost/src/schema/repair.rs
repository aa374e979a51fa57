//! Repairs a schema that a tool has copied, emptied or partly dropped.
//!
//! Invariants: a repair is one transaction and is recorded in the audit trail; a sound file is only read.

use litepost_core::Hint;
use litepost_store::meta;
use litepost_store::operations::AuditAttribution;
use rusqlite::{Connection, TransactionBehavior};
use serde::Serialize;
use serde_json::json;

use super::losses::{self, SchemaDamage};
use super::objects::{self, SchemaComparison};
use super::state::{self, APPLIED_BY, MAX_PENDING_TRIGGER, MigrationReport, SchemaState};
use super::{VERSION, definitions, record};
use crate::admin::audit;
use crate::error::{ErrorContext as _, StoreError};

pub(super) const DOING: &str = "repairing the schema";

/// What [`repair`] found. Both lists are empty for a sound file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RepairReport {
    /// The tables, indexes, triggers and settings that were created again.
    pub recreated: Vec<String>,
    /// What could not be restored.
    pub lost: Vec<RepairLoss>,
}

/// Data that a repair could not restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RepairLoss {
    /// The table that held it.
    pub table: &'static str,
    /// What was lost, and what that means for delivery.
    #[serde(serialize_with = "litepost_store::stored_error::serialize_hint")]
    pub message: Hint,
}

impl RepairReport {
    /// Whether there was nothing to repair.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.recreated.is_empty() && self.lost.is_empty()
    }
}

/// As [`migrate`](super::migrate), but repairs a damaged schema instead of refusing it, and refuses every newer one. Show
/// the result to an operator: some losses cause events to be delivered again.
pub fn repair(connection: &mut Connection) -> Result<(MigrationReport, RepairReport), StoreError> {
    // An upgrade first, so that the search for lost rows does not hold the write lock.
    let upgrade_report = match state::version(connection)? {
        SchemaState::Older(_) => Some(state::migrate(connection)?),
        SchemaState::Newer(found) => return Err(StoreError::SchemaNewer { found, known: VERSION }),
        _ => None,
    };

    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let is_needed = needs_repair(&snapshot)?;
    drop(snapshot);
    if !is_needed {
        return Ok((upgrade_report.unwrap_or(state::migrate(connection)?), RepairReport::default()));
    }

    // With foreign keys on, DROP TABLE would cascade into the application's tables.
    let had_foreign_keys: bool = connection.pragma_query_value(None, "foreign_keys", |row| row.get(0)).doing(DOING)?;
    connection.pragma_update(None, "foreign_keys", false).doing(DOING)?;
    let result = repair_in_transaction(connection);
    connection.pragma_update(None, "foreign_keys", had_foreign_keys).doing(DOING)?;
    result.map(|(migration_report, report)| (upgrade_report.unwrap_or(migration_report), report))
}

/// Whether the file has damaged or unformatted objects, missing settings, a wrong `max_pending` trigger or lost rows.
fn needs_repair(snapshot: &Connection) -> Result<bool, StoreError> {
    match state::version(snapshot)? {
        SchemaState::Damaged { .. } => Ok(true),
        SchemaState::Current(_) => {
            let comparison = SchemaComparison::new(snapshot, VERSION).doing(DOING)?;
            Ok(!comparison.differing_objects().doing(DOING)?.is_empty()
                || comparison.unformatted_tables().next().is_some()
                || !missing_settings(snapshot)?.is_empty()
                || !state::is_limited_to(snapshot, state::max_pending(snapshot)?)?
                || losses::has_lost_rows(snapshot)?)
        }
        _ => Ok(false),
    }
}

/// Restores the schema and the settings, makes the remaining rows consistent, and audits the repair.
fn repair_in_transaction(connection: &mut Connection) -> Result<(MigrationReport, RepairReport), StoreError> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    match state::require_complete(&tx) {
        Ok(_) | Err(StoreError::SchemaDamaged { .. }) => {}
        Err(error) => return Err(error),
    }

    let recorded_version = state::recorded_version(&tx)?;
    let comparison = SchemaComparison::new(&tx, VERSION).doing(DOING)?;
    if let Some(object) = comparison.find_foreign_object().doing(DOING)? {
        return Err(StoreError::ForeignObject { object });
    }

    // What a later format adds is not lost from a file that never had it.
    let format = infer_format(&comparison, recorded_version);
    let mut differing_objects =
        SchemaComparison::new(&tx, format).and_then(|own_format| own_format.differing_objects()).doing(DOING)?;
    let format_1_only_objects = state::OBJECTS_1;
    differing_objects.retain(|object| !format_1_only_objects.contains(&&*object.name));
    let is_dropped =
        |object: &&objects::SchemaObject| object.kind == "table" && comparison.find(&object.name).is_none();
    let damage = SchemaDamage {
        dropped: differing_objects.iter().filter(is_dropped).map(|table| table.name.clone()).collect(),
        changed: differing_objects.iter().map(|object| object.name.clone()).collect(),
    };
    let mut report = RepairReport { recreated: damage.changed.clone(), lost: Vec::new() };
    let limit_in_trigger = state::limit_in_trigger(&tx)?;

    // The triggers are absent while rows are corrected.
    let trigger_statements = comparison.restore_tables().doing(DOING)?;
    restore_settings(&tx, recorded_version, &mut report)?;
    losses::reconcile(&tx, &damage, &mut report.lost)?;
    trigger_statements.iter().try_for_each(|trigger| tx.execute_batch(trigger)).doing(DOING)?;

    // Make the `max_pending` setting and its trigger agree. An older version of the trigger is not reported as damage.
    let limit = state::max_pending(&tx)?;
    if !state::is_limited_to(&tx, limit)? {
        let is_upgrade = state::has_known_trigger(&tx)?;
        state::write_max_pending(&tx, limit)?;
        // If the trigger already had this limit, report the setting as the damaged part.
        let name = if limit_in_trigger == limit { "litepost_meta.max_pending" } else { MAX_PENDING_TRIGGER };
        report.recreated.extend((!is_upgrade).then(|| name.into()));
    }

    if !report.is_empty() {
        let destination = None;
        audit::write_entry(
            &tx,
            &AuditAttribution { actor: APPLIED_BY.into(), reason: None },
            "repair",
            destination,
            &json!(report),
        )?;
    }

    super::job_statements().iter().try_for_each(|statement| super::change_own(&tx, statement)).doing(DOING)?;
    objects::reformat_tables(&tx).doing(DOING)?;
    drop(comparison);
    tx.commit().doing(DOING)?;
    Ok((MigrationReport { from: recorded_version, to: VERSION }, report))
}

/// The format of a damaged file: the newest one that its remaining objects or its recorded version show.
fn infer_format(comparison: &SchemaComparison<'_>, recorded_version: Option<u32>) -> u32 {
    // `OBJECTS_2` and `OBJECTS_3` list what those formats add, and `OBJECTS_1` what only format 1 has.
    let has_any = |names: &[&str]| names.iter().any(|name| comparison.find(name).is_some());
    let format_by_objects = if has_any(&state::OBJECTS_3) { 3 } else { 1 + u32::from(has_any(&state::OBJECTS_2)) };
    let format_if_unrecorded = if has_any(&state::OBJECTS_1) { 1 } else { 2 };
    format_by_objects.max(recorded_version.unwrap_or(format_if_unrecorded))
}

fn missing_settings(connection: &Connection) -> Result<Vec<&'static str>, StoreError> {
    state::missing_settings(connection, &[meta::ORIGIN, meta::EPOCH, meta::INCARNATION, meta::DEDUP_WINDOW_MS])
}

/// Records the version, and gives missing settings their defaults.
fn restore_settings(
    tx: &Connection,
    recorded_version: Option<u32>,
    report: &mut RepairReport,
) -> Result<(), StoreError> {
    let missing_names = missing_settings(tx)?;

    // Repeat the INSERTs that set up a new file: the default settings, and one row for each applied migration.
    let default_inserts = definitions(VERSION).into_iter().filter(|statement| statement.starts_with("INSERT"));
    let version_inserts = (1..=VERSION).map(|version| record(version, APPLIED_BY));
    for statement in default_inserts.chain(version_inserts) {
        tx.execute_batch(&statement.replacen("INSERT", "INSERT OR IGNORE", 1)).doing(DOING)?;
    }

    report.recreated.extend(recorded_version.is_none().then(|| "litepost_schema.version".to_owned()));
    report.recreated.extend(missing_names.iter().map(|name| format!("litepost_meta.{name}")));
    if missing_names.contains(&meta::ORIGIN) || missing_names.contains(&meta::EPOCH) {
        let identity_loss = losses::replace_identity(tx)?;
        report.lost.push(identity_loss);
    }
    Ok(())
}
