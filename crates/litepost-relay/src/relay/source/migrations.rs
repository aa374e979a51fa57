//! Lets the application's migration of a file finish. The relay's writes would fail one whose transactions read first.
//!
//! Invariant: captured tables cause no wait, because a rebuilt table loses its events until its triggers return.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost::incarnation::{CopyStatus, marked};
use litepost::write_lock::MigrationGuard;
use litepost_replicate::SchemaWatcher;

use super::SourceTask;
use super::closed::read_closed_file;
use crate::relay::live_settings::SharedLiveSettings;
use crate::stores::stamps::FileStamps;

/// A migration seems over after this long without a write.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// How many times that is awaited, since the application may never pause.
const QUIET_WAITS_MAX: u32 = 10;
/// A new file that was written this recently may be in its first migration.
const RECENT_WRITE_AGE: Duration = Duration::from_secs(1);

impl SourceTask {
    /// The guard that delays the relay's writes while the application migrates the open file. It is created once, so
    /// that it remembers the schema between turns.
    pub(super) fn migration_guard(&mut self) -> Arc<MigrationGuard> {
        let guard = self.between.migration_guard.get_or_insert_with(|| {
            let task_stop = self.end.clone();
            let live_settings = self.live_settings.clone();
            let path = self.config.path().to_owned();

            // A captured table that was rebuilt loses its events until the relay restores its triggers.
            let may_wait = move || !task_stop.is_cancelled() && !has_captured_tables(&live_settings, &path);
            MigrationGuard::new(may_wait)
        });
        Arc::clone(guard)
    }

    /// Waits for a pause in the writes to a tenant's file that the application may be migrating: one that is new, or
    /// whose replica's triggers are outdated.
    pub(super) async fn wait_for_migration(&self) {
        let is_drain = self.until_idle;
        if is_drain || self.config.tenant.is_none() {
            return;
        }

        let path = self.config.path().to_owned();
        let mut stamps = FileStamps::of(self.config.path());
        let has_replica = self.replicas().next().is_some();
        let was_just_written = stamps
            .database
            .iter()
            .chain(&stamps.wal)
            .any(|(.., modified_at)| modified_at.elapsed().unwrap_or_default() < RECENT_WRITE_AGE);
        let live_settings = &self.live_settings;
        // Change capture must not wait, because a table loses its events until the relay installs its triggers.
        let may_be_new = was_just_written && !has_captured_tables(live_settings, &path);
        if !has_replica && !may_be_new {
            return;
        }

        let is_ready = move || {
            connection::open(&path, AccessMode::ReadOnly).is_ok_and(|connection| {
                let has_current_triggers = || SchemaWatcher::is_installed(&connection).unwrap_or(false);
                // A relay marks the file before it delivers from it; `Not` means that there is no mark.
                let was_delivered_from = || marked(&connection, &path).is_ok_and(|status| status != CopyStatus::Not);
                (!has_replica || has_current_triggers()) && (!may_be_new || was_delivered_from())
            })
        };
        // An empty file is not opened, because SQLite would delete its -wal.
        let has_content = stamps.database.is_some();
        if has_content && read_closed_file(is_ready).await == Some(true) {
            return;
        }

        for _ in 0..QUIET_WAITS_MAX {
            self.end.run_until_cancelled(tokio::time::sleep(QUIET_PERIOD)).await;
            let new_stamps = FileStamps::of(self.config.path());
            if new_stamps == stamps {
                return;
            }
            stamps = new_stamps;
        }
    }
}

fn has_captured_tables(settings: &SharedLiveSettings, path: &Path) -> bool {
    settings.capture_declaration(path).is_some_and(|declaration| !declaration.tables.is_empty())
}
