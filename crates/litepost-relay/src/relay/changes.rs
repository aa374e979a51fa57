//! Keeps the change capture of an open file as it is declared.
//!
//! Invariant: a failure here is logged once and retried, and never stops delivery.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_core::HintScope;
use litepost_replicate::Error;
use litepost_replicate::changes::snapshot::{self, SnapshotStepOutcome};
use litepost_replicate::changes::{self, CaptureDeclaration, CaptureReport, SchemaFollower};
use parking_lot::Mutex;

use super::config::OutboxConfig;
use super::connection::{FileConnection, SchemaMark};
use super::live_settings::SharedLiveSettings;

/// Polls run on the thread that saves cursors, so they do not wait long for the application's lock.
const BUSY_TIMEOUT_MS: u32 = 1_000;

/// The declaration that was last applied to a file, and the schema that it was checked against. Outlives a turn.
#[derive(Clone, Default)]
pub(super) struct AppliedChanges(Arc<Mutex<Option<(CaptureDeclaration, SchemaMark)>>>);

impl AppliedChanges {
    /// Whether a closed file must be opened although it has no events: its triggers differ from the declaration, as
    /// after a table was rebuilt, or a snapshot is unfinished. Neither produces an event. A failed check counts as no.
    pub(super) fn is_outdated(
        &self,
        file_connection: &mut FileConnection,
        declaration: Option<CaptureDeclaration>,
    ) -> bool {
        let Some(declaration) = declaration.filter(|declaration| !declaration.tables.is_empty()) else { return false };
        let is_already_checked = self.matches(&declaration, &file_connection.schema);
        let connection = file_connection.store.connection();

        let has_outdated_triggers =
            !is_already_checked && changes::is_applied(connection, &declaration).is_ok_and(|is_applied| !is_applied);
        has_outdated_triggers || snapshot::unfinished(connection).is_ok_and(|tables| !tables.is_empty())
    }

    /// Whether `declaration` is the one that was last applied, and to this `schema`.
    fn matches(&self, declaration: &CaptureDeclaration, schema: &SchemaMark) -> bool {
        self.0.lock().as_ref().is_some_and(|(applied_declaration, applied_schema)| {
            applied_declaration == declaration && applied_schema == schema
        })
    }
}

pub(super) struct ChangeCapture {
    path: PathBuf,
    hint_scope: HintScope,
    settings: SharedLiveSettings,
    applied_changes: AppliedChanges,
    declaration: Option<CaptureDeclaration>,
    phase: CapturePhase,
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
    /// Starts without a connection. A declaration that an earlier turn has applied to this `schema` needs no check.
    /// Despite the name of its type, `settings` also declares the tables to capture.
    pub(super) fn new(
        config: &OutboxConfig,
        settings: SharedLiveSettings,
        applied_changes: AppliedChanges,
        schema: &SchemaMark,
    ) -> Self {
        let (path, hint_scope) = (config.path().to_owned(), config.hint_scope.clone());
        let declaration = settings.capture_declaration(&path);
        let applied_declaration =
            declaration.as_ref().filter(|declaration| applied_changes.matches(declaration, schema));
        let phase = match applied_declaration {
            Some(declaration) if declaration.tables.is_empty() => CapturePhase::Unused,
            Some(_) => CapturePhase::Applied,
            None => CapturePhase::Unopened,
        };

        Self { path, hint_scope, settings, applied_changes, declaration, phase, last_error: String::new() }
    }

    /// Installs, repairs or removes triggers as needed. Returns true if that succeeded and the file has captured
    /// tables, so that the next poll should come soon.
    pub(super) fn poll(&mut self, file_connection: &FileConnection) -> bool {
        let declaration = self.settings.capture_declaration(&self.path);
        if declaration != self.declaration {
            self.declaration = declaration;
            self.phase = CapturePhase::Unopened;
        }

        match self.update_triggers(file_connection) {
            Ok(report) => {
                self.last_error.clear();
                self.log_report(&report);
            }
            Err(error) if error.to_string() == self.last_error => {}
            Err(error) => {
                self.last_error = error.to_string();
                let database = self.path.display();
                let hint = error.hint().render(&self.hint_scope);
                tracing::warn!(%database, %error, hint, "cannot update the capture of changes; retrying");
            }
        }

        self.last_error.is_empty() && matches!(self.phase, CapturePhase::Following(_) | CapturePhase::Applied)
    }

    /// Appends the next rows of an unfinished snapshot.
    pub(super) fn continue_snapshot(
        &mut self,
        file_connection: &mut FileConnection,
    ) -> Result<SnapshotStepOutcome, Error> {
        // A snapshot needs the follower's connection, which `poll` opens.
        if matches!(self.phase, CapturePhase::Applied)
            && !snapshot::unfinished(file_connection.store.connection())?.is_empty()
        {
            self.phase = CapturePhase::Unopened;
            self.poll(file_connection);
        }

        match &mut self.phase {
            CapturePhase::Following(follower) => follower.continue_snapshot(),
            CapturePhase::Unopened | CapturePhase::Applied | CapturePhase::Unused => Ok(SnapshotStepOutcome::Idle),
        }
    }

    /// Brings the capture triggers in line with the declaration. Opens a connection for that only when it is needed.
    fn update_triggers(&mut self, file_connection: &FileConnection) -> Result<CaptureReport, Error> {
        let Some(declaration) = &self.declaration else { return Ok(CaptureReport::default()) };

        // Triggers that an earlier turn has applied need another check only if the schema has changed since
        // `file_connection` was opened.
        if matches!(self.phase, CapturePhase::Applied)
            && file_connection.store.schema_version()? != file_connection.schema.version
        {
            self.phase = CapturePhase::Unopened;
        }
        if matches!(self.phase, CapturePhase::Unopened) {
            let connection = connection::ConnectionOptions::new(AccessMode::ReadWrite)
                .busy_timeout_ms(BUSY_TIMEOUT_MS)
                .open(&self.path)?;
            self.phase = CapturePhase::Following(Box::new(SchemaFollower::new(connection, declaration.clone())));
        }

        let CapturePhase::Following(follower) = &mut self.phase else { return Ok(CaptureReport::default()) };
        let report = follower.poll()?;

        if !self.applied_changes.matches(declaration, &file_connection.schema) {
            *self.applied_changes.0.lock() = Some((declaration.clone(), file_connection.schema.clone()));
        }

        // The poll has removed any old triggers, so the connection is no longer needed.
        if declaration.tables.is_empty() {
            self.phase = CapturePhase::Unused;
        }
        Ok(report)
    }

    fn log_report(&self, report: &CaptureReport) {
        let database = self.path.display();
        for table in &report.installed {
            tracing::info!(%database, %table, "capturing changes");
        }
        for table in &report.removed {
            tracing::info!(%database, %table, "stopped capturing changes, because the table is no longer declared");
        }

        for warning in &report.warnings {
            tracing::warn!(%database, "{}", warning.render(&self.hint_scope));
        }
        for error in &report.errors {
            tracing::error!(%database, "{error}");
        }
    }
}
