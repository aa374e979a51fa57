//! Finds an event in a SQLite outbox by its id, and reports its state at each destination. Read-only.

pub use litepost_store::lanes::DestinationFilter;
pub use litepost_store::locate::{DeliveryState, EventStatus, LookupMethod, Receipt, StatusAtDestination};
use rusqlite::Connection;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    DeliveryState as State, DestinationFilter as Routing, EventStatus as Life, LookupMethod as Found,
    StatusAtDestination as Fate,
};

/// Finds the event `id`. During a scan, `progress` receives the number of rows read and their total.
pub fn locate(
    connection: &Connection,
    id: &str,
    routing: &[DestinationFilter],
    progress: impl FnMut(i64, i64),
) -> Result<EventStatus, StoreError> {
    litepost_store::locate::locate(&SqliteSnapshot::begin_checked(connection)?, id, routing, progress)
}
