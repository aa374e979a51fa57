//! Opens the application's database with the settings that litepost needs, without changing the file.
//!
//! Invariant: nothing here changes a persistent property of the file (`journal_mode`, `page_size`, `user_version`,
//! `auto_vacuum`, `encoding` …); settings last only as long as the connection. The exceptions, [`enable_wal`] and
//! [`found_file`], are for files that belong to litepost alone.

use std::ffi::CStr;
use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, ffi};

use crate::error::{ErrorContext as _, StoreError, code_and_message};
use crate::{busy, clock};

#[doc(hidden)]
pub use crate::busy::on_busy_timeout;

/// What the connection may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessMode {
    /// Read and write.
    ReadWrite,
    /// Read only: SQLite itself refuses every write.
    ReadOnly,
}

/// Frames after which our own writers checkpoint inline when no relay does it for them. SQLite's default of 1,000
/// makes every commit that meets it a p99.9 of milliseconds.
const AUTOCHECKPOINT_FRAMES: u32 = 4_000;

/// The default time to wait for a lock, milliseconds.
pub const DEFAULT_BUSY_TIMEOUT_MS: u32 = 10_000;

/// Opens a database with the defaults; a file that does not exist is an error.
pub fn open(path: impl AsRef<Path>, access: AccessMode) -> Result<Connection, StoreError> {
    ConnectionOptions::new(access).open(path)
}

/// How to open a database.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOptions {
    access: AccessMode,
    create: bool,
    busy_timeout_ms: u32,
    uses_reserve: bool,
}

impl ConnectionOptions {
    /// The defaults.
    #[must_use]
    pub const fn new(access: AccessMode) -> Self {
        Self { access, create: false, busy_timeout_ms: DEFAULT_BUSY_TIMEOUT_MS, uses_reserve: false }
    }

    /// Whether a file that does not exist is made.
    #[must_use]
    pub const fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// How long to wait for a lock, milliseconds; rounded up to the next power of two, at most 524,288.
    #[must_use]
    pub const fn busy_timeout_ms(mut self, busy_timeout_ms: u32) -> Self {
        self.busy_timeout_ms = busy_timeout_ms;
        self
    }

    /// Lets the connection write on a full disk, see [`crate::reserve`]. Never for a producer.
    pub(crate) const fn use_reserve(mut self) -> Self {
        self.uses_reserve = true;
        self
    }

    /// Opens `path`.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Connection, StoreError> {
        let path = path.as_ref();
        let writable = self.access == AccessMode::ReadWrite;
        let patience = busy::handler(self.busy_timeout_ms);
        self.check_path(path, writable)?;
        let opening = |error: rusqlite::Error| {
            let (code, message) = code_and_message(&error);
            crate::error::from_open(path, code, &message)
        };
        let vfs = self.uses_reserve.then(crate::reserve::vfs::register).flatten();
        let connected = match (writable, self.create) {
            (true, true) => {
                connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE, vfs, patience)
            }
            (true, false) => connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE, vfs, patience),
            (false, _) => open_to_read(path, patience),
        };
        let connection = connected.map_err(opening)?;
        // The first read is what tells a database from something else.
        connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).map_err(opening)?;
        // SQLite opens a file it may not write to as read-only without a word.
        if writable && connection.is_readonly("main").map_err(opening)? {
            return Err(StoreError::CannotOpen { path: path.to_owned(), reason: "the file is not writable".into() });
        }
        connection.pragma_update(None, "wal_autocheckpoint", AUTOCHECKPOINT_FRAMES).map_err(opening)?;
        Ok(connection)
    }

    /// Gives a specific error where SQLite would report "unable to open database file".
    fn check_path(self, path: &Path, writable: bool) -> Result<(), StoreError> {
        if crate::location::is_postgres(path) {
            return Err(crate::location::needs_sqlite());
        }
        match std::fs::metadata(path) {
            Ok(found) if found.is_file() => Ok(()),
            Ok(_) => Err(StoreError::NotAFile { path: path.to_owned() }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                if self.create && writable {
                    return Ok(());
                }
                Err(StoreError::Missing { path: path.to_owned() })
            }
            Err(error) => Err(StoreError::CannotOpen { path: path.to_owned(), reason: error.to_string() }),
        }
    }
}

