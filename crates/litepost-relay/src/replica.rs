//! Table replication for programs that embed a relay, and for the command line and the dashboard.
//!
//! A replica is declared in a configuration, and a relay delivers to it like to any destination.

use std::path::Path;
use std::sync::Once;

use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_replicate::destination::TargetAddress;
pub use litepost_replicate::{Error, ReplicaProgress, Replication, ReplicationOptions, is_fenced};
#[doc(hidden)]
pub use litepost_replicate::{ReplicaSummary, summaries as summaries_of};

use crate::relay::{DestinationConfig, OutboxConfig, SourceConfig};

/// The progress of every replica that has triggers in `database`. Only reads.
pub fn progress(database: &Path) -> Result<Vec<ReplicaProgress>, Error> {
    if !database.is_file() {
        return Ok(Vec::new());
    }
    litepost_replicate::progress(&connection::open(database, AccessMode::ReadOnly)?)
}

/// As [`progress`], with the rest of each replica's state.
#[doc(hidden)]
pub fn summaries(database: &Path) -> Result<Vec<ReplicaSummary>, Error> {
    if !database.is_file() {
        return Ok(Vec::new());
    }
    summaries_of(&connection::open(database, AccessMode::ReadOnly)?)
}

/// The name of a replica that the user has not named. It depends on where the target is, and not on how to log in.
#[must_use]
pub fn default_name(target: &TargetAddress) -> String {
    let digest =
        ring::digest::digest(&ring::digest::SHA256, format!("{} {}", target.kind(), target.identity()).as_bytes());
    let hash_prefix =
        digest.as_ref().iter().take(4).fold(0_u32, |hash_prefix, byte| (hash_prefix << 8) | u32::from(*byte));
    format!("{hash_prefix:08x}")
}

/// Whether a relay creates the outbox tables of `source`, as it does for a database that is replicated.
#[must_use]
pub fn creates_outbox(source: &SourceConfig) -> bool {
    source.destinations.iter().any(is_replica)
}

/// Only a replica subscribes to litepost's internal events and no others.
pub(crate) fn is_replica(destination: &DestinationConfig) -> bool {
    destination.pipeline.topics.is_internal()
}

/// Creates the outbox tables of a replicated database that has none. Never creates the file.
pub(crate) fn create_outbox(source: &OutboxConfig) -> Result<(), StoreError> {
    static OLD_SQLITE_WARNING: Once = Once::new();

    let mut connection = connection::open(source.path(), AccessMode::ReadWrite)?;
    if schema::version(&connection)? != SchemaState::Absent {
        return Ok(());
    }

    // The new tables are STRICT, which programs with an old SQLite cannot open.
    OLD_SQLITE_WARNING.call_once(|| tracing::warn!(database = %source.location, "{}", litepost_replicate::OLD_SQLITE));
    let has_created_tables = schema::migrate(&mut connection)?.from.is_none();

    // Record that the tables exist for a replica, so that `--remove` may drop them. The relay does this for a file that
    // a path pattern has matched, because no command does. A failure is ignored: `--remove` then only needs `--purge`.
    let is_file_of_pattern = source.tenant.is_some();
    if has_created_tables && is_file_of_pattern {
        let _ = litepost_replicate::claim_outbox(&connection);
    }
    Ok(())
}
