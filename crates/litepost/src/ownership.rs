//! Keeps a process of another user from creating files that the application cannot write.
//!
//! SQLite creates the -wal and -shm as the user who opens the database, even to read it, and with the database's mode. Only
//! root's are given to the database's owner. Shared with litepost's other crates; not a stable API.

use std::ffi::CStr;
use std::io;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags, ffi};

use crate::{durable, platform, wal_sharing};

/// Opens a database. Fails, before anything is written, if using it would lock its owner out, or if another process uses it
/// with a different -wal and -shm.
pub fn open(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    open_with_vfs(path, flags, None)
}

/// As [`open`], through the named VFS. SQLite creates the -wal and -shm as the user who opens the database, so this
/// also makes sure that the database's owner can write them.
pub(crate) fn open_with_vfs(path: &Path, flags: OpenFlags, vfs: Option<&CStr>) -> rusqlite::Result<Connection> {
    let is_new = flags.contains(OpenFlags::SQLITE_OPEN_CREATE) && !path.exists();
    let connection = match vfs {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs)?,
        None => Connection::open_with_flags(path, flags)?,
    };
    if is_new {
        platform::inherit_owner(path);
    }

    if !durable::header_says_wal(&connection) {
        return Ok(connection);
    }
    wal_sharing::check_new_connection(&connection, path)?;

    let Some(access) = platform::shared_access(path) else { return Ok(connection) };
    let wal_and_shm = wal_files(path);
    if !access.owner_can_write && !wal_and_shm.iter().all(|file| file.exists()) {
        let message = format!(
            "it belongs to user {}, who could not write the -wal and -shm files that this user would create; run \
             litepost as that user, or make the database writable by a group that both belong to",
            access.owner
        );
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CANTOPEN), Some(message)));
    }

    // The first read creates the -wal and -shm. If it fails, the caller's own read reports why.
    let _ = connection.query_row("PRAGMA main.schema_version", [], |_| Ok(()));
    for file in &wal_and_shm {
        platform::copy_group(path, file);
    }
    Ok(connection)
}

/// The -wal and the -shm of a database. They are beside the file that a symbolic link leads to.
#[must_use]
pub fn wal_files(database: &Path) -> [PathBuf; 2] {
    let real_path = database.canonicalize().unwrap_or_else(|_| database.to_owned());
    ["-wal", "-shm"].map(|suffix| crate::location::beside(&real_path, suffix))
}

/// Creates a directory and its parents. Those that root creates belong to the owner of the directory above.
pub fn create_directories(path: &Path) -> io::Result<()> {
    let missing_directories: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    std::fs::create_dir_all(path)?;
    missing_directories.into_iter().rev().for_each(platform::inherit_owner);
    Ok(())
}
