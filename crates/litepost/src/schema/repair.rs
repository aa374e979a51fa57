//! Repairs a schema that a tool has copied, emptied or partly dropped.
//!
//! Invariants: a repair is one transaction and is recorded in the audit trail; a sound file is only read.

use litepost_store::meta;
use rusqlite::{Connection, TransactionBehavior};
use serde::Serialize;
use serde_json::json;

use super::losses::{self, SchemaDamage};
use super::objects::{self, SchemaComparison};
use super::state::{self, APPLIED_BY, MAX_PENDING_TRIGGER, MigrationReport, SchemaState};
use super::{VERSION, definitions, record};
use crate::admin::audit;
use crate::error::{ErrorContext as _, StoreError};
use crate::operate::AuditAttribution;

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
    pub message: String,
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
    let upgraded = match state::version(connection)? {
        SchemaState::Older(_) => Some(state::migrate(connection)?),
        SchemaState::Newer(found) => return Err(StoreError::SchemaNewer { found, known: VERSION }),
        _ => None,
    };
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let is_needed = is_needed(&snapshot)?;
    drop(snapshot);
    if !is_needed {
        return Ok((upgraded.unwrap_or(state::migrate(connection)?), RepairReport::default()));
    }
    // With foreign keys on, DROP TABLE would cascade into the application's tables.
    let enforced: bool = connection.pragma_query_value(None, "foreign_keys", |row| row.get(0)).doing(DOING)?;
    connection.pragma_update(None, "foreign_keys", false).doing(DOING)?;
    let result = run(connection);
    connection.pragma_update(None, "foreign_keys", enforced).doing(DOING)?;
    result.map(|(migrated, repair)| (upgraded.unwrap_or(migrated), repair))
}

fn is_needed(snapshot: &Connection) -> Result<bool, StoreError> {
    match state::version(snapshot)? {
        SchemaState::Damaged { .. } => Ok(true),
        SchemaState::Current(_) => {
            let comparison = SchemaComparison::new(snapshot, VERSION).doing(DOING)?;
            Ok(!comparison.differing().doing(DOING)?.is_empty()
                || comparison.unformatted().next().is_some()
                || !missing_settings(snapshot)?.is_empty()
                || !state::is_limited_to(snapshot, state::max_pending(snapshot)?)?
                || losses::any(snapshot)?)
        }
        _ => Ok(false),
    }
}

fn run(connection: &mut Connection) -> Result<(MigrationReport, RepairReport), StoreError> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    match state::require_known(&tx) {
        Ok(()) | Err(StoreError::SchemaDamaged { .. }) => {}
        Err(error) => return Err(error),
    }
    let from = state::recorded_version(&tx)?;
    let current = SchemaComparison::new(&tx, VERSION).doing(DOING)?;
    if let Some(object) = current.foreign().doing(DOING)? {
        return Err(StoreError::ForeignObject { object });
    }
    // What a later format adds is not lost from a file that never had it.
    let has_any = |names: &[&str]| names.iter().any(|name| current.find(name).is_some());
    let by_objects = if has_any(&state::OBJECTS_3) { 3 } else { 1 + u32::from(has_any(&state::OBJECTS_2)) };
    let format = by_objects.max(from.unwrap_or(if has_any(&state::OBJECTS_1) { 1 } else { 2 }));
    let mut differing = SchemaComparison::new(&tx, format).and_then(|old| old.differing()).doing(DOING)?;
    differing.retain(|object| !state::OBJECTS_1.contains(&&*object.name));
    let is_dropped = |object: &&objects::SchemaObject| object.kind == "table" && current.find(&object.name).is_none();
    let damage = SchemaDamage {
        dropped: differing.iter().filter(is_dropped).map(|table| table.name.clone()).collect(),
        changed: differing.iter().map(|object| object.name.clone()).collect(),
    };
    let mut repair = RepairReport { recreated: damage.changed.clone(), lost: Vec::new() };
    let limit_in_trigger = state::limit_in_trigger(&tx)?;

    let triggers = current.restore_tables().doing(DOING)?;
    restore_settings(&tx, from, &mut repair)?;
    losses::reconcile(&tx, &damage, &mut repair.lost)?;
    triggers.iter().try_for_each(|trigger| tx.execute_batch(trigger)).doing(DOING)?;
    let limit = state::max_pending(&tx)?;
    if !state::is_limited_to(&tx, limit)? {
        let is_upgrade = state::has_known_trigger(&tx)?;
        state::write_max_pending(&tx, limit)?;
        let name = if limit_in_trigger == limit { "litepost_meta.max_pending" } else { MAX_PENDING_TRIGGER };
        repair.recreated.extend((!is_upgrade).then(|| name.into()));
    }
    if !repair.is_empty() {
        audit::write_entry(
            &tx,
            &AuditAttribution { actor: APPLIED_BY.into(), reason: None },
            "repair",
            None,
            &json!(repair),
        )?;
    }
    objects::reformat(&tx).doing(DOING)?;
    drop(current);
    tx.commit().doing(DOING)?;
    Ok((MigrationReport { from, to: VERSION }, repair))
}

fn missing_settings(connection: &Connection) -> Result<Vec<&'static str>, StoreError> {
    state::missing_settings(connection, &[meta::ORIGIN, meta::EPOCH, meta::INCARNATION, meta::DEDUP_WINDOW_MS])
}

/// Records the version, and gives missing settings their defaults.
fn restore_settings(tx: &Connection, from: Option<u32>, repair: &mut RepairReport) -> Result<(), StoreError> {
    let missing = missing_settings(tx)?;
    let defaults = definitions(VERSION).into_iter().filter(|statement| statement.starts_with("INSERT"));
    for statement in defaults.chain((1..=VERSION).map(|number| record(number, APPLIED_BY))) {
        tx.execute_batch(&statement.replacen("INSERT", "INSERT OR IGNORE", 1)).doing(DOING)?;
    }
    repair.recreated.extend(from.is_none().then(|| "litepost_schema.version".to_owned()));
    repair.recreated.extend(missing.iter().map(|name| format!("litepost_meta.{name}")));
    if missing.contains(&meta::ORIGIN) || missing.contains(&meta::EPOCH) {
        repair.lost.push(losses::replace_identity(tx)?);
    }
    Ok(())
}
