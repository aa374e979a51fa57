//! Change events: triggers that append every insert, update and delete of named tables to the outbox.
//!
//! `litepost_core::change` describes what they store, and renders it. Invariant: when capture of a table was
//! interrupted, the transaction that resumes it also appends an event that says so.

mod displacement;
mod plan;
pub mod snapshot;
mod state;
mod triggers;

use litepost_core::{Hint, HintScope, hint};
use rusqlite::Connection;

use crate::audit::{self, SchemaAudit};
use crate::{Error, catalog};
use plan::CapturePlan;
pub(crate) use triggers::table_id_of_trigger;

/// The tables that one app captures in a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureDeclaration {
    /// The app's name. It removes only the capture that was installed under this name.
    pub app: String,
    /// The name of the database in events.
    pub database: String,
    /// The tables.
    pub tables: Vec<DeclaredTable>,
    /// The form of their events.
    pub format: ChangeFormat,
    /// Whether a snapshot follows every interruption of capture.
    pub snapshots_after_gap: bool,
    /// Whether one also covers the interruptions that consumers were only told of.
    pub snapshots_earlier_gaps: bool,
}

/// The form of change events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeFormat {
    /// Values as SQLite stores them, and notices on the table's topic.
    #[default]
    Sqlite,
    /// What Debezium's readers accept: values follow their column's type, notices have a topic of their own, and capture
    /// starts with a snapshot.
    Debezium,
}

/// A table whose changes become events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredTable {
    /// Its name, without regard to ASCII case.
    pub name: String,
    /// The topic of its events; `app.table` by default.
    pub topic: Option<String>,
    /// The columns to leave out.
    pub exclude: Vec<String>,
}

/// The triggers that were changed, with warnings and errors.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct CaptureReport<Text = Hint> {
    /// The tables whose triggers were created or replaced.
    pub installed: Vec<String>,
    /// The tables that are no longer declared.
    pub removed: Vec<String>,
    /// Why events may be missing or out of order.
    pub warnings: Vec<Text>,
    /// The parts of the declaration that cannot be carried out.
    pub errors: Vec<String>,
}

impl CaptureReport {
    /// The report as JSON has it.
    #[must_use]
    pub fn render(self, scope: &HintScope) -> CaptureReport<String> {
        let Self { installed, removed, warnings, errors } = self;
        CaptureReport { installed, removed, warnings: warnings.iter().map(|hint| hint.render(scope)).collect(), errors }
    }
}

impl<Text: Default + PartialEq> CaptureReport<Text> {
    /// Whether there is nothing to tell.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CaptureGoal {
    /// The database is to match the declaration.
    Apply,
    /// The declaration was applied before; only what has been disturbed since is to be restored.
    Restore,
}

/// Makes the database match `declaration`. Writes nothing if it already does.
pub fn apply(connection: &mut Connection, declaration: &CaptureDeclaration) -> Result<CaptureReport, Error> {
    reconcile_triggers(connection, declaration, CaptureGoal::Apply)
}

/// Whether [`apply`] would write nothing.
pub fn is_applied(connection: &mut Connection, declaration: &CaptureDeclaration) -> Result<bool, Error> {
    Ok(preview_plan(connection, declaration, CaptureGoal::Apply)?.is_empty())
}

/// Removes the capture of every table, whichever app declared it, and returns their names. Events stay in the log.
pub fn remove(connection: &mut Connection) -> Result<Vec<String>, Error> {
    let transaction = litepost::write_lock::begin(connection)?;
    let removed = CapturePlan::remove_all(&transaction)?.execute(&transaction)?.removed;
    transaction.commit()?;
    Ok(removed)
}

/// Why the consumers of a table's events may not have its present rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IncompleteReason {
    /// The triggers must be repaired.
    Interrupted,
    /// A snapshot is unfinished.
    Snapshot {
        /// Whether it follows an interruption.
        after_gap: bool,
    },
    /// Capture was interrupted, and no snapshot has been requested since.
    Gap,
}

impl IncompleteReason {
    /// A sentence about the table `name`.
    #[must_use]
    pub fn describe(self, name: &str) -> String {
        match self {
            Self::Interrupted => format!("the capture of the table {name} is interrupted"),
            Self::Snapshot { .. } => format!("the snapshot of the table {name} is unfinished"),
            Self::Gap => format!("change events of the table {name} may be missing since a migration"),
        }
    }
}

