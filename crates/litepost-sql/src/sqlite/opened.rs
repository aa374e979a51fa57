//! Notices that a destination's file was deleted or replaced while it was open.
//!
//! SQLite keeps committing to the old file, which nobody will read again. Invariant: a commit is acknowledged only if the path
//! still leads to the files that it was written to.

use std::cell::Cell;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use litepost::ownership::wal_files;
use litepost::platform::{FileId, file_id};
use litepost_core::{Unavailable, UnavailableKind};
use rusqlite::Connection;
use rusqlite::config::DbConfig;

/// The database and the -wal of one connection.
#[derive(Debug)]
pub struct OpenedFiles {
    /// Each with its identity, from when it first existed.
    files: [(PathBuf, Cell<Option<FileId>>); 2],
}

impl OpenedFiles {
    /// To be called before the database is opened.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let [wal_path, _] = wal_files(path);
        let database_id = Cell::new(file_id(path).ok());
        // Until the connection has read, another one may delete the -wal when it closes.
        let wal_id = Cell::new(None);

        Self { files: [(path.to_owned(), database_id), (wal_path, wal_id)] }
    }

    /// Fails if the database or its -wal was deleted or replaced; the connection must then be closed. To be called
    /// after the connection's first read, before each transaction and after each commit.
    pub fn check(&self, db: &Connection) -> Result<(), Unavailable> {
        for (path, original_id) in &self.files {
            let has_moved = match file_id(path) {
                Ok(current_id) => {
                    // A file's identity is recorded when it is first seen.
                    original_id.set(original_id.get().or(Some(current_id)));
                    original_id.get() != Some(current_id)
                }
                Err(error) => original_id.get().is_some() && error.kind() == ErrorKind::NotFound,
            };

            if has_moved {
                // A checkpoint would write the old -wal into a database that was restored in place.
                let _ = db.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
                let message = format!("{} was deleted or replaced while it was open", path.display());
                return Err(Unavailable::new(UnavailableKind::Connect, message));
            }
        }
        Ok(())
    }
}
