//! Suspends the retention of unrouted events while a file has replicas and no destination for events.
//!
//! A replica's cursor passes over the application's events, which makes them unrouted although their relay has merely not been
//! set up yet. Invariant: their retention starts when the file gets its first destination for events.

use litepost_core::Millis;

use super::routes::RoutingHistory;
use super::{StoredState, retention, save_setting};
use crate::StoreError;
use crate::meta;

const RESTARTING_RETENTION: &str = "restarting the retention of unrouted events";

/// Whether a destination other than a replica is registered.
pub fn has_event_destination(store: &dyn StoredState) -> Result<bool, StoreError> {
    Ok(RoutingHistory::load(store)?.routes_in_force().any(|route| !route.filter.topics.is_internal()))
}

/// How long unrouted events are kept at present; `None` for ever.
pub fn effective_retention(store: &dyn StoredState) -> Result<Option<i64>, StoreError> {
    if is_retention_suspended(store)? { Ok(None) } else { retention(store) }
}

fn is_retention_suspended(store: &dyn StoredState) -> Result<bool, StoreError> {
    Ok(store.setting(meta::UNROUTED_SUSPENDED)?.is_some())
}

/// Keeps unrouted events from expiring while all destinations are replicas, because the destination for those events
/// has merely not been set up yet. Restarts their retention once there is one. Returns whether it is suspended.
pub(super) fn update_retention(store: &dyn StoredState, now: Millis) -> Result<bool, StoreError> {
    let was_suspended = is_retention_suspended(store)?;
    let history = RoutingHistory::load(store)?;

    let all_are_replicas = history.routes_in_force().all(|route| route.filter.topics.is_internal());
    if all_are_replicas {
        // Without any destination, nothing changes.
        let has_replica = history.routes_in_force().next().is_some();
        if has_replica && !was_suspended {
            // Only the setting's presence matters.
            save_setting(store, meta::UNROUTED_SUSPENDED, &1)?;
        }
        return Ok(has_replica || was_suspended);
    }

    if was_suspended {
        let tx = store.begin_write(RESTARTING_RETENTION)?;
        store.restart_retention(now)?;
        store.delete_setting(meta::UNROUTED_SUSPENDED)?;
        tx.commit()?;
    }
    Ok(false)
}
