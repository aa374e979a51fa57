//! Forgetting a destination that nobody delivers to any more.
//!
//! Its cursor holds the log: what it has not got is not pruned, and counts as pending for the producers' limit. Invariants: a
//! dead letter that nobody has dealt with is never forgotten; nothing of the destination is left that a later one of the same
//! name could take for its own, but the number of its last split into lanes.

use litepost_core::Seq;
use rusqlite::params;
use serde::Serialize;
use serde_json::json;

use super::lanes::forget_applied;
use super::{Operator, refused};
use crate::aside;
use crate::dead;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "forgetting a destination";

/// What a destination left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Forgotten {
    /// Up to where it had settled everything.
    pub acked: Seq,
    /// Events of the log behind that, which it will never get.
    pub events: i64,
    /// Dead letters that were done with.
    pub letters: usize,
}

impl Operator {
    /// Removes everything that the file knows of a destination. A relay that still has it in its configuration registers it
    /// anew.
    pub fn forget(&mut self, destination: &str) -> Result<Forgotten, StoreError> {
        self.with_lanes("forget", destination, |tx| {
            let open = dead::open(tx, destination)?;
            if open > 0 {
                return Err(refused(
                    format!("{destination} has {open} unresolved dead letters"),
                    "save them with `litepost dead export --destination DESTINATION`, then run `litepost dead discard \
                     --all --destination DESTINATION`",
                ));
            }
            let acked: i64 = tx
                .query_row(
                    "SELECT min(bound) FROM (SELECT min(acked) AS bound FROM main.litepost_cursor WHERE destination = ?1 \
                     UNION ALL SELECT min(first_seq) - 1 FROM main.litepost_blocked WHERE destination = ?1) \
                     WHERE bound IS NOT NULL",
                    [destination],
                    |row| row.get(0),
                )
                .doing(DOING)?;
            let events = tx
                .query_row(
                    &format!("SELECT count(*) FROM {} WHERE seq > ?2 AND coalesce({}, ?1) = ?1", aside::all_events(tx)?, crate::log::only_for!()),
                    params![destination, acked],
                    |row| row.get(0),
                )
                .doing(DOING)?;
            // The destination may remember its lanes, and must not take a later one's events for applied: those begin another split.
            forget_applied(tx, destination)?;
            aside::reroute::close(tx, destination)?;
            let settled = aside::is_available(tx)?.then_some("settled");
            for table in ["cursor", "blocked", "tally", "receipt", "skip", "pause", "wanted"].into_iter().chain(settled) {
                tx.execute(&format!("DELETE FROM main.litepost_{table} WHERE destination = ?1"), [destination])
                    .doing(DOING)?;
            }
            let letters =
                tx.execute("DELETE FROM main.litepost_dead WHERE destination = ?1", [destination]).doing(DOING)?;
            let answer = Forgotten { acked: Seq(acked), events, letters };
            Ok((answer, json!(answer)))
        })
    }
}
