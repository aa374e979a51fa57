//! Opens the store of an outbox, which may be a SQLite file or in PostgreSQL.

use std::path::Path;

use litepost_core::Millis;
pub(crate) use litepost_relay::stores::{exists, is_postgres, open};
use litepost_store::status::{self, FileStatus};
use litepost_store::{Snapshot, StoreError};

use crate::clock;
use crate::failure::Failure;

/// Runs `read` in one snapshot. A failure names the outbox.
pub(crate) fn read<T>(path: &Path, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> Result<T, Failure> {
    open(path).read(read).map_err(|error| Failure::from(error).about(path))
}

/// The current delivery status.
pub(crate) fn status(path: &Path) -> Result<FileStatus, Failure> {
    read(path, |snapshot| status::read(snapshot, Millis(clock::wall_ms())))
}

/// Gives a position to every committed event, so that a command that names positions includes them.
#[cfg(feature = "postgres")]
pub(crate) fn sequence(name: &Path) -> Result<(), Failure> {
    let Some(store) = litepost_relay::stores::postgres(name) else { return Ok(()) };
    store.browse().and_then(|log| log.sequence()).map_err(|error| Failure::from(error).about(name))
}

/// A SQLite log has every committed event.
#[cfg(not(feature = "postgres"))]
#[allow(clippy::unnecessary_wraps, reason = "the same signature in every build")]
pub(crate) fn sequence(_: &Path) -> Result<(), Failure> {
    Ok(())
}

/// As [`sequence`], for a command that also works with a read-only role or on a standby.
pub(crate) fn try_sequence(name: &Path) {
    if sequence(name).is_err() && open(name).read(|_| Ok(())).is_ok() {
        let name = name.display();
        crate::report::say(&format!("warning: {name}: events that no relay has moved to the log yet are left out"));
    }
}

/// The error for `what` on an outbox in PostgreSQL.
pub(crate) fn require_sqlite(name: &Path, what: &str) -> Result<(), Failure> {
    if is_postgres(name) {
        return Err(Failure::user(format!("{what} needs an outbox in SQLite"), crate::args::SQLITE_ONLY).about(name));
    }
    Ok(())
}
