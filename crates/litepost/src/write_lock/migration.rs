//! Delays a relay's writes to a file while the application migrates it.
//!
//! A migration is a run of transactions that read before they write, and any commit in between fails one. Invariant: a file's
//! writes wait for at most a quarter of the time, in addition to their usual waits for readers.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rusqlite::{Connection, ffi};

use super::{ReaderWaitBudget, is_wal};
use crate::platform::{FileId, file_id};
use crate::vfs::{self, SqliteDescriptor};
use crate::{busy, clock};

/// A migration is over after this long with neither a commit nor a current reader.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(5);
const LEASE_SHARE_DIVISOR: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// By the path of the database. A relay writes to a file from several threads and connections.
static GUARDS_BY_PATH: Mutex<BTreeMap<String, Weak<MigrationGuard>>> = Mutex::new(BTreeMap::new());

/// While it exists, [`super::begin`] waits for migrations of its file, in every connection of this process.
pub struct MigrationGuard {
    may_wait: Box<dyn Fn() -> bool + Send + Sync>,
    /// Locked during a wait, so that the other threads wait too.
    state: Mutex<GuardState>,
}

struct GuardState {
    file: Option<FileId>,
    /// The version and the digest of the schema that needs no wait.
    schema: Option<(i64, u64)>,
    budget: ReaderWaitBudget,
}

impl MigrationGuard {
    /// A wait is skipped, or ends, when `may_wait` returns false.
    pub fn new(may_wait: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        let budget = ReaderWaitBudget { limit: MAX_WAIT, spent: Duration::ZERO, last_wait_end: None };
        Arc::new(Self {
            may_wait: Box::new(may_wait),
            state: Mutex::new(GuardState { file: None, schema: None, budget }),
        })
    }

    /// Registers this guard for the connection's file, so that this process's writes wait for the application's
    /// migrations. Call it whenever the file is opened: a schema change since the last time counts as a migration.
    pub fn watch(self: &Arc<Self>, connection: &Connection) {
        let path = connection.path();
        let mut state = self.state.lock();
        let Some(path) = path else { return };

        // Another file's schema is a new baseline, not a migration.
        let file = database_file_id(connection);
        let previous_file = std::mem::replace(&mut state.file, file);
        if previous_file != file {
            let cached_schema = None;
            state.schema = read_schema(connection, cached_schema);
        }

        let mut guards = GUARDS_BY_PATH.lock();
        let is_new_path = guards.insert(path.to_owned(), Arc::downgrade(self)).is_none();
        // Remove dropped guards only now and then, because that scans the whole map.
        if is_new_path && guards.len().is_power_of_two() {
            guards.retain(|_, guard| guard.strong_count() > 0);
        }
    }

    pub(super) fn of(connection: &Connection) -> Option<Arc<Self>> {
        GUARDS_BY_PATH.lock().get(connection.path()?)?.upgrade()
    }

    pub(super) fn limit_for_lease(&self, lease_time: Duration) {
        let budget = &mut self.state.lock().budget;
        budget.limit = budget.limit.min(lease_time / LEASE_SHARE_DIVISOR);
    }

    /// Whether a migration has begun, or another thread may be waiting for one. Does not block.
    pub(super) fn may_be_migrating(&self, connection: &Connection) -> bool {
        self.state.try_lock().is_none_or(|mut state| state.has_new_schema(connection))
    }

    /// If the application has changed the schema, waits for the rest of its migration, which a commit by the relay
    /// could make fail. Gives up when the time budget for waits is spent. Fails if the file was moved or replaced
    /// meanwhile.
    pub(super) fn wait_for_migration(&self, connection: &Connection) -> rusqlite::Result<()> {
        let called_at = clock::mono();
        let mut state = self.state.lock();

        if state.has_new_schema(connection) {
            let started_at = clock::mono();
            let deadline = started_at + state.budget.remaining(started_at);
            let mut last_activity_at = started_at;
            let mut last_version = None;

            // The migration is over after a quiet period with neither a commit nor a reader.
            while clock::mono() < deadline && (self.may_wait)() {
                let version = data_version_unless_in_use(connection);
                let previous_version = std::mem::replace(&mut last_version, version);
                let is_in_use = version.is_none();
                if previous_version != version || is_in_use {
                    last_activity_at = clock::mono();
                } else if clock::mono() >= last_activity_at + QUIET_PERIOD {
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }

            state.budget = state.budget.after_wait(started_at, clock::mono());
            let cached_schema = None;
            state.schema = read_schema(connection, cached_schema).or(state.schema);
        }

        // The wait may also have been for another thread that held `state`.
        let has_waited = clock::mono() >= called_at + POLL_INTERVAL;
        if has_waited && database_file_id(connection) != state.file {
            let message = "the database was moved or replaced".to_owned();
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_READONLY_DBMOVED), Some(message)));
        }
        Ok(())
    }
}

impl GuardState {
    /// Whether the application's schema differs from the recorded one. If not, records its version, which saves
    /// computing the digest next time.
    fn has_new_schema(&mut self, connection: &Connection) -> bool {
        let Some((version, digest)) = read_schema(connection, self.schema) else { return false };
        let is_new = self.schema.is_some_and(|(_, recorded_digest)| recorded_digest != digest);
        if !is_new {
            self.schema = Some((version, digest));
        }
        is_new
    }
}

fn database_file_id(connection: &Connection) -> Option<FileId> {
    file_id(Path::new(connection.path()?)).ok()
}

/// The schema's version, and a digest without litepost's own objects, which relays change. `None` while the file is
/// locked. `cached_schema` is an earlier result, which is reused if the version is the same.
fn read_schema(connection: &Connection, cached_schema: Option<(i64, u64)>) -> Option<(i64, u64)> {
    let version = query_without_waiting(connection, "PRAGMA main.schema_version")?;
    cached_schema.filter(|(cached_version, _)| *cached_version == version).or_else(|| {
        let sql = "SELECT CAST(group_concat(rootpage || sql) AS BLOB) FROM main.sqlite_schema WHERE name NOT GLOB 'litepost_*'";
        let mut hasher = DefaultHasher::new();
        let definitions: Option<Vec<u8>> = query_without_waiting(connection, sql)?;
        definitions.hash(&mut hasher);
        Some((version, hasher.finish()))
    })
}

/// A number that changes with each commit; `None` while another connection reads the newest state.
fn data_version_unless_in_use(connection: &Connection) -> Option<i64> {
    let has_reader = if busy::without_waiting(|| is_wal(connection)).ok()? {
        vfs::has_current_reader(connection)
    } else {
        SqliteDescriptor::of(connection).is_some_and(SqliteDescriptor::has_other_reader)
    };
    if has_reader { None } else { query_without_waiting(connection, "PRAGMA main.data_version") }
}

fn query_without_waiting<T: rusqlite::types::FromSql>(connection: &Connection, sql: &str) -> Option<T> {
    busy::without_waiting(|| connection.prepare_cached(sql)?.query_row([], |row| row.get(0))).ok()
}
