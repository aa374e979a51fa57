//! Keeps litepost from using a database with a different -wal and -shm than other programs.
//!
//! That happens when a container mounts the file without its directory. Neither side sees the other's commits, and a
//! checkpoint corrupts the database. In such a container litepost only joins a -wal and -shm that are known to be shared.
//! The evidence for another container is its mount, if that is visible, or a process that has a lock on the database while
//! none has one on our -shm. A process that waits for an exclusive lock looks the same, so the lock is no evidence if its holder is
//! known to see our files. Linux only; not a stable API.
//!
//! Invariant: once a conflict is found, litepost does not checkpoint this WAL. Only an operator removes the conflict file.

mod elsewhere;
#[cfg(target_os = "linux")]
mod mounted;
#[cfg(not(target_os = "linux"))]
mod mounted {
    pub(super) const fn is_mount(_: &std::path::Path) -> bool {
        false
    }

    pub(super) const fn has_one_link(_: &std::path::Path) -> bool {
        false
    }

    pub(super) const fn is_in_use(_: &std::path::Path) -> bool {
        false
    }
}

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, ffi};

use self::mounted::{has_one_link, is_in_use, is_mount};
use crate::error::StoreError;
use crate::ownership::wal_files;
use crate::platform::{FileId, file_id};
use crate::vfs::SqliteDescriptor;
use crate::{clock, durable};

/// Marks the refusal in a `rusqlite::Error`. SQLite itself does not use this code.
pub(crate) const REFUSED: i32 = ffi::SQLITE_CANTOPEN_DIRTYWAL;
/// What to do about a conflict, or about a database that is mounted alone.
pub const HINT: &str = "mount the database's directory in every container, not the file: `--volume /srv/shop:/data` \
    instead of `--volume /srv/shop/shop.db:/data/shop.db`; see \"In a container\" in docs/start/install.md";
/// The cause of a conflict.
pub const CONFLICT: &str = "another process uses it with a different -wal and -shm, so writing would corrupt it; this \
    happens when a container mounts the file without its directory, or a program truncates the file while it is in use";
/// The risk of a database for which [`is_mounted_alone`] is true.
pub const MOUNTED_ALONE: &str = "the file is mounted without its directory, so programs outside this container would \
    not see its rollback journal, and a crash could corrupt it";

/// The operator's promise that every program that uses a mounted database runs in this container.
const ALLOW_VARIABLE: &str = "LITEPOST_ALLOW_FILE_MOUNT";

/// A connection that is opening or closing has only the database locked, so the evidence must last this long.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(1);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Fails if a new connection in WAL mode would conflict with another process. Writes neither to the database nor to its WAL.
pub(crate) fn check_new_connection(connection: &Connection, path: &Path) -> rusqlite::Result<()> {
    let Some(database) = SqliteDescriptor::of(connection) else { return Ok(()) };
    let conflict_marker = conflict_marker_path(path);
    let [wal, shm] = wal_files(path);
    if conflict_marker.exists() {
        let reason = format!(
            "another process has used it with a different -wal and -shm, so the ones here may corrupt it (recorded in \
             {}, which stays until you recover); this happens when a container mounts the file without its directory, \
             or a program truncates the file while it is in use",
            conflict_marker.display()
        );
        return Err(refuse_connection(connection, reason));
    }

    if is_mount(path) && !is_file_mount_allowed() && !has_shared_files(connection, database, [&wal, &shm]) {
        let reason = "the file is mounted without its directory, so programs outside this container have a different \
            -wal and -shm, and writing could corrupt it";
        return Err(refuse_connection(connection, reason.to_owned()));
    }
    if is_mounted_elsewhere(path) {
        let reason = "a container mounts the file without its directory, so its programs have a different -wal and -shm, \
            and writing could corrupt it";
        return Err(refuse_connection(connection, reason.to_owned()));
    }

    // A process that has a lock on the database, but none on our -shm, may be using another -shm.
    let is_shm_shared = || {
        // The read opens the -shm. If that fails, the caller's own read reports why.
        shm.exists() && {
            let _ = connection.query_row("PRAGMA main.schema_version", [], |_| Ok(()));
            database.find_shm(&shm).is_none_or(SqliteDescriptor::has_other_user)
        }
    };
    // Any lasting lock of that kind refuses the connection. But a holder that sees our files is harmless to the WAL: it
    // may just be waiting for an exclusive lock. It is judged while it has the lock, because it may exit right
    // afterwards.
    let mut harmless_holder = None;
    let has_unshared_lock = || {
        let Some(holder_pid) = database.other_reader_pid().filter(|_| !is_shm_shared()) else { return false };
        let sees_our_files = harmless_holder == Some(holder_pid) || shares_directory(holder_pid, path);
        harmless_holder = sees_our_files.then_some(holder_pid);
        true
    };

    if stays_true(has_unshared_lock) {
        // A recorded conflict stays until an operator removes it, so record only one that has made our WAL unsafe.
        if harmless_holder.is_none() && wal.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            record_conflict(path);
        }
        return Err(refuse_connection(connection, CONFLICT.to_owned()));
    }
    Ok(())
}

