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

// Names from earlier releases.
#[doc(hidden)]
pub use self::ReplicaSummary as Summary;
#[doc(no_inline)]
pub use self::{ReplicaProgress as Progress, ReplicationOptions as Options};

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
    let short = digest.as_ref().iter().take(4).fold(0_u32, |short, byte| (short << 8) | u32::from(*byte));
    format!("{short:08x}")
}

/// Whether a relay creates the outbox tables of `source`, as it does for a database that is replicated.
#[must_use]
pub fn creates_outbox(source: &SourceConfig) -> bool {
    source.destinations.iter().any(is_replica)
}

pub(crate) fn is_replica(destination: &DestinationConfig) -> bool {
    destination.pipeline.topics.is_internal()
}

/// Creates the outbox tables of a replicated database that has none. Never creates the file.
pub(crate) fn create_outbox(source: &OutboxConfig) -> Result<(), StoreError> {
    static WARNED: Once = Once::new();
    let mut connection = connection::open(&source.path, AccessMode::ReadWrite)?;
    if schema::version(&connection)? != SchemaState::Absent {
        return Ok(());
    }
    WARNED.call_once(|| tracing::warn!(database = %source.path.display(), "{}", litepost_replicate::OLD_SQLITE));
    // No command prepares the files of a pattern. If this is not recorded, `--remove` only needs `--purge`.
    if schema::migrate(&mut connection)?.from.is_none() && source.tenant.is_some() {
        let _ = litepost_replicate::claim_outbox(&connection);
    }
    Ok(())
}
