//! Opens an outbox for writing.

use std::path::Path;

use litepost::connection::{self, AccessMode};
use litepost_core::HintScope;
use litepost_relay::stores::OutboxLocation;
use rusqlite::Connection;

use super::producer::Producer;
use crate::failure::CommandError;

/// A connection that may enqueue. With `make`, a file of a `db_dir` that does not exist is made, as producers do.
pub(super) fn writer(
    location: &OutboxLocation,
    make: bool,
    scope: &HintScope,
) -> Result<Box<dyn Producer>, CommandError> {
    let open = || -> Result<Box<dyn Producer>, CommandError> {
        match location {
            OutboxLocation::File(path) if make && !path.exists() => Ok(Box::new(new_file(path)?)),
            OutboxLocation::File(path) => {
                let connection = connection::open(path, AccessMode::ReadWrite)?;
                litepost::schema::require_current(&connection)?;
                Ok(Box::new(connection))
            }
            #[cfg(feature = "postgres")]
            OutboxLocation::Postgres(outbox) => Ok(Box::new(super::postgres::connect(outbox)?)),
        }
    };
    let producer = open().map_err(|failure| failure.about(location))?;
    // In PostgreSQL the check needs a second connection, and tables that a producer's role may not read.
    if location.file().is_some() {
        crate::copies::warn_if_copy(location, || {
            crate::places::on_copy_of(location, crate::hints::given_config(scope))
        });
    }
    Ok(producer)
}

fn new_file(path: &Path) -> Result<Connection, CommandError> {
    if let Some(folder) = path.parent() {
        litepost::ownership::create_directories(folder).map_err(|error| {
            CommandError::user(
                format!("cannot create the directory {}: {error}", folder.display()),
                "check the permissions",
            )
        })?;
    }
    let mut connection = connection::ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(path)?;
    connection::enable_wal(&connection)?;
    litepost::schema::install(&mut connection)?;
    Ok(connection)
}