/// Whether the -wal and -shm beside a mounted database are in use already, or are mounted too.
fn has_shared_files(connection: &Connection, database: SqliteDescriptor, [wal, shm]: [&Path; 2]) -> bool {
    let is_open_in_this_process = database.find_shm(shm).is_some();
    if is_open_in_this_process || is_in_use(shm) {
        return true;
    }

    let are_mounted = || is_mount(wal) && is_mount(shm);
    if !are_mounted() {
        return false;
    }

    // The last connection outside deletes them when it closes. After our first read, it is not the last.
    let _ = connection.query_row("PRAGMA main.schema_version", [], |_| Ok(()));
    are_mounted()
}

/// Whether the process `holder_pid` is known to look for the -wal and -shm where this process does.
fn shares_directory(holder_pid: i32, path: &Path) -> bool {
    !is_mount(path) && has_one_link(path) && elsewhere::is_mounted_here_or_by(holder_pid, path) == Some(false)
}

fn is_mounted_elsewhere(path: &Path) -> bool {
    !is_file_mount_allowed() && !is_mount(path) && elsewhere::is_mounted_elsewhere(path)
}

fn is_file_mount_allowed() -> bool {
    std::env::var_os(ALLOW_VARIABLE).is_some_and(|value| value == "1")
}

/// Whether the database has a rollback journal and is mounted without its directory. That is not refused, because its locks work.
#[must_use]
pub fn is_mounted_alone(connection: &Connection, path: &Path) -> bool {
    is_mount(path) && !is_file_mount_allowed() && !durable::header_says_wal(connection)
}

/// Keeps the connection from checkpointing when it closes, and returns the error that refuses it.
fn refuse_connection(connection: &Connection, reason: String) -> rusqlite::Error {
    let _ = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    rusqlite::Error::SqliteFailure(ffi::Error::new(REFUSED), Some(reason))
}

/// The error for a refusal by [`check_new_connection`].
pub(crate) fn refusal_error(path: &Path, reason: &str) -> StoreError {
    StoreError::refused(format!("{} cannot be used: {reason}", path.display()), HINT)
}

/// Whether `condition` holds at every poll of the confirmation period. Returns as soon as it does not.
fn stays_true(mut condition: impl FnMut() -> bool) -> bool {
    let mut deadline = None;
    while condition() {
        let now = clock::mono();
        if now >= *deadline.get_or_insert(now + CONFIRMATION_PERIOD) {
            return true;
        }
        std::thread::sleep(CONFIRMATION_POLL_INTERVAL);
    }
    false
}

/// The file that records a conflict. The other process may leave, but the WAL beside this file remains unsafe.
fn conflict_marker_path(database: &Path) -> PathBuf {
    let [wal, _shm] = &wal_files(database);
    crate::location::beside(wal, "-conflict")
}

fn record_conflict(database: &Path) {
    let _ = std::fs::write(conflict_marker_path(database), format!("{}: {CONFLICT}\n{HINT}\n", database.display()));
}

