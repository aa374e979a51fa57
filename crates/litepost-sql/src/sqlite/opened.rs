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
        // Until the connection has read, another one may delete the -wal when it closes.
        let [wal, _] = wal_files(path);
        Self { files: [(path.to_owned(), Cell::new(file_id(path).ok())), (wal, Cell::new(None))] }
    }

    /// Fails if one of them has moved; the connection must then be closed. To be called after the connection's first read,
    /// before each transaction and after each commit.
    pub fn check(&self, db: &Connection) -> Result<(), Unavailable> {
        for (path, known) in &self.files {
            let has_moved = match file_id(path) {
                Ok(id) => {
                    known.set(known.get().or(Some(id)));
                    known.get() != Some(id)
                }
                Err(error) => known.get().is_some() && error.kind() == ErrorKind::NotFound,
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
