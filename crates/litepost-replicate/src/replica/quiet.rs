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
const AT_MOST_MS: i64 = 10_000;
const POLL: Duration = Duration::from_millis(50);

/// Starts with the first check.
#[derive(Debug, Default)]
pub(super) struct QuietPeriodWait(Option<ObservedActivity>);

#[derive(Debug)]
struct ObservedActivity {
    /// `schema_version` and `data_version`.
    versions: (i64, i64),
    started: Millis,
    altered: Millis,
    committed: Millis,
}

impl QuietPeriodWait {
    /// Looks at the database. After `true`, the next call starts a new wait.
    pub(super) fn has_come(&mut self, connection: &Connection) -> Result<bool, Error> {
        let data: i64 = connection.pragma_query_value(Some("main"), "data_version", |row| row.get(0))?;
        let (versions, now) = ((schema_version(connection)?, data), clock::mono());
        let seen = self.0.get_or_insert(ObservedActivity { versions, started: now, altered: now, committed: now });
        if versions.0 != seen.versions.0 {
            seen.altered = now;
        }
        if versions != seen.versions {
            (seen.versions, seen.committed) = (versions, now);
        }
        let has_come = now.since(seen.committed) >= NO_COMMIT_MS
            || now.since(seen.altered) >= NO_SCHEMA_CHANGE_MS
            || now.since(seen.started) >= AT_MOST_MS;
        if has_come {
            self.0 = None;
        }
        Ok(has_come)
    }
}

/// Blocks until there is a pause, or `stop` is cancelled.
pub(super) fn wait(connection: &Connection, stop: &CancellationToken) -> Result<(), Error> {
    let mut quiet = QuietPeriodWait::default();
    while !stop.is_cancelled() && !quiet.has_come(connection)? {
        std::thread::sleep(POLL);
    }
    Ok(())
}
