//! Decides which triggers to create and drop, and does it.

use std::collections::BTreeSet;

use litepost_core::{Hint, hint};
use rusqlite::Connection;

use super::state::{self, CaptureRecord, InstalledTrigger};
use super::triggers::{self, CaptureTriggerBuilder, ChangeStream};
use super::{CaptureDeclaration, CaptureGoal, CaptureReport, ChangeFormat, DeclaredTable, displacement, snapshot};
use crate::Error;
use crate::audit::{self, SchemaAudit};
use crate::catalog::{self, Catalog, quote};
use crate::table::Table;

#[derive(Default)]
pub(super) struct CapturePlan {
    steps: Vec<CapturePlanStep>,
    /// Whether the audit must be saved even without a step, so that harmless schema changes do not add up to a suspicion.
    saves_audit: bool,
    pub(super) report: CaptureReport,
}

/// Replaces the triggers and the record of one table.
#[derive(Default)]
struct CapturePlanStep {
    /// The table's name in lower case.
    table_id: String,
    statements: Vec<String>,
    record: Option<CaptureRecord>,
    /// The table, if it is captured afterwards.
    table: Option<Table>,
    starts_snapshot: bool,
}

struct CapturePlanInputs<'a> {
    connection: &'a Connection,
    declaration: &'a CaptureDeclaration,
    goal: CaptureGoal,
    catalog: Catalog,
    triggers: Vec<InstalledTrigger>,
    displacement: displacement::InstalledObjects,
    audit: SchemaAudit,
    /// The tables whose snapshot is unfinished.
    unfinished_snapshots: Vec<String>,
    is_utf16: bool,
}

impl CapturePlan {
    /// Plans the changes that bring the database's triggers in line with `declaration`. Only reads.
    pub(super) fn new(
        connection: &Connection,
        declaration: &CaptureDeclaration,
        goal: CaptureGoal,
    ) -> Result<Self, Error> {
        let mut plan = Self::default();
        let mut records = state::read_records(connection)?;

        if !declaration.tables.is_empty() {
            let inputs = CapturePlanInputs {
                connection,
                declaration,
                goal,
                catalog: catalog::read(connection)?,
                triggers: state::read_triggers(connection)?,
                displacement: displacement::InstalledObjects::read(connection)?,
                audit: SchemaAudit::read(connection)?,
                unfinished_snapshots: snapshot::unfinished(connection)?,
                is_utf16: state::is_utf16(connection)?,
            };
            plan.saves_audit = !inputs.audit.is_saved;

            for declared_table in &declaration.tables {
                let record = records.remove(&declared_table.name.to_ascii_lowercase());
                let mut table_report = CaptureReport::default();
                let step = inputs.plan_table(declared_table, record, &mut table_report);
                // A repair after a migration reports only on the tables that it changes.
                if step.is_some() || goal == CaptureGoal::Apply {
                    plan.report.warnings.extend(table_report.warnings);
                    plan.report.errors.extend(table_report.errors);
                }
                plan.steps.extend(step);
            }
        }

        // The remaining records are those of undeclared tables. An app removes only its own.
        if goal == CaptureGoal::Apply {
            let own_records = records.into_iter().filter(|(_, record)| record.app == declaration.app);
            plan.add_removals(own_records.map(|(table_id, _)| table_id));
        }
        Ok(plan)
    }

    /// Plans to stop capturing every table, including those that have triggers but have lost their record.
    pub(super) fn remove_all(connection: &Connection) -> Result<Self, Error> {
        let mut table_ids: BTreeSet<String> = state::read_records(connection)?.into_keys().collect();
        table_ids.extend(
            state::read_triggers(connection)?
                .iter()
                .filter_map(|trigger| triggers::table_id_of_trigger(&trigger.name))
                .map(str::to_owned),
        );

        let mut plan = Self::default();
        plan.add_removals(table_ids.into_iter());
        Ok(plan)
    }

