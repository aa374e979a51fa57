//! Retrying blocked keys now, after a repair.
//!
//! Invariant: only the backoff of rejected events is cut short. Scheduled events, pauses and keys held behind a dead
//! letter stay as they are, and so does every count of attempts.

use rusqlite::params;
use serde::Serialize;
use serde_json::json;

use super::Operator;
use crate::clock;
use crate::error::{Doing as _, StoreError};

/// What [`Operator::retry`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Retried {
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
    pub fn retry(&mut self, destination: &str) -> Result<Retried, StoreError> {
        let doing = "retrying blocked keys";
        self.with_lanes("retry", destination, |tx| {
            let keys = tx
                .execute(
                    "UPDATE main.litepost_blocked SET next_attempt = min(next_attempt, ?2) \
                     WHERE destination = ?1 AND state = 'backoff'",
                    params![destination, clock::wall().0],
                )
                .doing(doing)?;
            let held: u32 = tx
                .query_row(
                    "SELECT count(*) FROM main.litepost_blocked WHERE destination = ?1 AND state = 'held'",
                    [destination],
                    |row| row.get(0),
                )
                .doing(doing)?;
            let paused = super::pauses(tx)?.iter().any(|p| p.destination == destination && p.kind == "destination");
            Ok((Retried { keys, held: held as usize, paused }, json!({ "keys": keys })))
        })
    }
}
