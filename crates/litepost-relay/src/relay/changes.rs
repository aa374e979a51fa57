//! Keeps the change capture of an open file as it is declared.
//!
//! Invariant: a failure here is logged once and retried, and never stops delivery.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost::connection::{self, AccessMode};
use litepost_replicate::Error;
use litepost_replicate::changes::snapshot::{self, SnapshotStepOutcome};
use litepost_replicate::changes::{self, CaptureDeclaration, CaptureReport, SchemaFollower};

use super::connection::{FileConnection, SchemaMark};
use super::unrouted::UnroutedRetention;

/// Polls run on the thread that saves cursors, so they do not wait long for the application's lock.
const BUSY_TIMEOUT_MS: u32 = 1_000;

/// The declaration that was last applied to a file, and the schema that it was checked against. Outlives a turn.
#[derive(Clone, Default)]
pub(super) struct AppliedChanges(Arc<Mutex<Option<(CaptureDeclaration, SchemaMark)>>>);

impl AppliedChanges {
    /// Whether a closed file must be opened although it has no events: a rebuilt table or a requested snapshot produces none.
    pub(super) fn is_outdated(&self, opened: &mut FileConnection, declaration: Option<CaptureDeclaration>) -> bool {
        let Some(declaration) = declaration.filter(|declaration| !declaration.tables.is_empty()) else { return false };
        let (is_known, connection) = (self.covers(&declaration, &opened.schema), opened.store.connection());
        (!is_known && changes::is_applied(connection, &declaration).is_ok_and(|is_applied| !is_applied))
            || snapshot::unfinished(connection).is_ok_and(|tables| !tables.is_empty())
    }

    fn covers(&self, declaration: &CaptureDeclaration, schema: &SchemaMark) -> bool {
        self.lock().as_ref().is_some_and(|applied| applied.0 == *declaration && applied.1 == *schema)
    }

    fn lock(&self) -> MutexGuard<'_, Option<(CaptureDeclaration, SchemaMark)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct ChangeCapture {
    path: PathBuf,
    settings: UnroutedRetention,
    applied: AppliedChanges,
    declaration: Option<CaptureDeclaration>,
    state: CapturePhase,
    last_error: String,
}

enum CapturePhase {
    Unopened,
    /// An earlier turn has applied the declaration, so no connection is needed until the schema changes.
    Applied,
    Following(Box<SchemaFollower>),
    /// Nothing is declared and nothing is left to remove, so no connection is kept.
    Unused,
}

impl ChangeCapture {
    pub(super) fn new(path: &Path, settings: UnroutedRetention, applied: AppliedChanges, schema: &SchemaMark) -> Self {
        let declaration = settings.capture_declaration(path);
        let state = match declaration.as_ref().filter(|declaration| applied.covers(declaration, schema)) {
            Some(declaration) if declaration.tables.is_empty() => CapturePhase::Unused,
            Some(_) => CapturePhase::Applied,
            None => CapturePhase::Unopened,
        };
        Self { path: path.to_owned(), settings, applied, declaration, state, last_error: String::new() }
    }

    /// Installs, repairs or removes triggers as needed. True if the next poll should come soon.
    pub(super) fn poll(&mut self, opened: &FileConnection) -> bool {
        let declaration = self.settings.capture_declaration(&self.path);
        if declaration != self.declaration {
            (self.declaration, self.state) = (declaration, CapturePhase::Unopened);
        }
        match self.follow(opened) {
            Ok(report) => {
                self.last_error.clear();
                self.log(&report);
            }
            Err(error) if error.to_string() == self.last_error => {}
            Err(error) => {
                self.last_error = error.to_string();
                let (database, hint) = (self.path.display(), error.hint());
                tracing::warn!(%database, %error, hint, "cannot update the capture of changes; retrying");
            }
        }
        self.last_error.is_empty() && matches!(self.state, CapturePhase::Following(_) | CapturePhase::Applied)
    }

    /// Appends the next rows of an unfinished snapshot.
    pub(super) fn continue_snapshot(&mut self, opened: &mut FileConnection) -> Result<SnapshotStepOutcome, Error> {
        if matches!(self.state, CapturePhase::Applied) && !snapshot::unfinished(opened.store.connection())?.is_empty() {
            self.state = CapturePhase::Unopened;
            self.poll(opened);
        }
        match &mut self.state {
            CapturePhase::Following(follower) => follower.continue_snapshot(),
            CapturePhase::Unopened | CapturePhase::Applied | CapturePhase::Unused => Ok(SnapshotStepOutcome::Idle),
        }
    }

    fn follow(&mut self, opened: &FileConnection) -> Result<CaptureReport, Error> {
        let Some(declaration) = &self.declaration else { return Ok(CaptureReport::default()) };
        if matches!(self.state, CapturePhase::Applied) && opened.store.schema_version()? != opened.schema.version {
            self.state = CapturePhase::Unopened;
        }
        if matches!(self.state, CapturePhase::Unopened) {
            let connection = connection::ConnectionOptions::new(AccessMode::ReadWrite)
                .busy_timeout_ms(BUSY_TIMEOUT_MS)
                .open(&self.path)?;
            self.state = CapturePhase::Following(Box::new(SchemaFollower::new(connection, declaration.clone())));
        }
        let CapturePhase::Following(follower) = &mut self.state else { return Ok(CaptureReport::default()) };
        let report = follower.poll()?;
        if !self.applied.covers(declaration, &opened.schema) {
            *self.applied.lock() = Some((declaration.clone(), opened.schema.clone()));
        }
        if declaration.tables.is_empty() {
            self.state = CapturePhase::Unused;
        }
        Ok(report)
    }

    fn log(&self, report: &CaptureReport) {
        let database = self.path.display();
        for table in &report.installed {
            tracing::info!(%database, %table, "capturing changes");
        }
        for table in &report.removed {
            tracing::info!(%database, %table, "stopped capturing changes, because the table is no longer declared");
        }
        for warning in &report.warnings {
            tracing::warn!(%database, "{warning}");
        }
        for error in &report.errors {
            tracing::error!(%database, "{error}");
        }
    }
}
