//! Writes cursors, blocked keys, former lane assignments and routes.

use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::admin::{BlockedGroupInLane, CursorAdmin, KeyFilter};
use litepost_store::lanes::FormerAssignment;
use litepost_store::routing;
use litepost_store::snapshot::Cursor;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{params, params_from_iter};

use super::SqliteTx;
use crate::clock;
use crate::error::StoreError;
use crate::lanes::{self, tally};
use crate::log::newest;
use crate::snapshot::key_conditions;

const DOING: &str = "updating a destination's lanes";

impl SqliteTx<'_> {
    /// Updates the selected keys. `now` is the value of the parameter in `assignments`.
    fn update_blocked_keys(&self, assignments: &str, now: Millis, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        let (index, conditions, condition_values) = key_conditions(filter);
        let sql = format!("UPDATE main.litepost_blocked {index} SET {assignments} WHERE {conditions}");
        let values = std::iter::once(now.0.into()).chain(condition_values);
        self.run("updating blocked keys", &sql, params_from_iter(values))
    }
}

impl CursorAdmin for SqliteTx<'_> {
    /// Updates a lane's position, counters and health. Fails if the lane does not exist.
    fn save_cursor(&self, cursor: &Cursor) -> Result<(), StoreError> {
        // `acked_above`, the settled ranges after the cursor, is `None` if it was unreadable, and then stays as stored.
        let sql = "UPDATE main.litepost_cursor SET generation = ?3, start_after = ?4, acked = ?5, \
            acked_above = coalesce(?6, acked_above), reached = ?7, delivered = ?8, dead = ?9, expired = ?10, skipped = ?11, \
            unrouted = ?12, adjusted = ?13, purged = ?14, updated_at = ?15, state = ?16, state_error = ?17 \
            WHERE destination = ?1 AND lane = ?2";
        let max_ranges = usize::MAX;
        let values = params![
            cursor.destination,
            cursor.lane,
            cursor.generation,
            cursor.start_after.0,
            cursor.acked.0,
            cursor.acked_above.as_ref().map(|settled_ranges| settled_ranges.to_text(max_ranges)),
            cursor.reached.0,
            cursor.counters.delivered,
            cursor.counters.dead,
            cursor.counters.expired,
            cursor.counters.skipped,
            cursor.counters.unrouted,
            cursor.adjusted,
            cursor.purged,
            cursor.updated_at.0,
            cursor.state,
            cursor.state_error,
        ];

        let updated_rows = self.execute(DOING, sql, values)?;
        match updated_rows {
            0 => Err(StoreError::UnknownLane { destination: cursor.destination.clone(), lane: cursor.lane }),
            _ => Ok(()),
        }
    }

    /// Replaces the destination's lanes with `cursors`. `settled_by_lane` has the positions that each old and each new
    /// lane has settled.
    fn replace_lanes(
        &self,
        destination: &str,
        assignment: &LaneAssignment,
        cursors: &[Cursor],
        settled_by_lane: &routing::SettledByLanes,
    ) -> Result<(), StoreError> {
        // `with_new_lanes` runs the closure, and gives the new lanes the filter of the old ones.
        routing::with_new_lanes(&self.stored, destination, settled_by_lane, || {
            self.run(DOING, "DELETE FROM main.litepost_cursor WHERE destination = ?1", [destination])?;

            // The zeros are placeholders, which `save_cursor` overwrites.
            let sql = "INSERT INTO main.litepost_cursor (destination, lane, lanes, token, ledger, ordering, priority, \
            start_after, acked, updated_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, 0, 0, 0)";
            let ordering = assignment.ordering.as_str();
            let priority = assignment.priority.to_text();
            for cursor in cursors {
                self.run(
                    DOING,
                    sql,
                    params![destination, cursor.lane, cursor.lanes, cursor.token, cursor.ledger, ordering, priority],
                )?;
                self.save_cursor(cursor)?;
            }
            Ok(())
        })
    }

    /// Inserts or replaces a blocked ordering group.
    fn save_key(&self, destination: &str, key: &BlockedGroupInLane) -> Result<(), StoreError> {
        let BlockedGroupInLane { lane, line: group, row } = key;
        lanes::block(self.connection, destination, *lane, group, row)
    }

    fn delete_keys(&self, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        let (index, conditions, values) = key_conditions(filter);
        let sql = format!("DELETE FROM main.litepost_blocked {index} WHERE {conditions}");
        self.run("updating blocked keys", &sql, params_from_iter(values))
    }

    fn release_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        let assignments = "state = 'releasing', next_attempt = ?, error_code = nullif(error_code, 'paused')";
        self.update_blocked_keys(assignments, now, filter)
    }

    fn expedite_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        self.update_blocked_keys("next_attempt = min(next_attempt, ?)", now, filter)
    }

    /// Inserts a former lane assignment that ends now. For a stored one, updates only `counts` (whether what was
    /// applied under it still counts as applied) and `reached` (how far each of its lanes came).
    fn save_split(&self, destination: &str, former: &FormerAssignment) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_split (destination, generation, lanes, ordering, priority, counts, reached, \
            ended_at, newest) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) \
            ON CONFLICT (destination, generation) DO UPDATE SET counts = ?6, reached = ?7";
        let assignment = &former.split;
        let reached_by_lane = former.reached.iter().map(Seq::to_string).collect::<Vec<_>>().join(",");
        let ended_at = clock::wall();
        let log_head = newest(self.connection)?;

        let values = params![
            destination,
            former.generation,
            assignment.lanes,
            assignment.ordering.as_str(),
            assignment.priority.to_text(),
            former.counts,
            reached_by_lane,
            ended_at.0,
            log_head.0,
        ];
        self.run(DOING, sql, values)
    }

    /// Keeps a later destination with this name from inheriting the routes, or from taking the former lane
    /// assignments (`litepost_split`) for a rewind.
    fn disown(&self, destination: &str) -> Result<(), StoreError> {
        routing::disown(&self.stored, destination)?;
        self.run(DOING, "UPDATE main.litepost_split SET newest = 0 WHERE destination = ?1", [destination])
    }

    /// Deletes the former lane assignments that ended before `ended_before`, when the log had no event after
    /// `settled_upto`.
    fn delete_splits(&self, destination: &str, ended_before: Millis, settled_upto: Seq) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_split WHERE destination = ?1 AND ended_at < ?2 AND newest <= ?3";
        self.run(DOING, sql, params![destination, ended_before.0, settled_upto.0])
    }

    /// Adds to the number of events of `topic` that the destination reads again after a rewind.
    fn add_rewound(&self, destination: &str, topic: &[u8], event_count: i64) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_tally (destination, topic, again) VALUES (?1, ?2, ?3) \
            ON CONFLICT (destination, topic) DO UPDATE SET again = again + excluded.again";
        // A producer may have written invalid UTF-8, so the bytes are bound as text without a check.
        let topic_text = ToSqlOutput::Borrowed(ValueRef::Text(topic));
        self.run(DOING, sql, params![destination, topic_text, event_count])
    }

    /// Makes the per-topic counters agree with the cursors, after an operator has moved those.
    fn rebase_tallies(&self, destination: &str) -> Result<(), StoreError> {
        tally::set_anew(self.connection, destination)
    }
}