    fn add_removals(&mut self, table_ids: impl Iterator<Item = String>) {
        for table_id in table_ids {
            self.report.removed.push(table_id.clone());
            self.steps.push(CapturePlanStep { table_id, ..CapturePlanStep::default() });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty() && !self.saves_audit
    }

    /// Replaces the triggers, and stores or deletes each table's record. Needs the write transaction in which the plan
    /// was made.
    pub(super) fn execute(mut self, connection: &Connection) -> Result<CaptureReport, Error> {
        let audit = SchemaAudit::read(connection)?;

        // All are dropped first: the triggers of a renamed table must not count in the fingerprint under its new name.
        for trigger_name in self.steps.iter().flat_map(|step| triggers::trigger_names(&step.table_id)) {
            connection.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{}", quote(&trigger_name)))?;
        }
        for step in &self.steps {
            displacement::drop_objects(connection, &step.table_id)?;
        }
        for statement in self.steps.iter().flat_map(|step| &step.statements) {
            connection.execute_batch(statement)?;
        }

        let triggers = state::read_triggers(connection)?;
        for mut step in self.steps {
            if let (Some(record), Some(table)) = (&mut step.record, step.table) {
                let fingerprint = record.fingerprint.insert(state::fingerprint(&table, &triggers));
                if step.starts_snapshot {
                    snapshot::start(connection, &table, fingerprint.clone())?;
                }
                self.report.installed.push(table.name);
            }
            state::store_record(connection, &step.table_id, step.record.as_ref())?;
            if step.record.is_none() {
                snapshot::cancel(connection, &step.table_id)?;
            }
        }

        // Record the new schema as audited, so that these statements are not taken for a migration. The seal is a
        // trigger that is created last, so that any trigger after it is known to be recreated.
        audit::renew_seal(connection)?;
        audit.save(connection)?;
        Ok(self.report)
    }
}

impl CapturePlanInputs<'_> {
    /// What has to change for one declared table; `None` if nothing. `record` was stored when its triggers were last
    /// installed, with a fingerprint of its columns, key and triggers. The goal `Apply` makes the table match the
    /// declaration; `Restore` only repairs what a migration has disturbed.
    fn plan_table(
        &self,
        declared_table: &DeclaredTable,
        record: Option<CaptureRecord>,
        report: &mut CaptureReport,
    ) -> Option<CapturePlanStep> {
        let table_id = declared_table.name.to_ascii_lowercase();
        let app = self.declaration.app.clone();
        let stream = ChangeStream { declaration: self.declaration, declared_table };
        let installed_sql = self.installed_trigger_sql(&table_id);
        let is_new = record.is_none() && installed_sql.is_empty() && self.goal == CaptureGoal::Apply;
        let is_recorded = record.as_ref().is_some_and(|record| record.app == app || self.goal == CaptureGoal::Restore);
        let CaptureRecord {
            columns: previous_columns,
            fingerprint: recorded_fingerprint,
            gaps: recorded_gaps,
            mut needs_snapshot,
            ..
        } = record.unwrap_or_default();

        let table = self.find_table_or_report(&declared_table.name, report);
        let columns = table.and_then(|table| select_columns(table, declared_table, &previous_columns, report));
        let Some((table, columns)) = table.zip(columns) else {
            // The table cannot be captured. Consumers get a notice if it was captured so far.
            let was_captured = recorded_fingerprint.is_some();
            let statements = if was_captured { vec![stream.gap_notice_sql("capture_stopped")] } else { Vec::new() };
            let record = Some(CaptureRecord { app, columns: previous_columns, ..CaptureRecord::default() });
            let step = CapturePlanStep { table_id, statements, record, ..CapturePlanStep::default() };
            return (was_captured || !is_recorded).then_some(step);
        };
        self.warn_of_self_writing_triggers(table, report);

        let builder = CaptureTriggerBuilder { stream, table, columns: &columns, is_utf16: self.is_utf16 };
        let mut statements = builder.create_trigger_statements(&table_id);
        let displacement_sql = displacement::create_statements(&builder, &table_id);
        let has_same_fingerprint = recorded_fingerprint == Some(state::fingerprint(table, &self.triggers));
        // The audit counts a gap for each migration that may have changed rows and left the fingerprint as it was.
        let is_intact = has_same_fingerprint && recorded_gaps == self.audit.gap_count(&table_id);
        let has_unfinished_snapshot = self.unfinished_snapshots.contains(&table_id);
        let is_snapshot_due = needs_snapshot && self.declaration.snapshots_earlier_gaps && !has_unfinished_snapshot;
        let has_declared_triggers = installed_sql == statements;
        // A migration may add or drop a unique index, and leave the fingerprint as it was.
        let has_other_indexes = has_declared_triggers && self.displacement.sql_of(&table_id) != displacement_sql;
        let matches_declaration = is_recorded && has_declared_triggers && !is_snapshot_due;
        if is_intact && !has_other_indexes && (self.goal == CaptureGoal::Restore || matches_declaration) {
            return None;
        }

        // In Debezium's format, capture begins with a snapshot.
        let was_never_captured = previous_columns.is_empty() && installed_sql.is_empty();
        let mut starts_snapshot = self.declaration.format == ChangeFormat::Debezium && was_never_captured;
        let was_interrupted = !is_intact && !is_new && !starts_snapshot;
        if was_interrupted {
            let has_lost_triggers = installed_sql.len() < statements.len();
            let (reason, cause) =
                describe_gap(recorded_fingerprint.as_deref(), has_lost_triggers, has_same_fingerprint);
            // Consumers lack nothing of a table that is new and still empty.
            needs_snapshot |= !(was_never_captured && self.has_no_rows(table));
            // The rows that an unfinished snapshot has sent may be out of date.
            starts_snapshot = has_unfinished_snapshot || (needs_snapshot && self.declaration.snapshots_after_gap);
            statements.push(stream.gap_notice_sql(reason));
            report.warnings.extend(needs_snapshot.then(|| gap_warning(&table.name, cause, starts_snapshot)));
        }
        starts_snapshot |= is_snapshot_due;
        statements.extend(displacement_sql);

        let columns = columns.into_iter().map(str::to_owned).collect();
        // The fingerprint is filled in once the new triggers exist.
        let record =
            CaptureRecord { app, columns, fingerprint: None, gaps: self.audit.gap_count(&table_id), needs_snapshot };
        Some(CapturePlanStep {
            table_id,
            statements,
            record: Some(record),
            table: Some(table.clone()),
            starts_snapshot,
        })
    }