/// Opens a database to read from; every write through it is refused. `patience` is the busy handler.
///
/// With a rollback journal, a read-only connection occasionally fails beside a writer: a journal that disappears between
/// two checks is taken for one left by a crash, which only a writable connection can roll back
/// (`SQLITE_READONLY_ROLLBACK`). Such a file is therefore opened for writing where that is allowed, and set to
/// `query_only`. SQLite then rolls back a transaction that a crash left unfinished, as it does for any writable connection.
pub fn open_to_read(path: &Path, patience: fn(i32) -> bool) -> rusqlite::Result<Connection> {
    let reader = connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY, None, patience)?;
    match reader.query_row("PRAGMA main.journal_mode", [], |row| row.get::<_, String>(0)) {
        Ok(mode) if mode != "wal" => {}
        Err(error) if error.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_READONLY_ROLLBACK) => {}
        Ok(_) => return Ok(reader),
        Err(error) => return Err(error),
    }
    drop(reader);
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE, None, patience)?;
    connection.pragma_update(None, "query_only", true)?;
    Ok(connection)
}

fn connect(
    path: &Path,
    flags: OpenFlags,
    vfs: Option<&CStr>,
    patience: fn(i32) -> bool,
) -> rusqlite::Result<Connection> {
    // NOMUTEX: a connection stays on one thread at a time by its type. No URI: a file name is a file name.
    let mut connection = crate::ownership::open_with_vfs(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX, vfs)?;
    connection.busy_handler(Some(patience))?;
    crate::platform::use_full_sync(&connection)?;
    #[cfg(test)]
    crate::plans::watch(&mut connection);
    Ok(connection)
}

/// The journal mode of the file, in lower case: `wal`, `delete`, `truncate`, `persist`, `memory`, `off`.
pub fn journal_mode(connection: &Connection) -> Result<String, StoreError> {
    connection.query_row("PRAGMA main.journal_mode", [], |row| row.get(0)).doing("reading the journal mode")
}

/// The page size of the file, in bytes.
pub fn page_bytes(connection: &Connection) -> Result<i64, StoreError> {
    connection.query_row("PRAGMA main.page_size", [], |row| row.get(0)).doing("reading the page size")
}

/// The connection's `synchronous` level, from 0 (off) to 3 (extra).
pub fn synchronous(connection: &Connection) -> Result<i64, StoreError> {
    connection.query_row("PRAGMA main.synchronous", [], |row| row.get(0)).doing("reading the synchronous level")
}

/// Switches the file to WAL permanently, and returns the resulting journal mode. Only for files that belong to litepost
/// alone: an application chooses the journal mode of its own database.
pub fn enable_wal(connection: &Connection) -> Result<String, StoreError> {
    // SQLite does not call the busy handler for this one.
    let deadline = clock::mono() + Duration::from_millis(u64::from(DEFAULT_BUSY_TIMEOUT_MS));
    loop {
        let asked = connection.query_row("PRAGMA main.journal_mode = WAL", [], |row| row.get(0));
        match asked.doing("switching the journal mode") {
            Err(StoreError::Busy { .. }) if clock::mono() < deadline => std::thread::sleep(Duration::from_millis(1)),
            other => return other,
        }
    }
}

/// How much of its file a connection keeps in memory. Nothing in the file changes.
pub(crate) fn keep_pages(connection: &Connection, kib: usize) -> Result<(), StoreError> {
    let kib = i64::try_from(kib).unwrap_or(i64::MAX);
    connection.pragma_update(None, "cache_size", -kib).doing("opening the database")
}

