//! Tells when a migration seems to be over.
//!
//! A write of ours would fail a migration's next transaction if that reads before it writes, as Django's do: SQLite does
//! not let such a transaction wait for the lock. So a running relay reinstalls triggers only after a pause.

use std::time::Duration;

use litepost_core::Millis;
use litepost_store::clock;
use rusqlite::Connection;
use tokio_util::sync::CancellationToken;

use super::capture::schema_version;
use crate::Error;

const NO_COMMIT_MS: i64 = 500;
/// For an application that keeps writing.
const NO_SCHEMA_CHANGE_MS: i64 = 1_000;
const MAX_WAIT_MS: i64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts with the first check.
#[derive(Debug, Default)]
pub(super) struct QuietPeriodWait(Option<ObservedActivity>);

#[derive(Debug)]
struct ObservedActivity {
    schema_version: i64,
    data_version: i64,
    started_at: Millis,
    schema_changed_at: Millis,
    committed_at: Millis,
}

impl QuietPeriodWait {
    /// Whether commits or schema changes have paused, or the wait has reached its limit. After `true`, the next call
    /// starts a new wait.
    pub(super) fn poll_is_over(&mut self, connection: &Connection) -> Result<bool, Error> {
        let data_version: i64 = connection.pragma_query_value(Some("main"), "data_version", |row| row.get(0))?;
        let schema_version = schema_version(connection)?;
        let now = clock::mono();

        let activity = self.0.get_or_insert(ObservedActivity {
            schema_version,
            data_version,
            started_at: now,
            schema_changed_at: now,
            committed_at: now,
        });
        let has_schema_changed = schema_version != activity.schema_version;
        if has_schema_changed {
            activity.schema_changed_at = now;
        }
        if has_schema_changed || data_version != activity.data_version {
            activity.schema_version = schema_version;
            activity.data_version = data_version;
            activity.committed_at = now;
        }

        let is_over = now.since(activity.committed_at) >= NO_COMMIT_MS
            || now.since(activity.schema_changed_at) >= NO_SCHEMA_CHANGE_MS
            || now.since(activity.started_at) >= MAX_WAIT_MS;
        if is_over {
            self.0 = None;
        }
        Ok(is_over)
    }
}

/// Blocks until there is a pause, or `stop` is cancelled.
pub(super) fn wait_for_migration_end(connection: &Connection, stop: &CancellationToken) -> Result<(), Error> {
    let mut quiet_period = QuietPeriodWait::default();
    while !stop.is_cancelled() && !quiet_period.poll_is_over(connection)? {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
