//! Whether a file has work for a relay, so that one with many files can keep the others closed.
//!
//! Invariant: asking takes no write lock.

use std::sync::Arc;

use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::lanes::{DestinationFilter, LaneDemand};
use litepost_store::meta;
use litepost_store::operations::loss_check;
use litepost_store::routing::{self, LanePosition};
use rusqlite::params;

use super::LaneStore;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};
use crate::log;

impl LaneStore {
    /// The work that the relay named `owner` has to do for `destinations`.
    pub fn demand(&self, destinations: &[String], owner: &str, now_wall: Millis) -> Result<LaneDemand, StoreError> {
        self.pending_event_demand(destinations, owner, now_wall, &[])
    }

    /// Whether the destinations have events to deliver now, and when the next blocked or scheduled one is due. Work is
    /// `ready` if the relay can start on it, and `obstructed` if its destination is unavailable.
    fn pending_event_demand(
        &self,
        destinations: &[String],
        owner: &str,
        now_wall: Millis,
        lanes_in_outage: &[(Arc<str>, u32)],
    ) -> Result<LaneDemand, StoreError> {
        let doing = "checking for pending events";
        let head = self.head()?;
        // `owner` is this relay's id. A `releasing` group is due at once, and a `held` one waits for an operator.
        let sql = "SELECT lane, acked, acked + delivered + dead, state = 'closed', coalesce(owner, ?2) <> ?2, \
                 state = 'stalled' OR EXISTS (SELECT 1 FROM main.litepost_pause \
                     WHERE destination = ?1 AND kind = 'destination'), \
                 (SELECT min(iif(b.state = 'releasing', 0, next_attempt)) FROM main.litepost_blocked AS b \
                     WHERE b.destination = ?1 AND b.lane = c.lane AND b.state <> 'held') \
                 FROM main.litepost_cursor AS c WHERE destination = ?1";

        let mut demand = LaneDemand::default();
        for destination in destinations {
            let decode_row = |row: &rusqlite::Row<'_>| <(u32, i64, i64, bool, bool, bool, Option<i64>)>::try_from(row);
            let rows = self.connection.rows(doing, sql, params![destination, owner], decode_row)?;
            let is_unregistered = rows.is_empty();
            demand.ready |= is_unregistered;

            for (lane, acked, progress, is_breaker_closed, is_held_elsewhere, is_stopped, next_due) in rows {
                // Only a change of this sum matters: it shows that an event was settled.
                demand.progress = demand.progress.wrapping_add(progress);
                if is_stopped || (!is_breaker_closed && contains_lane(lanes_in_outage, destination, lane)) {
                    continue;
                }

                let next_due = next_due.map(Millis);
                // Another relay's lane counts too, because that relay may have died.
                let is_usable = is_breaker_closed || is_held_elsewhere;
                let has_work = Seq(acked) != head || next_due.is_some_and(|due_at| due_at <= now_wall);
                if has_work {
                    demand.ready |= is_usable;
                    demand.obstructed |= !is_usable;
                } else {
                    demand.due = demand.due.into_iter().chain(next_due).min();
                }
            }
        }
        Ok(demand)
    }