/// Enables incremental vacuum on a new, still empty file that belongs to litepost alone, so that the space that pruning
/// frees can be returned to the file system in small steps.
pub fn found_file(connection: &Connection) -> Result<(), StoreError> {
    connection.pragma_update(Some("main"), "auto_vacuum", "INCREMENTAL").doing("creating the database")
}

/// One plan for all values, for a connection that runs nothing but statements of ours. By itself SQLite compiles a statement anew whenever
/// a value is bound to its `LIMIT ?`, and nearly all that a relay runs has one. An application's statements may need what is lost:
/// an index that serves some values only.
pub(crate) fn plan_once(connection: &Connection) -> Result<(), StoreError> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map(drop).doing("opening the database")
}

/// Sets how long the connection waits for a lock.
pub(crate) fn set_patience(connection: &mut Connection, busy_timeout_ms: u32) -> rusqlite::Result<()> {
    connection.busy_handler(Some(busy::handler(busy_timeout_ms)))
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    #[test]
    fn a_statement_is_compiled_once_whatever_its_limit() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        let compiled_anew = |connection: &Connection| {
            let mut statement = connection.prepare("SELECT name FROM sqlite_schema LIMIT ?1").expect("a statement");
            for limit in 1..=3 {
                statement.query_map([limit], |_| Ok(())).expect("rows").for_each(drop);
            }
            statement.get_status(StatementStatus::RePrepare)
        };
        let connection = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).expect("a file");
        assert!(compiled_anew(&connection) > 0, "as SQLite is by itself");
        plan_once(&connection).expect("told");
        assert_eq!(compiled_anew(&connection), 0);
    }

    /// What a crash in the middle of a commit leaves behind, and what a reader takes a journal for that is just being deleted.
    #[test]
    fn a_journal_that_is_to_be_rolled_back_keeps_no_reader_out() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name);
        let writer = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(path("shop.db")).expect("a file");
        writer
            .execute_batch(
                "CREATE TABLE orders (id INTEGER PRIMARY KEY, note TEXT);
                 WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100)
                 INSERT INTO orders SELECT i, printf('%.*c', 1000, 'a') FROM n;
                 PRAGMA cache_size = 1;
                 BEGIN;
                 UPDATE orders SET note = printf('%.*c', 1000, 'b');",
            )
            .expect("a transaction that has written to the file");
        for (from, to) in [("shop.db", "crashed.db"), ("shop.db-journal", "crashed.db-journal")] {
            std::fs::copy(path(from), path(to)).expect("a copy");
        }
        let reader = open(path("crashed.db"), AccessMode::ReadOnly).expect("a reader");
        let torn = reader.query_row("SELECT count(*) FROM orders WHERE note LIKE 'b%'", [], |row| row.get::<_, i64>(0));
        assert_eq!(torn, Ok(0));
        // Nor does one that comes later: the connection to a file that is whole may roll back, too, and do nothing else.
        drop(writer);
        for reader in [reader, open(path("shop.db"), AccessMode::ReadOnly).expect("a reader")] {
            assert_eq!(reader.is_readonly("main"), Ok(false));
            let refused = reader.execute("DELETE FROM orders", []).expect_err("it may only read");
            assert_eq!(refused.sqlite_error_code(), Some(rusqlite::ErrorCode::ReadOnly));
        }
    }

    #[test]
    fn a_connection_keeps_as_much_of_its_file_as_it_is_told_and_the_file_learns_nothing_of_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        let open = || ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).expect("a file");
        let kept = |connection: &Connection| -> i64 {
            connection.query_row("PRAGMA cache_size", [], |row| row.get(0)).expect("a size")
        };
        let (told, other) = (open(), open());
        told.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY)").expect("a table");
        let usual = kept(&other);
        for kib in [0, 64, 2_000] {
            keep_pages(&told, kib).expect("told");
            assert_eq!(kept(&told), -i64::try_from(kib).expect("small"), "negative: KiB and not pages");
        }
        assert_eq!((kept(&other), kept(&open())), (usual, usual));
    }
}
