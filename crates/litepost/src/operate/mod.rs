//! Synchronous operator actions on a SQLite outbox.
//!
//! Every transaction leaves the file consistent and includes its audit entry; long operations run in chunks; a dry run only reads.

mod operator;

use litepost_core::Seq;
use litepost_store::admin::StateRead as _;
use litepost_store::operations;
pub use litepost_store::operations::{
    AuditAttribution, AuditEntry, CursorMove, DEFAULT_PATIENCE, DeliveryHistory, DeliveryProgress, DestinationLoss,
    EpochChangeReport, ForgetReport, HistoryEntry, InOrderReplayReport, LaneChangeReport, LostLane, OperationScope,
    PauseRecord, RenameCandidate, ReplayedDeadLetter, ResumeReport, RewindReport, RewindTo,
};
use litepost_store::snapshot::CursorRead as _;
use rusqlite::Connection;

pub use self::operator::{NewBody, Operator};
use crate::error::StoreError;
use crate::locate::DestinationFilter;
use crate::snapshot::SqliteSnapshot;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    AuditAttribution as Who, CursorMove as Moved, DeliveryHistory as Journey, DeliveryProgress as Progress,
    DestinationLoss as Lost, EpochChangeReport as Incarnated, ForgetReport as Forgotten, HistoryEntry as Moment,
    InOrderReplayReport as InOrder, LaneChangeReport as LanesChanged, OperationScope as Scope, PauseRecord as Pause,
    RenameCandidate as Delivered, ReplayedDeadLetter as Replayed, ResumeReport as Resumed, RewindReport as Rewound,
};

/// The registered destinations, sorted.
pub fn destinations(connection: &Connection) -> Result<Vec<String>, StoreError> {
    operations::destinations(&SqliteSnapshot::begin(connection)?)
}

/// Every pause.
pub fn pauses(connection: &Connection) -> Result<Vec<PauseRecord>, StoreError> {
    SqliteSnapshot::begin(connection)?.pauses()
}

/// The newest position; [`Seq::ZERO`] if the log is empty.
pub fn head(connection: &Connection) -> Result<Seq, StoreError> {
    crate::log::newest(connection)
}

/// How close a destination is to `until`.
pub fn progress(connection: &Connection, destination: &str, until: Seq) -> Result<DeliveryProgress, StoreError> {
    operations::progress(&SqliteSnapshot::begin(connection)?, destination, until)
}

/// The newest `limit` audit entries, oldest first.
pub fn audit_trail(
    connection: &Connection,
    destination: Option<&str>,
    limit: u32,
) -> Result<Vec<AuditEntry>, StoreError> {
    SqliteSnapshot::begin(connection)?.audit_entries(destination, None, limit)
}

/// The state and history of the event at `seq` at every destination. `routing` says what they take, as far as that is known.
pub fn journeys(
    connection: &Connection,
    seq: Seq,
    routing: &[DestinationFilter],
) -> Result<Vec<DeliveryHistory>, StoreError> {
    operations::journeys(&SqliteSnapshot::begin(connection)?, seq, routing)
}

/// The destinations that keep a ledger, with the topics that they have delivered.
pub fn delivered_with_ledger(connection: &Connection) -> Result<Vec<RenameCandidate>, StoreError> {
    operations::delivered_with_ledger(&SqliteSnapshot::begin(connection)?)
}

/// The old and new names of the renames that were begun and not finished.
pub fn unfinished_renames(connection: &Connection) -> Result<Vec<(String, String)>, StoreError> {
    SqliteSnapshot::begin(connection)?.unfinished_renames()
}

/// The name in a destination's Redis keys and deduplication ids. A rename does not change it.
pub fn state_name(connection: &Connection, destination: &str) -> Result<String, StoreError> {
    SqliteSnapshot::begin(connection)?.state_name(destination)
}
