//! Reads the store of an outbox, which may be a SQLite file or in PostgreSQL.

use std::cell::OnceCell;

use litepost::SqliteStore;
use litepost::connection::{self, AccessMode};
use litepost_core::Millis;
use litepost_relay::stores::OutboxLocation;
use litepost_store::status::{self, FileStatus};
use litepost_store::{Snapshot, StoreError};
use rusqlite::Connection;

use crate::clock;
use crate::failure::CommandError;

/// An outbox whose file is opened once, for any number of reads.
pub(crate) struct ReadOnlyStore {
    pub(crate) location: OutboxLocation,
    connection: OnceCell<Connection>,
}

impl ReadOnlyStore {
    pub(crate) fn new(location: OutboxLocation) -> Self {
        Self { location, connection: OnceCell::new() }
    }

    /// The file's read-only connection, which the first call opens. `None` for an outbox in PostgreSQL.
    pub(crate) fn connection(&self) -> Result<Option<&Connection>, StoreError> {
        if let (Some(path), None) = (self.location.file(), self.connection.get()) {
            let _ = self.connection.set(connection::open(path, AccessMode::ReadOnly)?);
        }
        Ok(self.connection.get())
    }

    /// Runs `read` in one snapshot.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> Result<T, StoreError> {
        match self.connection()? {
            Some(connection) => SqliteStore::read_through(connection, read),
            None => self.location.store().read(read),
        }
    }

    /// A failure that names the outbox.
    pub(crate) fn failure(&self, error: impl Into<CommandError>) -> CommandError {
        error.into().about(&self.location)
    }
}

/// Runs `read` in one snapshot. A failure names the outbox.
pub(crate) fn read<T>(
    outbox: &OutboxLocation,
    read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>,
) -> Result<T, CommandError> {
    outbox.store().read(read).map_err(|error| CommandError::from(error).about(outbox))
}

/// The current delivery status.
pub(crate) fn status(outbox: &OutboxLocation) -> Result<FileStatus, CommandError> {
    read(outbox, |snapshot| status::read(snapshot, Millis(clock::wall_ms())))
}

/// Gives a position to every committed event, so that a command that names positions includes them.
pub(crate) fn sequence_events(outbox: &OutboxLocation) -> Result<(), CommandError> {
    let result: Result<(), StoreError> = match outbox {
        OutboxLocation::File(_) => Ok(()),
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(server) => server.store().browse().and_then(|log| log.sequence()),
    };
    result.map_err(|error| CommandError::from(error).about(outbox))
}

/// Gives a position to every committed event, or warns if the outbox can only be read, as with a read-only role or on a
/// standby.
pub(crate) fn try_sequence_events(outbox: &OutboxLocation) {
    if sequence_events(outbox).is_err() && outbox.store().read(|_| Ok(())).is_ok() {
        crate::report::say(&format!("warning: {outbox}: events that no relay has moved to the log yet are left out"));
    }
}

/// The outbox's file, or the error for `subject` on an outbox in PostgreSQL.
pub(crate) fn require_sqlite<'a>(
    outbox: &'a OutboxLocation,
    subject: &str,
) -> Result<&'a std::path::Path, CommandError> {
    let refusal = || CommandError::user(format!("{subject} needs an outbox in SQLite"), crate::args::SQLITE_ONLY);
    outbox.file().ok_or_else(|| refusal().about(outbox))
}
