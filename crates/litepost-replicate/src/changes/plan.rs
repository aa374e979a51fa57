//! Decides which triggers to create and drop, and does it.

use std::collections::BTreeSet;

use rusqlite::Connection;

use super::state::{self, CaptureRecord, InstalledTrigger};
use super::triggers::{self, CaptureTriggerBuilder, ChangeStream};
use super::{CaptureDeclaration, CaptureGoal, CaptureReport, ChangeFormat, DeclaredTable, snapshot};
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
    id: String,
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
    audit: SchemaAudit,
    /// The tables whose snapshot is unfinished.
    snapshots: Vec<String>,
    is_utf16: bool,
}

impl CapturePlan {
    pub(super) fn new(
        connection: &Connection,
        declaration: &CaptureDeclaration,
        goal: CaptureGoal,
    ) -> Result<Self, Error> {
        let mut plan = Self::default();
        let mut records = state::records(connection)?;
        if !declaration.tables.is_empty() {
            let (catalog, triggers) = (catalog::read(connection)?, state::triggers(connection)?);
            let (audit, snapshots) = (SchemaAudit::read(connection)?, snapshot::unfinished(connection)?);
            let is_utf16 = state::is_utf16(connection)?;
            let facts =
                CapturePlanInputs { connection, declaration, goal, catalog, triggers, audit, snapshots, is_utf16 };
            plan.saves_audit = !facts.audit.is_saved;
            for captured in &declaration.tables {
                let record = records.remove(&captured.name.to_ascii_lowercase());
                let mut findings = CaptureReport::default();
                let step = facts.step(captured, record, &mut findings);
                if step.is_some() || goal == CaptureGoal::Apply {
                    plan.report.warnings.extend(findings.warnings);
                    plan.report.errors.extend(findings.errors);
                }
                plan.steps.extend(step);
            }
        }
        if goal == CaptureGoal::Apply {
            plan.remove(records.into_iter().filter(|(_, record)| record.app == declaration.app).map(|(id, _)| id));
        }
        Ok(plan)
    }

    /// Also finds triggers whose record is lost.
    pub(super) fn remove_all(connection: &Connection) -> Result<Self, Error> {
        let mut ids: BTreeSet<String> = state::records(connection)?.into_keys().collect();
        ids.extend(
            state::triggers(connection)?.iter().filter_map(|trigger| triggers::id_of(&trigger.name)).map(str::to_owned),
        );
        let mut plan = Self::default();
        plan.remove(ids.into_iter());
        Ok(plan)
    }

    fn remove(&mut self, ids: impl Iterator<Item = String>) {
        for id in ids {
            self.report.removed.push(id.clone());
            self.steps.push(CapturePlanStep { id, ..CapturePlanStep::default() });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty() && !self.saves_audit
    }

    /// Needs the write transaction in which the plan was made.
    pub(super) fn execute(mut self, connection: &Connection) -> Result<CaptureReport, Error> {
        let audit = SchemaAudit::read(connection)?;
        // All are dropped first: the triggers of a renamed table must not count in the fingerprint under its new name.
        for name in self.steps.iter().flat_map(|step| triggers::names(&step.id)) {
            connection.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{}", quote(&name)))?;
        }
        for statement in self.steps.iter().flat_map(|step| &step.statements) {
            connection.execute_batch(statement)?;
        }
        let triggers = state::triggers(connection)?;
        for mut step in self.steps {
            if let (Some(record), Some(table)) = (&mut step.record, step.table) {
                let fingerprint = record.fingerprint.insert(state::fingerprint(&table, &triggers));
                if step.starts_snapshot {
                    snapshot::start(connection, &table, fingerprint.clone())?;
                }
                self.report.installed.push(table.name);
            }
            state::store(connection, &step.id, step.record.as_ref())?;
            if step.record.is_none() {
                snapshot::cancel(connection, &step.id)?;
            }
        }
        audit::renew_seal(connection)?;
        audit.save(connection)?;
        Ok(self.report)
    }
}

impl CapturePlanInputs<'_> {
    /// What has to change for one declared table.
    fn step(
        &self,
        captured: &DeclaredTable,
        record: Option<CaptureRecord>,
        report: &mut CaptureReport,
    ) -> Option<CapturePlanStep> {
        let (id, app) = (captured.name.to_ascii_lowercase(), self.declaration.app.clone());
        let stream = ChangeStream { declaration: self.declaration, captured };
        let own: Vec<&str> =
            (self.triggers.iter().filter(|trigger| triggers::id_of(&trigger.name) == Some(id.as_str())))
                .map(|trigger| trigger.sql.as_str())
                .collect();
        let is_new = record.is_none() && own.is_empty() && self.goal == CaptureGoal::Apply;
        let is_recorded = record.as_ref().is_some_and(|record| record.app == app || self.goal == CaptureGoal::Restore);
        let CaptureRecord { columns: before, fingerprint, gaps, mut needs_snapshot, .. } = record.unwrap_or_default();

        let found = self.table(&captured.name, report);
        let Some((table, columns)) = found.and_then(|table| Some((table, columns(table, captured, &before, report)?)))
        else {
            let statements = fingerprint.iter().map(|_| stream.gap("capture_stopped")).collect();
            let record = Some(CaptureRecord { app, columns: before, ..CaptureRecord::default() });
            return (fingerprint.is_some() || !is_recorded).then_some(CapturePlanStep {
                id,
                statements,
                record,
                ..CapturePlanStep::default()
            });
        };
        for trigger in
            self.triggers.iter().filter(|trigger| trigger.is_on(table) && catalog::writes_to(&trigger.sql, &table.name))
        {
            report.warnings.push(format!(
                "the trigger {} writes to its own table {}; if it runs before litepost's, a row's older state is delivered last",
                trigger.name, table.name
            ));
        }
        let mut statements =
            CaptureTriggerBuilder { stream, table, columns: &columns, is_utf16: self.is_utf16 }.triggers(&id);
        let is_same = fingerprint == Some(state::fingerprint(table, &self.triggers));
        let is_intact = is_same && gaps == self.audit.gaps(&id);
        let (is_automatic, is_underway) = (self.declaration.snapshots_after_gap, self.snapshots.contains(&id));
        let is_due = needs_snapshot && is_automatic && !is_underway;
        if is_intact && (self.goal == CaptureGoal::Restore || (is_recorded && own == statements && !is_due)) {
            return None;
        }
        let mut starts_snapshot =
            self.declaration.format == ChangeFormat::Debezium && before.is_empty() && own.is_empty();
        if !is_intact && !is_new && !starts_snapshot {
            let (reason, cause) = match fingerprint {
                None => ("capture_resumed", "was not captured for a while"),
                Some(_) if own.len() < statements.len() => ("triggers_dropped", "was rebuilt or lost its triggers"),
                Some(_) if is_same => ("schema_changed", "may have been changed by a migration that left no trace"),
                Some(_) => ("schema_changed", "has other columns or triggers"),
            };
            // Consumers lack nothing of a table that is new and still empty.
            needs_snapshot |= !(before.is_empty() && own.is_empty() && self.is_empty(table));
            // The rows that an unfinished snapshot has sent may be out of date.
            starts_snapshot = is_underway || (needs_snapshot && is_automatic);
            statements.push(stream.gap(reason));
            report.warnings.extend(needs_snapshot.then(|| gap_warning(&table.name, cause, starts_snapshot)));
        }
        starts_snapshot |= is_due;
        let columns = columns.into_iter().map(str::to_owned).collect();
        let record = CaptureRecord { app, columns, fingerprint: None, gaps: self.audit.gaps(&id), needs_snapshot };
        Some(CapturePlanStep { id, statements, record: Some(record), table: Some(table.clone()), starts_snapshot })
    }