    /// The `CREATE TRIGGER` statements of a table's installed change triggers, oldest first.
    fn installed_trigger_sql(&self, table_id: &str) -> Vec<&str> {
        self.triggers
            .iter()
            .filter(|trigger| triggers::table_id_of_trigger(&trigger.name) == Some(table_id))
            .map(|trigger| trigger.sql.as_str())
            .collect()
    }

    fn warn_of_self_writing_triggers(&self, table: &Table, report: &mut CaptureReport) {
        let table_triggers = self.triggers.iter().filter(|trigger| trigger.is_on(table));
        for trigger in table_triggers.filter(|trigger| catalog::trigger_writes_to(&trigger.sql, &table.name)) {
            report.warnings.push(hint!(
                "the trigger {} writes to its own table {}; if it runs before litepost's, a row's older state is delivered last",
                trigger.name, table.name
            ));
        }
    }

    /// False also if the table cannot be read.
    fn has_no_rows(&self, table: &Table) -> bool {
        let statement = self.connection.prepare(&format!("SELECT 1 FROM main.{}", quote(&table.name)));
        statement.and_then(|mut statement| statement.exists([])).is_ok_and(|exists| !exists)
    }

    /// The table called `name`. If it cannot be captured, the reason is added to `report`.
    fn find_table_or_report(&self, name: &str, report: &mut CaptureReport) -> Option<&Table> {
        let table = self.catalog.table(name);
        if let Some(skipped) = self.catalog.skipped.iter().find(|skipped| skipped.name.eq_ignore_ascii_case(name)) {
            report.errors.push(format!("cannot capture changes of the table {name}: {}", skipped.reason));
        } else if table.is_none() {
            report.warnings.push(hint!("there is no table {name}; its changes are captured once it exists"));
        }
        table
    }
}

/// Why a table's capture was interrupted: the reason in the notice to consumers, and the cause in the user's warning.
/// `recorded_fingerprint` is `None` if the table was not being captured.
fn describe_gap(
    recorded_fingerprint: Option<&str>,
    has_lost_triggers: bool,
    has_same_fingerprint: bool,
) -> (&'static str, &'static str) {
    match recorded_fingerprint {
        None => ("capture_resumed", "was not captured for a while"),
        Some(_) if has_lost_triggers => ("triggers_dropped", "was rebuilt or lost its triggers"),
        Some(_) if has_same_fingerprint => {
            ("schema_changed", "may have been changed by a migration that left no trace")
        }
        Some(_) => ("schema_changed", "has other columns or triggers"),
    }
}

fn gap_warning(table: &str, cause: &str, starts_snapshot: bool) -> Hint {
    let remedy = if starts_snapshot { hint!("a snapshot") } else { hint!("`litepost migrate --snapshot {table}`") };
    hint!("the table {table} {cause}; change events may be missing, and {remedy} sends its rows again")
}

/// The columns to capture; `None` if an exclusion is invalid and capture has not begun. `previous_columns` are those
/// that were captured so far.
///
/// An excluded name that matches nothing may be misspelled, or belong to a renamed column. No further column is
/// captured then, because any of them could be the one that must not leave the database.
fn select_columns<'a>(
    table: &'a Table,
    declared_table: &DeclaredTable,
    previous_columns: &[String],
    report: &mut CaptureReport,
) -> Option<Vec<&'a str>> {
    let contains_name = |names: &[String], name: &str| names.iter().any(|other| other.eq_ignore_ascii_case(name));
    let is_unknown = |name: &&String| !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));

    let unknown_exclusion = declared_table.exclude.iter().find(is_unknown);
    if let Some(name) = unknown_exclusion {
        let effect =
            if previous_columns.is_empty() { "its changes are not captured" } else { "new columns are not captured" };
        report.errors.push(format!(
            "the table {} has no column {name} to exclude; until that is corrected, {effect}",
            table.name
        ));
        if previous_columns.is_empty() {
            return None;
        }
    }

    let mut selected_columns = Vec::new();
    for (column_index, column) in table.columns.iter().enumerate() {
        let is_key = table.key.contains(&column_index);
        let is_excluded = contains_name(&declared_table.exclude, &column.name);
        if is_key && is_excluded {
            report.errors.push(format!("cannot exclude {}.{}: it is part of the primary key", table.name, column.name));
            if previous_columns.is_empty() {
                return None;
            }
        }

        let may_be_meant_by_exclusion = unknown_exclusion.is_some() && !contains_name(previous_columns, &column.name);
        if is_key || (!is_excluded && !may_be_meant_by_exclusion) {
            selected_columns.push(column.name.as_str());
        }
    }
    Some(selected_columns)
}