    /// Whether the destinations have work for the relay `owner`: `ready` on a usable lane, `obstructed` on another.
    /// Adds to [`LaneStore::demand`] the work that no pending event shows: giving the destinations these filters and
    /// lane assignments, settling a skipped event, checking a ledger on request, and finding out whether a stopped lane
    /// can continue. The `lanes_in_outage` have no work while their outage lasts.
    #[doc(hidden)]
    pub fn demand_of(
        &self,
        configured_destinations: &[(DestinationFilter, LaneAssignment)],
        owner: &str,
        now_wall: Millis,
        lanes_in_outage: &[(Arc<str>, u32)],
    ) -> Result<LaneDemand, StoreError> {
        let names: Vec<String> = configured_destinations.iter().map(|(filter, _)| filter.destination.clone()).collect();
        let mut demand = self.pending_event_demand(&names, owner, now_wall, lanes_in_outage)?;
        let lanes_to_change = routing::lanes_to_change(&self.connection, configured_destinations)?;

        // A lane is usable if its circuit breaker is closed and no other relay holds it. It has work if it is stalled,
        // or if the first event of a blocked group is marked to be skipped.
        let sql = "SELECT lane, state = 'closed' AND coalesce(owner, ?2) = ?2, \
                 EXISTS (SELECT 1 FROM main.litepost_pause WHERE destination = ?1 AND kind = 'destination'), \
                 state = 'stalled' OR EXISTS (SELECT 1 FROM main.litepost_skip AS s CROSS JOIN main.litepost_blocked AS b \
                     ON b.first_seq = s.seq WHERE s.destination = ?1 AND b.destination = ?1 AND b.lane = c.lane) \
                 FROM main.litepost_cursor AS c WHERE destination = ?1";
        for name in &names {
            let lanes: Vec<(u32, bool, bool, bool)> =
                self.connection.rows("checking for other work", sql, [name.as_str(), owner], |row| row.try_into())?;
            for (lane, is_usable, is_paused, has_work) in lanes {
                let change =
                    lanes_to_change.iter().find(|position| position.destination == *name && position.lane == lane);
                // A change of lanes pauses the destination itself.
                let is_paused = is_paused && !change.is_some_and(LanePosition::is_changing_lanes);
                let has_work = has_work || loss_check::open_request(&self.connection, name, lane)?.is_some();
                let has_work = has_work && (is_usable || !contains_lane(lanes_in_outage, name, lane));

                if !is_paused && (has_work || change.is_some()) {
                    demand.ready |= is_usable;
                    demand.obstructed |= !is_usable;
                }
            }
        }
        Ok(demand)
    }

    /// Whether a whole topic waits for a retry, in a lane that the relay named `owner` can use.
    #[doc(hidden)]
    pub fn has_topic_in_backoff(&self, destination: &str, owner: &str) -> Result<bool, StoreError> {
        let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_cursor AS c CROSS JOIN main.litepost_blocked AS b \
                     ON b.destination = ?1 AND b.lane = c.lane AND b.line_kind = 'topic' AND b.state = 'backoff' \
                     WHERE c.destination = ?1 AND c.state = 'closed' AND coalesce(c.owner, ?2) = ?2) \
                 AND NOT EXISTS (SELECT 1 FROM main.litepost_pause WHERE destination = ?1 AND kind = 'destination')";
        self.connection.required_row("checking for blocked topics", sql, [destination, owner], |row| row.get(0))
    }

    /// The number of events in the log of a file that has a replica; 0 in any other file.
    #[doc(hidden)]
    pub fn replicated_log_rows(&self) -> Result<i64, StoreError> {
        let doing = "measuring the log";
        if !super::has_replica(&self.connection).doing(doing)? {
            return Ok(0);
        }

        let sql = "SELECT coalesce(?1 - min(seq) + 1, 0) FROM main.litepost_outbox";
        self.connection.required_row(doing, sql, [self.head()?.0], |row| row.get(0))
    }

    /// Makes the following releases record the watcher too, so that a lane never appears to have no relay.
    #[doc(hidden)]
    pub fn release_to_watcher(&mut self, holder_json: String) {
        self.watcher = Some(holder_json);
    }

    /// Records which process watches the free lanes of `destinations` while it has the file closed, for `status` and `reload`.
    pub fn note_watcher(&mut self, destinations: &[String], holder_json: &str) -> Result<(), StoreError> {
        let doing = "recording the relay that watches the file";
        // Read first, to avoid the write lock when nothing changes.
        let sql = "SELECT destination FROM main.litepost_cursor WHERE owner IS NULL AND holder IS NOT ?1";
        let unwatched_destinations: Vec<String> = self.connection.rows(doing, sql, [holder_json], |row| row.get(0))?;
        if !unwatched_destinations.iter().any(|destination| destinations.contains(destination)) {
            return Ok(());
        }

        let tx = self.write(doing)?;
        for destination in destinations {
            let sql = "UPDATE main.litepost_cursor SET holder = ?2 WHERE destination = ?1 AND owner IS NULL";
            tx.execute(sql, [destination.as_str(), holder_json]).doing(doing)?;
        }
        tx.commit().doing(doing)
    }

    /// The outbox's random id. It changes when the tables are dropped and created again.
    pub fn origin(&self) -> Result<String, StoreError> {
        log::meta(&self.connection, meta::ORIGIN)
    }
}

fn contains_lane(lanes: &[(Arc<str>, u32)], destination: &str, lane: u32) -> bool {
    lanes.iter().any(|(name, index)| **name == *destination && *index == lane)
}
