//! Change events: triggers that append every insert, update and delete of named tables to the outbox.
//!
//! `litepost_core::change` describes what they store, and renders it. Invariant: when capture of a table was
//! interrupted, the transaction that resumes it also appends an event that says so.

mod plan;
pub mod snapshot;
mod state;
mod triggers;

use litepost::StoreError;
use litepost::schema::SchemaState;
use rusqlite::Connection;

use crate::audit::{self, SchemaAudit};
use crate::{Error, catalog};
use plan::CapturePlan;
pub(crate) use triggers::id_of;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    CaptureDeclaration as Declaration, CaptureReport as Report, ChangeFormat as Format, DeclaredTable as Captured,
    IncompleteReason as Lack, SchemaFollower as Follower,
};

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
pub struct CaptureReport {
    /// The tables whose triggers were created or replaced.
    pub installed: Vec<String>,
    /// The tables that are no longer declared.
    pub removed: Vec<String>,
    /// Why events may be missing or out of order.
    pub warnings: Vec<String>,
    /// The parts of the declaration that cannot be carried out.
    pub errors: Vec<String>,
}

impl CaptureReport {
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
    carry_out(connection, declaration, CaptureGoal::Apply)
}

/// Whether [`apply`] would write nothing.
pub fn is_applied(connection: &mut Connection, declaration: &CaptureDeclaration) -> Result<bool, Error> {
    Ok(preview(connection, declaration, CaptureGoal::Apply)?.is_empty())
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
    let (records, mut lacks) = (state::records(connection)?, Vec::new());
    if records.is_empty() {
        return Ok(lacks);
    }
    let (catalog, triggers) = (catalog::read(connection)?, state::triggers(connection)?);
    let (audit, snapshots) = (SchemaAudit::read(connection)?, snapshot::unfinished(connection)?);
    for (id, record) in records {
        let fingerprint = catalog.table(&id).map(|table| state::fingerprint(table, &triggers));
        if fingerprint != record.fingerprint || (fingerprint.is_some() && record.gaps != audit.gaps(&id)) {
            lacks.push((id, IncompleteReason::Interrupted));
        } else if fingerprint.is_some() && snapshots.contains(&id) {
            lacks.push((id, IncompleteReason::Snapshot { after_gap: record.needs_snapshot }));
        } else if record.needs_snapshot {
            lacks.push((id, IncompleteReason::Gap));
        }
    }
    Ok(lacks)
}

/// Describes the events that a relay has yet to append: snapshots, and notices of interrupted capture. Only reads.
pub fn unfinished(connection: &Connection) -> Result<Vec<String>, Error> {
    Ok(lacks(connection)?
        .iter()
        .filter(|(_, lack)| *lack != IncompleteReason::Gap)
        .map(|(id, lack)| lack.describe(id))
        .collect())
}

/// Fails while there is [`unfinished`] work, which a cutover would abandon.
pub fn require_finished(connection: &Connection) -> Result<(), Error> {
    let work = unfinished(connection)?;
    if work.is_empty() {
        return Ok(());
    }
    Err(Error::Refused {
        message: format!("the cutover would lose change events: {}", work.join("; ")),
        hint:
            "wait until `litepost status` no longer reports this, or run `litepost run --until-idle`; request any snapshot that \
               its log advises, and then cut over; `litepost migrate --remove-changes` gives these events up"
                .to_owned(),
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
    seen: Option<i64>,
}

impl SchemaFollower {
    /// Takes a connection that can write.
    #[must_use]
    pub fn new(connection: Connection, declaration: CaptureDeclaration) -> Self {
        Self { connection, declaration, seen: None }
    }

    /// Costs one PRAGMA unless the schema has changed. After an error, the next poll tries again.
    pub fn poll(&mut self) -> Result<CaptureReport, Error> {
        let version = audit::schema_version(&self.connection)?;
        let report = match self.seen {
            Some(seen) if seen == version => CaptureReport::default(),
            Some(_) => carry_out(&mut self.connection, &self.declaration, CaptureGoal::Restore)?,
            None => apply(&mut self.connection, &self.declaration)?,
        };
        self.seen = Some(version);
        Ok(report)
    }

    /// Appends the next rows of an unfinished snapshot. Costs one query if there is none.
    pub fn continue_snapshot(&mut self) -> Result<snapshot::SnapshotStepOutcome, Error> {
        snapshot::step(&mut self.connection, &self.declaration)
    }
}

fn carry_out(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    goal: CaptureGoal,
) -> Result<CaptureReport, Error> {
    let plan = preview(connection, declaration, goal)?;
    if plan.is_empty() {
        return Ok(plan.report);
    }
    let transaction = litepost::write_lock::begin(connection)?;
    let report = CapturePlan::new(&transaction, declaration, goal)?.execute(&transaction)?;
    transaction.commit()?;
    Ok(report)
}

/// Plans without the write lock, and fails if the outbox could not take the events.
fn preview(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    goal: CaptureGoal,
) -> Result<CapturePlan, Error> {
    let snapshot = connection.transaction()?;
    if !declaration.tables.is_empty() {
        litepost::schema::require_known(&snapshot)?;
        // Under `trusted_schema = OFF`, the guard of format 1 would fail the application's writes.
        if litepost::schema::version(&snapshot)? == SchemaState::Older(1) {
            let message = "change events need schema version 2".to_owned();
            return Err(StoreError::Refused { message, way_out: "run `litepost migrate`" }.into());
        }
    }
    CapturePlan::new(&snapshot, declaration, goal)
}
