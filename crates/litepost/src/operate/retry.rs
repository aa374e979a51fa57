//! Retrying blocked keys now, after a repair.
//!
//! Invariant: only the backoff of rejected events is cut short. Scheduled events, pauses and keys held behind a dead
//! letter stay as they are, and so does every count of attempts.

use litepost_core::Seq;
use rusqlite::params;
use serde::Serialize;
use serde_json::json;

use super::{Operator, count, refused};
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
        self.retry_only(destination, None, None)
    }

    /// Like [`Operator::retry`], but only for `key`, or for the key that the event at `seq` blocks. Fails if that key is
    /// not blocked.
    pub fn retry_only(
        &mut self,
        destination: &str,
        key: Option<&str>,
        seq: Option<Seq>,
    ) -> Result<Retried, StoreError> {
        const SELECTED: &str =
            "destination = ?1 AND (?2 IS NULL OR (line_kind = 'key' AND line = ?2)) AND (?3 IS NULL OR first_seq = ?3)";
        let seq = seq.map(|seq| seq.0);
        let dry_run = self.dry_run;
        self.with_lanes("retry", destination, |tx| {
            let rows = format!("main.litepost_blocked WHERE {SELECTED} AND state = ?4");
            let in_state = |state| count(tx, &rows, params![destination, key, seq, state]);
            let (keys, held) = (in_state("backoff")?, in_state("held")?);
            if !dry_run {
                let sql = format!(
                    "UPDATE main.litepost_blocked SET next_attempt = min(next_attempt, ?4) \
                     WHERE {SELECTED} AND state = 'backoff'"
                );
                tx.execute(&sql, params![destination, key, seq, clock::wall().0]).doing("retrying blocked keys")?;
            }
            let mut detail = json!({ "keys": keys });
            if key.is_some() || seq.is_some() {
                if keys == 0 && held == 0 {
                    return Err(refused(
                        format!("the selected key is not waiting for a retry at {destination}"),
                        "list the blocked keys again; it may have been delivered or dead-lettered",
                    ));
                }
                (detail["key"], detail["seq"]) = (json!(key), json!(seq));
            }
            let paused = super::pauses(tx)?.iter().any(|p| p.destination == destination && p.kind == "destination");
            Ok((Retried { keys, held, paused }, detail))
        })
    }
}
