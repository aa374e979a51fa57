//! Suspends the retention of unrouted events while a file has replicas and no destination for events.
//!
//! A replica's cursor passes over the application's events, which makes them unrouted although their relay has merely not been
//! set up yet. Invariant: their retention starts when the file gets its first destination for events.

use litepost_core::Millis;
use rusqlite::{Connection, TransactionBehavior};

use super::routes::History;
use super::{set, setting};
use crate::error::{Doing as _, StoreError};

const DOING: &str = "restarting the retention of unrouted events";
const SUSPENDED: &str = "unrouted_suspended";

/// Whether a destination other than a replica is registered.
pub(crate) fn has_event_destination(connection: &Connection) -> Result<bool, StoreError> {
    Ok(History::load(connection)?.in_force().any(|routing| !routing.topics.is_internal()))
}

pub(crate) fn is_retention_suspended(connection: &Connection) -> Result<bool, StoreError> {
    Ok(setting(connection, SUSPENDED)?.is_some())
}

/// Suspends or restarts the retention, as the registered destinations require. True while it is suspended.
pub(crate) fn update_retention(connection: &mut Connection, now: Millis) -> Result<bool, StoreError> {
    let (suspended, history) = (is_retention_suspended(connection)?, History::load(connection)?);
    if history.in_force().all(|routing| routing.topics.is_internal()) {
        let has_replica = history.in_force().next().is_some();
        if has_replica && !suspended {
            set(connection, SUSPENDED, &1)?;
        }
        return Ok(has_replica || suspended);
    }
    if suspended {
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
        tx.execute("UPDATE main.litepost_unrouted SET since = ?1 WHERE since < ?1", [now.0]).doing(DOING)?;
        tx.execute("DELETE FROM main.litepost_meta WHERE name = ?1", [SUSPENDED]).doing(DOING)?;
        tx.commit().doing(DOING)?;
    }
    Ok(false)
}
