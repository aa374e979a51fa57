//! Records that a destination's `start` was in the future when it was registered.
//!
//! Invariant: a `start` has no effect on a destination that has begun to deliver.

use litepost_core::Millis;

use crate::lineage::{read_json_setting, save_json_setting, state_name};
use crate::{StoreError, StoredState, clock, meta};

/// Stores `start` if it is in the future, and the destination is either new or still waits for an earlier setting.
pub fn record(store: &dyn StoredState, destination: &str, start: Millis, is_new: bool) -> Result<(), StoreError> {
    let now = clock::wall();
    let stored_start = read(store, destination)?;
    let is_waiting = stored_start.is_some_and(|time| time > now);
    if stored_start == Some(start) || !(is_waiting || (is_new && start > now)) {
        return Ok(());
    }

    let tx = store.begin_write("registering a destination")?;
    save_json_setting(store, &meta::future_start(&state_name(store, destination)?), &start.0)?;
    tx.commit()
}

/// The time that [`record`] has stored.
pub fn read(store: &dyn StoredState, destination: &str) -> Result<Option<Millis>, StoreError> {
    let time: Option<i64> = read_json_setting(store, &meta::future_start(&state_name(store, destination)?))?;
    Ok(time.map(Millis))
}
