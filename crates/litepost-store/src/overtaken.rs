//! Records which keys have had an event delivered after one of their dead letters.
//!
//! The event itself is usually pruned before anyone replays the dead letter. Invariant: a record is written before its event is
//! settled, and its position never decreases.

use litepost_core::Seq;
use litepost_core::pipeline::OvertakingEvent;

use crate::{StoreError, StoredState, lineage, meta};

/// Stores `events` in a transaction of its own.
pub(crate) fn record(store: &dyn StoredState, destination: &str, events: &[OvertakingEvent]) -> Result<(), StoreError> {
    let tx = store.begin_write("recording the keys whose dead letters are overtaken")?;
    let state_name = lineage::state_name(store, destination)?;
    events.iter().try_for_each(|event| save(store, &state_name, *event))?;
    tx.commit()
}

/// Stores `event` in the current transaction.
pub(crate) fn save(store: &dyn StoredState, state_name: &str, event: OvertakingEvent) -> Result<(), StoreError> {
    if find(store, state_name, event.key_hash)?.is_some_and(|recorded_seq| recorded_seq >= event.seq) {
        return Ok(());
    }
    store.save_setting(&meta::overtaken(state_name, event.key_hash), &event.seq.to_string())
}

/// The position of the newest event that is recorded for a key.
pub(crate) fn find(store: &dyn StoredState, state_name: &str, key_hash: u64) -> Result<Option<Seq>, StoreError> {
    Ok(store.setting(&meta::overtaken(state_name, key_hash))?.and_then(|value| value.parse().ok()).map(Seq))
}

/// Deletes the record of a key that has no open dead letter.
pub(crate) fn delete(store: &dyn StoredState, state_name: &str, key_hash: u64) -> Result<(), StoreError> {
    store.delete_setting(&meta::overtaken(state_name, key_hash))
}
