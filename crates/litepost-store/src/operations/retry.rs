//! Retrying blocked keys now, after a repair.
//!
//! Invariant: only the backoff of rejected events is cut short. Scheduled events, pauses and keys held behind a dead
//! letter stay as they are, and so does every count of attempts.

use litepost_core::pipeline::BlockedState;
use litepost_core::{OrderingGroupKind, Seq};
use serde::Serialize;
use serde_json::json;

use super::pause::find_pause;
use super::{OperationScope, Operator, refused};
use crate::admin::KeyFilter;
use crate::{StoreError, clock};

/// What [`Operator::retry`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RetryReport {
    /// Blocked keys that are due now.
    pub keys: usize,
    /// Keys that stay held behind a dead letter or by a pause.
    pub held: usize,
    /// Whether the whole destination is paused, so that nothing is sent until it is resumed.
    pub paused: bool,
}

impl Operator {
    /// Makes the destination's blocked keys due now. A running relay takes its lanes up again afterwards, so it also
    /// probes an unavailable destination at once.
    pub fn retry(&mut self, destination: &str) -> Result<RetryReport, StoreError> {
        self.retry_only(destination, None, None)
    }

    /// Like [`Operator::retry`], but only for `key`, or for the key that the event at `seq` blocks. Fails if that key is
    /// not blocked.
    pub fn retry_only(
        &mut self,
        destination: &str,
        key: Option<&str>,
        seq: Option<Seq>,
    ) -> Result<RetryReport, StoreError> {
        let ordering_group = key.map(|key| (OrderingGroupKind::Key.as_str(), key));
        // The filter selects the keys whose first waiting event is in `(after, last]`: here, exactly at `seq`.
        let previous_seq = seq.map(|seq| Seq(seq.0.saturating_sub(1)));
        let selected_keys =
            KeyFilter { line: ordering_group, after: previous_seq, last: seq, ..KeyFilter::of(destination) };

        self.with_exclusive_lanes("retry", destination, |tx| {
            let keys_in_backoff = selected_keys.in_state(BlockedState::Backoff);
            let retried_count = tx.key_totals(&keys_in_backoff)?.keys;
            let held_count = tx.key_totals(&selected_keys.in_state(BlockedState::Held))?.keys;
            tx.write(|tx| tx.expedite_keys(&keys_in_backoff, clock::wall()))?;

            let mut audit_detail = json!({ "keys": retried_count });
            if key.is_some() || seq.is_some() {
                if retried_count == 0 && held_count == 0 {
                    return Err(refused(
                        format!("the selected key is not waiting for a retry at {destination}"),
                        "list the blocked keys again; it may have been delivered or dead-lettered",
                    ));
                }
                audit_detail["key"] = json!(key);
                audit_detail["seq"] = json!(seq);
            }

            let is_paused = find_pause(&*tx, destination, &OperationScope::Destination)?.is_some();
            Ok((RetryReport { keys: retried_count, held: held_count, paused: is_paused }, audit_detail))
        })
    }
}