/// The captured tables whose events are incomplete, in lower case. Only reads.
pub fn lacks(connection: &Connection) -> Result<Vec<(String, IncompleteReason)>, Error> {
    let _snapshot = connection.is_autocommit().then(|| connection.unchecked_transaction()).transpose()?;
    if !connection.table_exists(Some("main"), "litepost_meta")? {
        return Ok(Vec::new());
    }

    let records = state::read_records(connection)?;
    let mut incomplete_tables = Vec::new();
    if records.is_empty() {
        return Ok(incomplete_tables);
    }

    let catalog = catalog::read(connection)?;
    let triggers = state::read_triggers(connection)?;
    let audit = SchemaAudit::read(connection)?;
    let unfinished_snapshots = snapshot::unfinished(connection)?;

    for (table_id, record) in records {
        // A hash of the table's columns, key and triggers. The record has the one from when capture was installed.
        let fingerprint = catalog.table(&table_id).map(|table| state::fingerprint(table, &triggers));
        let table_exists = fingerprint.is_some();
        // The audit counts a gap whenever a migration may have changed the table without events.
        let gap_count_at_install = record.gaps;
        let audit_found_new_gap = table_exists && gap_count_at_install != audit.gap_count(&table_id);
        if fingerprint != record.fingerprint || audit_found_new_gap {
            incomplete_tables.push((table_id, IncompleteReason::Interrupted));
        } else if table_exists && unfinished_snapshots.contains(&table_id) {
            incomplete_tables.push((table_id, IncompleteReason::Snapshot { after_gap: record.needs_snapshot }));
        } else if record.needs_snapshot {
            incomplete_tables.push((table_id, IncompleteReason::Gap));
        }
    }
    Ok(incomplete_tables)
}

/// Describes the events that a relay has yet to append: snapshots, and notices of interrupted capture. Only reads.
pub fn unfinished(connection: &Connection) -> Result<Vec<String>, Error> {
    let incomplete_tables = lacks(connection)?;
    // After a gap the relay has nothing to append, until a snapshot is requested.
    Ok(incomplete_tables
        .iter()
        .filter(|(_, reason)| *reason != IncompleteReason::Gap)
        .map(|(table_id, reason)| reason.describe(table_id))
        .collect())
}

/// Fails while there is [`unfinished`] work, which a cutover would abandon.
pub fn require_finished(connection: &Connection) -> Result<(), Error> {
    let unfinished_work = unfinished(connection)?;
    if unfinished_work.is_empty() {
        return Ok(());
    }

    Err(Error::Refused {
        message: format!("the cutover would lose change events: {}", unfinished_work.join("; ")),
        hint: hint!(
            "wait until `litepost status` no longer reports this, or run `litepost run --until-idle`; request any snapshot that \
             its log advises, and then cut over; `litepost migrate --remove-changes` gives these events up"
        ),
    })
}

/// Keeps the triggers of a declaration up to date while the application migrates.
///
/// After the first poll it only repairs, so that two relays with different declarations do not undo each other's work
/// in an endless loop.
#[derive(Debug)]
pub struct SchemaFollower {
    connection: Connection,
    declaration: CaptureDeclaration,
    /// The schema version at the last successful poll.
    polled_version: Option<i64>,
}

impl SchemaFollower {
    /// Takes a connection that can write.
    #[must_use]
    pub fn new(connection: Connection, declaration: CaptureDeclaration) -> Self {
        Self { connection, declaration, polled_version: None }
    }

    /// Applies the declaration on the first call, and later repairs the triggers after each schema change. Costs one
    /// PRAGMA unless the schema has changed. After an error, the next poll tries again.
    pub fn poll(&mut self) -> Result<CaptureReport, Error> {
        let version = audit::schema_version(&self.connection)?;
        let report = match self.polled_version {
            Some(polled_version) if polled_version == version => CaptureReport::default(),
            Some(_) => reconcile_triggers(&mut self.connection, &self.declaration, CaptureGoal::Restore)?,
            None => apply(&mut self.connection, &self.declaration)?,
        };
        self.polled_version = Some(version);
        Ok(report)
    }

    /// Appends the next rows of an unfinished snapshot. Costs one query if there is none.
    pub fn continue_snapshot(&mut self) -> Result<snapshot::SnapshotStepOutcome, Error> {
        snapshot::append_next_chunk(&mut self.connection, &self.declaration)
    }
}

/// Creates and drops triggers as `goal` requires. Takes the write lock only if there is something to write.
fn reconcile_triggers(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    goal: CaptureGoal,
) -> Result<CaptureReport, Error> {
    let plan = preview_plan(connection, declaration, goal)?;
    if plan.is_empty() {
        return Ok(plan.report);
    }

    // Plan again under the lock, because the schema may have changed since the preview.
    let transaction = litepost::write_lock::begin(connection)?;
    let report = CapturePlan::new(&transaction, declaration, goal)?.execute(&transaction)?;
    transaction.commit()?;
    Ok(report)
}

/// Plans without the write lock, and fails if the outbox could not take the events.
fn preview_plan(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    goal: CaptureGoal,
) -> Result<CapturePlan, Error> {
    let snapshot = connection.transaction()?;
    if !declaration.tables.is_empty() {
        litepost::schema::require_known(&snapshot)?;
    }

    CapturePlan::new(&snapshot, declaration, goal)
}
