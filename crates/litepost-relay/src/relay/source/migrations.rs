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
use crate::relay::unrouted::UnroutedRetention;
use crate::stores::stamps::FileStamps;

/// A migration seems over after this long without a write.
const QUIET: Duration = Duration::from_millis(500);
/// How many times that is awaited, since the application may never pause.
const QUIET_WAITS_MAX: u32 = 10;
/// A new file that was written this recently may be in its first migration.
const RECENT: Duration = Duration::from_secs(1);

impl SourceTask {
    /// Delays writes while the file is open. It remembers the schema between turns.
    pub(super) fn migration_guard(&mut self) -> Arc<MigrationGuard> {
        Arc::clone(self.between.migrations.get_or_insert_with(|| {
            let (end, settings, path) = (self.end.clone(), self.unrouted.clone(), self.config.path.clone());
            MigrationGuard::new(move || !end.is_cancelled() && !has_captured_tables(&settings, &path))
        }))
    }

    /// Waits before a pattern's file is opened, if it is new or its replica's triggers are outdated.
    pub(super) async fn wait_for_migration(&self) {
        if self.until_idle || self.config.tenant.is_none() {
            return;
        }
        let (path, mut seen) = (self.config.path.clone(), FileStamps::of(&self.config.path));
        let has_replica = self.replicas().next().is_some();
        let is_recent = seen.database.iter().chain(&seen.wal).any(|(.., at)| at.elapsed().unwrap_or_default() < RECENT);
        let may_be_new = is_recent && !has_captured_tables(&self.unrouted, &path);
        if !has_replica && !may_be_new {
            return;
        }
        let is_ready = move || {
            connection::open(&path, AccessMode::ReadOnly).is_ok_and(|open| {
                (!has_replica || SchemaWatcher::is_installed(&open).unwrap_or(false))
                    && (!may_be_new || marked(&open, &path).is_ok_and(|mark| mark != CopyStatus::Not))
            })
        };
        // SQLite deletes the -wal of an empty file that it opens.
        if seen.database.is_some() && read_closed_file(is_ready).await == Some(true) {
            return;
        }
        for _ in 0..QUIET_WAITS_MAX {
            self.end.run_until_cancelled(tokio::time::sleep(QUIET)).await;
            if std::mem::replace(&mut seen, FileStamps::of(&self.config.path)) == seen {
                return;
            }
        }
    }
}

fn has_captured_tables(settings: &UnroutedRetention, path: &Path) -> bool {
    settings.capture_declaration(path).is_some_and(|declared| !declared.tables.is_empty())
}
