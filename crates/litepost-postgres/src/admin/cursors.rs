//! Writes cursors, blocked keys, former lane assignments and routes.

use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::admin::{BlockedGroupInLane, CursorAdmin, KeyFilter};
use litepost_store::lanes::FormerAssignment;
use litepost_store::snapshot::Cursor;
use litepost_store::{StoreError, clock, routing};

use crate::db::Params;
use crate::lanes::{self, tally};
use crate::snapshot::{PostgresSnapshot, SqlConditions};

const DOING: &str = "updating a destination's lanes";
const UPDATING_KEYS: &str = "updating blocked keys";

impl PostgresSnapshot<'_> {
    /// Updates the selected keys. `?` in `assignments` stands for `now`.
    fn update_keys(&self, assignments: &str, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        let mut conditions = SqlConditions::for_blocked_keys(filter);
        let assignments = assignments.replace('?', &conditions.bind(now.0));
        self.execute(
            UPDATING_KEYS,
            &format!("UPDATE litepost_blocked SET {assignments} WHERE {conditions}"),
            &conditions.params(),
        )
    }
}

impl CursorAdmin for PostgresSnapshot<'_> {
    /// Overwrites a lane's positions, counters and circuit breaker state, but not its lease.
    fn save_cursor(&self, cursor: &Cursor) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET generation = $3, start_after = $4, acked = $5, \
            acked_above = coalesce($6, acked_above), reached = $7, delivered = $8, dead = $9, expired = $10, skipped = $11, \
            unrouted = $12, adjusted = $13, purged = $14, updated_at = $15, state = $16, state_error = $17 \
            WHERE destination = $1 AND lane = $2";
        let max_ranges = usize::MAX;
        let values: Params<'_> = &[
            &cursor.destination,
            &i64::from(cursor.lane),
            &cursor.generation,
            &cursor.start_after.0,
            &cursor.acked.0,
            // The settled ranges after `acked`. `None` stands for an unreadable value, which stays as it is.
            &cursor.acked_above.as_ref().map(|above| above.to_text(max_ranges)),
            // The highest position that the destination has confirmed in order.
            &cursor.reached.0,
            &cursor.counters.delivered,
            &cursor.counters.dead,
            &cursor.counters.expired,
            &cursor.counters.skipped,
            &cursor.counters.unrouted,
            // What rewinds and lane changes have added to the number of events passed.
            &cursor.adjusted,
            &cursor.purged,
            &cursor.updated_at.0,
            &cursor.state,
            &cursor.state_error,
        ];

        // No row changes if the lane does not exist.
        match self.execute_and_count(DOING, sql, values)? {
            0 => Err(StoreError::UnknownLane { destination: cursor.destination.clone(), lane: cursor.lane }),
            _ => Ok(()),
        }
    }

    /// Replaces a destination's lanes with `cursors`. `settled` has the positions that each old and new lane has
    /// settled.
    fn replace_lanes(
        &self,
        destination: &str,
        assignment: &LaneAssignment,
        cursors: &[Cursor],
        settled: &routing::SettledByLanes,
    ) -> Result<(), StoreError> {
        // The wrapper gives the new lanes the routing filter of the old ones.
        routing::with_new_lanes(&*self.tx, destination, settled, || {
            self.execute(DOING, "DELETE FROM litepost_cursor WHERE destination = $1", &[&destination])?;

            // Each row is inserted with zero positions, which `save_cursor` then overwrites.
            let sql = "INSERT INTO litepost_cursor (destination, lane, lanes, token, ledger, ordering, priority, \
            start_after, acked, updated_at) VALUES ($1, $2, $3, $4, $5, $6, $7, 0, 0, 0)";
            let ordering = assignment.ordering.as_str();
            let priority = assignment.priority.to_text();
            for cursor in cursors {
                let lane = i64::from(cursor.lane);
                let lane_count = i64::from(cursor.lanes);
                let has_ledger = i64::from(cursor.ledger);
                self.execute(
                    DOING,
                    sql,
                    &[&destination, &lane, &lane_count, &cursor.token, &has_ledger, &ordering, &priority],
                )?;
                self.save_cursor(cursor)?;
            }
            Ok(())
        })
    }

    fn save_key(&self, destination: &str, key: &BlockedGroupInLane) -> Result<(), StoreError> {
        lanes::upsert_blocked_group(&self.tx, destination, key.lane, &key.line, &key.row)
    }

    fn delete_keys(&self, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        let conditions = SqlConditions::for_blocked_keys(filter);
        self.execute(UPDATING_KEYS, &format!("DELETE FROM litepost_blocked WHERE {conditions}"), &conditions.params())
    }

    fn release_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        self.update_keys(
            "state = 'releasing', next_attempt = ?, error_code = nullif(error_code, 'paused')",
            filter,
            now,
        )
    }

    fn expedite_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        self.update_keys("next_attempt = least(next_attempt, ?)", filter, now)
    }

    /// Inserts a former lane assignment that ends now, at the log's head, or updates an existing one.
    fn save_split(&self, destination: &str, former: &FormerAssignment) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_split (destination, generation, lanes, ordering, priority, counts, reached, \
            ended_at, newest) SELECT $1, $2, $3, $4, $5, $6, $7, $8, seq FROM litepost_head \
            ON CONFLICT (destination, generation) DO UPDATE SET counts = $6, reached = $7";

        let events_stay_applied = former.counts;
        let confirmed_seq_per_lane = former.reached.iter().map(Seq::to_string).collect::<Vec<_>>().join(",");
        let values: Params<'_> = &[
            &destination,
            &former.generation,
            &i64::from(former.split.lanes),
            &former.split.ordering.as_str(),
            &former.split.priority.to_text(),
            &i64::from(events_stay_applied),
            &confirmed_seq_per_lane,
            &clock::wall().0,
        ];
        self.execute(DOING, sql, values)
    }

    /// Keeps a later destination with this name from inheriting the routes and the former lane assignments.
    fn disown(&self, destination: &str) -> Result<(), StoreError> {
        routing::disown(&*self.tx, destination)?;
        self.execute(DOING, "UPDATE litepost_split SET newest = 0 WHERE destination = $1", &[&destination])
    }

    fn delete_splits(&self, destination: &str, ended_before: Millis, settled_upto: Seq) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_split WHERE destination = $1 AND ended_at < $2 AND newest <= $3";
        self.execute(DOING, sql, &[&destination, &ended_before.0, &settled_upto.0])
    }

    /// Adds to `again`, the number of the topic's events that the destination reads a second time.
    fn add_rewound(&self, destination: &str, topic: &[u8], event_count: i64) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_tally AS t (destination, topic, again) VALUES ($1, convert_from($2, 'UTF8'), $3) \
            ON CONFLICT (destination, topic) DO UPDATE SET again = t.again + excluded.again";
        self.execute(DOING, sql, &[&destination, &topic, &event_count])
    }

    fn rebase_tallies(&self, destination: &str) -> Result<(), StoreError> {
        tally::rebase_counters(&self.tx, destination)
    }
}
