//! Makes committed transactions survive a power cut, through the file handle that SQLite itself has open.
//!
//! Called by the log reader before a batch leaves and by settle for exceptions. Invariant: the database, the WAL and the
//! -shm are never opened here. Closing a second handle would drop SQLite's POSIX locks on them
//! (<https://sqlite.org/howtocorrupt.html>, 2.2), so the sync goes through `sqlite3_file_control`.
#![allow(unsafe_code, reason = "SQLite hands out its file handle as a raw pointer")]

use std::ffi::{c_int, c_void};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::ptr;

use rusqlite::{Connection, ffi};

use crate::cached::CachedStatements as _;
use crate::error::StoreError;
use crate::failpoint::{self, Failpoint};
use crate::platform;

const DOING: &str = "making the log durable";

/// Syncs what `make_durable` found committed.
#[derive(Debug, Default)]
pub struct WalSyncer {
    /// The directory was synced once under WAL: the -wal file stays the same file from then on.
    directory_synced: bool,
}

impl WalSyncer {
    /// Makes the events and rows that `connection` can see durable, before they leave this machine.
    pub fn sync_read(&mut self, connection: &Connection) -> Result<(), StoreError> {
        failpoint::pass(Failpoint::ReadBeforeSync, DOING)?;
        self.sync(connection)?;
        failpoint::pass(Failpoint::ReadAfterSync, DOING)
    }

    /// Makes everything that `connection` can see durable.
    ///
    /// Under WAL that is one sync of the -wal. What has left the WAL already was synced by the checkpoint that moved it
    /// (unless the application runs with `synchronous=OFF`, which asks for just that). In rollback mode the database
    /// file is synced, and its directory, since there the unlinking of the journal is the commit; or the journal, where it is
    /// kept and its truncation, or the end of its header, is the commit.
    pub(crate) fn sync(&mut self, connection: &Connection) -> Result<(), StoreError> {
        // The WAL is open only after a first read; and a file can change its mode under an idle connection.
        let wal = connection
            .required_row(DOING, "PRAGMA main.journal_mode", [], |row| Ok(row.get_ref(0)?.as_str()? == "wal"))?;
        connection.required_row(DOING, "SELECT 1 FROM main.sqlite_schema LIMIT 1", [], |_| Ok(()))?;
        let handle = if wal { ffi::SQLITE_FCNTL_JOURNAL_POINTER } else { ffi::SQLITE_FCNTL_FILE_POINTER };
        sync_handle(connection, handle)?;
        if !wal {
            sync_journal(connection)?;
        }
        if !(wal && self.directory_synced) {
            sync_directory(connection)?;
        }
        self.directory_synced = wal;
        Ok(())
    }
}

/// Syncs the database file itself, whatever its journal.
pub(crate) fn sync_database(connection: &Connection) -> Result<(), StoreError> {
    sync_handle(connection, ffi::SQLITE_FCNTL_FILE_POINTER)
}

/// Whether the database's header says WAL. Unlike a query, this creates no -wal and no -shm.
pub(crate) fn header_says_wal(connection: &Connection) -> bool {
    const READ_VERSION_OFFSET: i64 = 19;
    let (mut file, mut version) = (ptr::null_mut::<ffi::sqlite3_file>(), 0_u8);
    // SAFETY: as in `sync_handle`. `xRead` writes one byte to `version`, which is zero if the file is shorter.
    unsafe {
        let out = ptr::from_mut(&mut file).cast::<c_void>();
        ffi::sqlite3_file_control(connection.handle(), c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER, out);
        if let Some(read) = file.as_ref().and_then(|f| f.pMethods.as_ref()).and_then(|m| m.xRead) {
            read(file, ptr::from_mut(&mut version).cast::<c_void>(), 1, READ_VERSION_OFFSET);
        }
    }
    version == 2
}

/// Calls `xSync` of the file that `handle` names.
fn sync_handle(connection: &Connection, handle: c_int) -> Result<(), StoreError> {
    let failed = |code: c_int| crate::error::from_code(DOING, code, "the file handle could not be synced");
    let mut file: *mut ffi::sqlite3_file = ptr::null_mut();
    // SAFETY: the handle is valid while `connection` is borrowed, which also keeps other threads out (Connection is not
    // Sync). Both operations write one `sqlite3_file *` through the pointer and keep nothing.
    let code = unsafe {
        ffi::sqlite3_file_control(
            connection.handle(),
            c"main".as_ptr(),
            handle,
            ptr::from_mut(&mut file).cast::<c_void>(),
        )
    };
    if code != ffi::SQLITE_OK {
        return Err(failed(code));
    }
    // SAFETY: SQLite owns the file and keeps it as long as the connection; `pMethods` is null for a file that is not
    // open (no WAL yet, a database in memory), and then there is nothing to sync. `xSync` takes the file and flags.
    let code = unsafe {
        let methods = file.as_ref().and_then(|f| f.pMethods.as_ref());
        match methods.and_then(|m| m.xSync) {
            // FULL is `F_FULLFSYNC` on macOS, and the same as NORMAL elsewhere.
            Some(sync) => sync(file, ffi::SQLITE_SYNC_FULL),
            None => ffi::SQLITE_OK,
        }
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(failed(code)) }
}

/// Where the database is, unless it is in memory.
fn path_of(connection: &Connection) -> Option<PathBuf> {
    connection.path().filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Syncs the rollback journal, if it is kept between transactions (`journal_mode` TRUNCATE and PERSIST). SQLite has no locks on
/// it that closing another handle would drop.
fn sync_journal(connection: &Connection) -> Result<(), StoreError> {
    let Some(mut path) = path_of(connection).map(PathBuf::into_os_string) else { return Ok(()) };
    path.push("-journal");
    match platform::sync_file(path.as_ref()) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(failed(ffi::SQLITE_IOERR_FSYNC, format!("the journal could not be synced: {error}")))
        }
        _ => Ok(()),
    }
}

/// Syncs the directory the database is in. A directory has no locks to lose.
fn sync_directory(connection: &Connection) -> Result<(), StoreError> {
    let Some(path) = path_of(connection) else { return Ok(()) };
    let Some(directory) = path.parent() else { return Ok(()) };
    platform::sync_directory(directory)
        .map_err(|error| failed(ffi::SQLITE_IOERR_DIR_FSYNC, format!("the directory could not be synced: {error}")))
}

fn failed(code: c_int, message: String) -> StoreError {
    StoreError::Sqlite { doing: DOING, code, message }
}