/// Finds a conflict that begins while a database is open. It must outlive this process's connections to the database.
#[derive(Debug)]
pub struct WalConflictWatch {
    path: PathBuf,
    wal_path: PathBuf,
    shm_path: PathBuf,
    is_mounted_alone: bool,
    database: Option<SqliteDescriptor>,
    /// The -wal that this process has open.
    wal_id: Option<FileId>,
    shm: Option<SqliteDescriptor>,
    next_mount_check_at: Instant,
    /// Set by a conflict. SQLite checkpoints when the last connection closes; this one is the last, and does not.
    last_connection: Option<rusqlite::Result<Connection>>,
}

impl WalConflictWatch {
    /// Starts watching for a process that uses this database with a different -wal and -shm.
    pub(crate) fn new(connection: &Connection, path: &Path) -> Self {
        let [wal_path, shm_path] = wal_files(path);
        Self {
            path: path.to_owned(),
            is_mounted_alone: is_mounted_alone(connection, path),
            database: SqliteDescriptor::of(connection),
            wal_id: file_id(&wal_path).ok(),
            // Looked up by each check, because a database with a rollback journal has none yet.
            shm: None,
            next_mount_check_at: clock::mono(),
            wal_path,
            shm_path,
            // Opened after a conflict, to prevent the checkpoint that SQLite runs when its last connection closes.
            last_connection: None,
        }
    }

    /// See [`is_mounted_alone`].
    #[must_use]
    pub fn is_mounted_alone(&self) -> bool {
        self.is_mounted_alone
    }

    /// Whether another process is known to have the database open in WAL mode.
    #[must_use]
    pub fn has_other_user(&self) -> bool {
        self.database.is_some_and(SqliteDescriptor::has_other_reader)
    }

    /// Whether [`WalConflictWatch::check`] has found a conflict.
    #[must_use]
    pub fn has_conflict(&self) -> bool {
        self.last_connection.is_some()
    }

    /// True if the connections must be closed without another write. Blocks for a second to confirm a suspicion.
    pub fn check(&mut self) -> bool {
        if !self.has_conflict() && self.detect_conflict() {
            // SQLite checkpoints when the last connection closes. This one will be the last, and does not.
            self.last_connection = Some(self.connect_without_checkpoint());
            record_conflict(&self.path);
        }
        self.has_conflict()
    }

    /// Whether another process appears to use the database with a different -wal and -shm.
    fn detect_conflict(&mut self) -> bool {
        let Some(database) = self.database else { return false };
        // There is no -shm with a rollback journal, but the application may switch to WAL mode.
        self.shm = self.shm.filter(|shm| shm.is_open()).or_else(|| database.find_shm(&self.shm_path));
        let Some(shm) = self.shm else { return false };
        self.wal_id = self.wal_id.or_else(|| file_id(&self.wal_path).ok());

        // A mounted database has switched to WAL mode, and nothing shows that the application uses this -shm.
        let was_mounted_alone = std::mem::take(&mut self.is_mounted_alone);
        if was_mounted_alone && !shm.has_other_user() {
            return true;
        }

        if clock::mono() >= self.next_mount_check_at {
            self.next_mount_check_at = clock::mono() + elsewhere::MOUNT_REFRESH_INTERVAL;
            if is_mounted_elsewhere(&self.path) {
                return true;
            }
        }

        // A process that locks the database but not our -shm is a conflict, unless it is known to see our files.
        let are_our_files_in_place =
            || shm.is_at(&self.shm_path) && file_id(&self.wal_path).is_ok_and(|id| Some(id) == self.wal_id);
        let is_harmless = |holder_pid| are_our_files_in_place() && shares_directory(holder_pid, &self.path);
        stays_true(|| {
            database.other_reader_pid().is_some_and(|holder_pid| !shm.has_other_user() && !is_harmless(holder_pid))
        })
    }

    fn connect_without_checkpoint(&self) -> rusqlite::Result<Connection> {
        let connection = Connection::open_with_flags(&self.path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        // Takes the shared lock, even if the content is unreadable by now.
        let _ = connection.query_row("PRAGMA main.schema_version", [], |_| Ok(()));
        Ok(connection)
    }
}
