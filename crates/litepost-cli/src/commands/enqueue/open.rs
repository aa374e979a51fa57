//! Opens an outbox for writing.

use std::path::Path;

use litepost::connection::{self, Access};
use rusqlite::Connection;

use super::producer::Producer;
use crate::failure::Failure;

/// A connection that may enqueue. With `make`, a file of a `db_dir` that does not exist is made, as producers do.
pub(super) fn writer(path: &Path, make: bool) -> Result<Box<dyn Producer>, Failure> {
    #[cfg(feature = "postgres")]
    if crate::store::is_postgres(path) {
        return Ok(Box::new(super::postgres::connect(path).map_err(|failure| failure.about(path))?));
    }
    let open = || -> Result<Connection, Failure> {
        if make && !path.exists() {
            return new_file(path);
        }
        let connection = connection::open(path, Access::ReadWrite)?;
        litepost::schema::require_current(&connection)?;
        Ok(connection)
    };
    Ok(Box::new(open().map_err(|failure| failure.about(path))?))
}

fn new_file(path: &Path) -> Result<Connection, Failure> {
    if let Some(folder) = path.parent() {
        litepost::ownership::create_directories(folder).map_err(|error| {
            Failure::user(format!("cannot create the directory {}: {error}", folder.display()), "check the permissions")
        })?;
    }
    let mut connection = connection::Options::new(Access::ReadWrite).create(true).open(path)?;
    connection::enable_wal(&connection)?;
    litepost::schema::install(&mut connection)?;
    Ok(connection)
}
