//! Delays a relay's writes to a file while the application migrates it.
//!
//! A migration is a run of transactions that read before they write, and any commit in between fails one. Invariant: a file's
//! writes wait for at most a quarter of the time, in addition to their usual waits for readers.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use rusqlite::{Connection, ffi};

use super::{ReaderWaitBudget, is_wal};
use crate::platform::{FileId, file_id};
use crate::vfs::{self, SqliteDescriptor};
use crate::{busy, clock};

/// A migration is over after this long with neither a commit nor a current reader.
const QUIET: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(5);
const PARTS_OF_LEASE: u32 = 3;
const PAUSE: Duration = Duration::from_millis(5);

/// By the path of the database. A relay writes to a file from several threads and connections.
static GUARDS: Mutex<BTreeMap<String, Weak<MigrationGuard>>> = Mutex::new(BTreeMap::new());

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
        let budget = ReaderWaitBudget { limit: WAIT_MAX, spent: Duration::ZERO, at: None };
        Arc::new(Self {
            may_wait: Box::new(may_wait),
            state: Mutex::new(GuardState { file: None, schema: None, budget }),
        })
    }

    /// To be called whenever the file is opened. A change of its schema since the last time counts as a migration.
    pub fn watch(self: &Arc<Self>, connection: &Connection) {
        let (Some(path), mut state) = (connection.path(), lock(&self.state)) else { return };
        let file = file_of(connection);
        if std::mem::replace(&mut state.file, file) != file {
            state.schema = read_schema(connection, None);
        }
        let mut guards = lock(&GUARDS);
        if guards.insert(path.to_owned(), Arc::downgrade(self)).is_none() && guards.len().is_power_of_two() {
            guards.retain(|_, guard| guard.strong_count() > 0);
        }
    }

    pub(super) fn of(connection: &Connection) -> Option<Arc<Self>> {
        lock(&GUARDS).get(connection.path()?)?.upgrade()
    }

    pub(super) fn limit_for_lease(&self, lease: Duration) {
        let budget = &mut lock(&self.state).budget;
        budget.limit = budget.limit.min(lease / PARTS_OF_LEASE);
    }

    /// Whether a migration has begun, or another thread may be waiting for one. Does not block.
    pub(super) fn may_be_migrating(&self, connection: &Connection) -> bool {
        self.state.try_lock().map_or(true, |mut state| state.has_new_schema(connection))
    }

    /// Waits if the application has changed the schema. Fails if the file has lost its name meanwhile.
    pub(super) fn wait(&self, connection: &Connection) -> rusqlite::Result<()> {
        let called_at = clock::mono();
        let mut state = lock(&self.state);
        if state.has_new_schema(connection) {
            let began = clock::mono();
            let deadline = began + state.budget.left(began);
            let (mut active_at, mut seen) = (began, None);
            while clock::mono() < deadline && (self.may_wait)() {
                let version = idle_data_version(connection);
                if std::mem::replace(&mut seen, version) != version || version.is_none() {
                    active_at = clock::mono();
                } else if clock::mono() >= active_at + QUIET {
                    break;
                }
                std::thread::sleep(PAUSE);
            }
            state.budget = state.budget.after_wait(began, clock::mono());
            state.schema = read_schema(connection, None).or(state.schema);
        }
        if clock::mono() >= called_at + PAUSE && file_of(connection) != state.file {
            let message = "the database was moved or replaced".to_owned();
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_READONLY_DBMOVED), Some(message)));
        }
        Ok(())
    }
}

impl GuardState {
    fn has_new_schema(&mut self, connection: &Connection) -> bool {
        let Some((version, digest)) = read_schema(connection, self.schema) else { return false };
        let is_new = self.schema.is_some_and(|(_, known)| known != digest);
        if !is_new {
            self.schema = Some((version, digest));
        }
        is_new
    }
}

fn file_of(connection: &Connection) -> Option<FileId> {
    file_id(Path::new(connection.path()?)).ok()
}

/// The schema's version, and a digest without litepost's own objects, which relays change. `None` while the file is locked.
fn read_schema(connection: &Connection, known: Option<(i64, u64)>) -> Option<(i64, u64)> {
    let version = read(connection, "PRAGMA main.schema_version")?;
    known.filter(|(known, _)| *known == version).or_else(|| {
        let sql = "SELECT CAST(group_concat(rootpage || sql) AS BLOB) FROM main.sqlite_schema WHERE name NOT GLOB 'litepost_*'";
        let mut hasher = DefaultHasher::new();
        read::<Option<Vec<u8>>>(connection, sql)?.hash(&mut hasher);
        Some((version, hasher.finish()))
    })
}

/// A number that changes with each commit; `None` while another connection reads the newest state.
fn idle_data_version(connection: &Connection) -> Option<i64> {
    let has_reader = if busy::without_waiting(|| is_wal(connection)).ok()? {
        vfs::has_current_reader(connection)
    } else {
        SqliteDescriptor::of(connection).is_some_and(SqliteDescriptor::has_other_reader)
    };
    if has_reader { None } else { read(connection, "PRAGMA main.data_version") }
}

fn read<T: rusqlite::types::FromSql>(connection: &Connection, sql: &str) -> Option<T> {
    busy::without_waiting(|| connection.prepare_cached(sql)?.query_row([], |row| row.get(0))).ok()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
