//! Has a relay compare a destination's ledger with the outbox, for a command that cannot connect to the destination.
//!
//! A request is one row for each lane. A relay reads it before it connects, and deletes it if it finds no loss.
//! Invariant: a request is answered only by a comparison that began after it.

use serde_json::Value as Json;

use super::{Operator, cursors};
use crate::{StoreError, StoredState, meta};

impl Operator {
    /// Requests a comparison, and takes the lanes, so that their relay connects again.
    pub fn request_loss_check(&mut self, destination: &str) -> Result<(), StoreError> {
        self.with_exclusive_lanes("drain", destination, |tx| {
            for cursor in cursors::read_lanes(&*tx, Some(destination))? {
                let name = meta::loss_check(destination, cursor.lane);
                tx.write(|tx| tx.stored().save_setting(&name, &self.request_nonce))?;
            }
            Ok(((), Json::Null))
        })
    }
}

/// The id of the lane's open request.
pub fn open_request(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<String>, StoreError> {
    store.setting(&meta::loss_check(destination, lane))
}

/// Whether any lane of the destination has an open request.
pub fn is_requested(store: &dyn StoredState, destination: &str) -> Result<bool, StoreError> {
    for position in store.lane_positions()?.iter().filter(|position| position.destination == destination) {
        if open_request(store, destination, position.lane)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records that no loss was found, unless a later request has replaced `request_id`.
pub fn confirm(store: &dyn StoredState, destination: &str, lane: u32, request_id: &str) -> Result<(), StoreError> {
    let tx = store.begin_write("recording the check of a ledger")?;
    if open_request(store, destination, lane)?.as_deref() == Some(request_id) {
        store.delete_setting(&meta::loss_check(destination, lane))?;
    }
    tx.commit()
}