    fn is_empty(&self, table: &Table) -> bool {
        let any_row = self.connection.prepare(&format!("SELECT 1 FROM main.{}", quote(&table.name)));
        any_row.and_then(|mut any_row| any_row.exists([])).is_ok_and(|exists| !exists)
    }

    fn table(&self, name: &str, report: &mut CaptureReport) -> Option<&Table> {
        let table = self.catalog.table(name);
        if let Some(skipped) = self.catalog.skipped.iter().find(|skipped| skipped.name.eq_ignore_ascii_case(name)) {
            report.errors.push(format!("cannot capture changes of the table {name}: {}", skipped.reason));
        } else if table.is_none() {
            report.warnings.push(format!("there is no table {name}; its changes are captured once it exists"));
        }
        table
    }
}

fn gap_warning(table: &str, cause: &str, starts_snapshot: bool) -> String {
    let sender =
        if starts_snapshot { "a snapshot".to_owned() } else { format!("`litepost migrate --snapshot {table}`") };
    format!("the table {table} {cause}; change events may be missing, and {sender} sends its rows again")
}

/// The columns to capture. `before` are those that were captured so far.
///
/// An excluded name that matches nothing may be misspelled, or belong to a renamed column. No further column is
/// captured then, because any of them could be the one that must not leave the database.
fn columns<'a>(
    table: &'a Table,
    captured: &DeclaredTable,
    before: &[String],
    report: &mut CaptureReport,
) -> Option<Vec<&'a str>> {
    let is_in = |names: &[String], name: &str| names.iter().any(|other| other.eq_ignore_ascii_case(name));
    let is_unknown = |name: &&String| !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    let unknown = captured.exclude.iter().find(is_unknown);
    if let Some(name) = unknown {
        let effect = if before.is_empty() { "its changes are not captured" } else { "new columns are not captured" };
        report.errors.push(format!(
            "the table {} has no column {name} to exclude; until that is corrected, {effect}",
            table.name
        ));
        if before.is_empty() {
            return None;
        }
    }
    let mut chosen = Vec::new();
    for (at, column) in table.columns.iter().enumerate() {
        let (is_key, is_excluded) = (table.key.contains(&at), is_in(&captured.exclude, &column.name));
        if is_key && is_excluded {
            report.errors.push(format!("cannot exclude {}.{}: it is part of the primary key", table.name, column.name));
            if before.is_empty() {
                return None;
            }
        }
        if is_key || (!is_excluded && (unknown.is_none() || is_in(before, &column.name))) {
            chosen.push(column.name.as_str());
        }
    }
    Some(chosen)
}
