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
const KEYS: &str = "updating blocked keys";

impl PostgresSnapshot<'_> {
    /// Updates the selected keys. `?` in `assignments` stands for `now`.
    fn update_keys(&self, assignments: &str, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        let mut selected = SqlConditions::of_keys(filter);
        let assignments = assignments.replace('?', &selected.bind(now.0));
        self.run(KEYS, &format!("UPDATE litepost_blocked SET {assignments} WHERE {selected}"), &selected.params())
    }
}

impl CursorAdmin for PostgresSnapshot<'_> {
    fn save_cursor(&self, cursor: &Cursor) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET generation = $3, start_after = $4, acked = $5, \
            acked_above = coalesce($6, acked_above), reached = $7, delivered = $8, dead = $9, expired = $10, skipped = $11, \
            unrouted = $12, adjusted = $13, purged = $14, updated_at = $15, state = $16, state_error = $17 \
            WHERE destination = $1 AND lane = $2";
        let values: Params<'_> = &[
            &cursor.destination,
            &i64::from(cursor.lane),
            &cursor.generation,
            &cursor.start_after.0,
            &cursor.acked.0,
            &cursor.acked_above.as_ref().map(|above| above.to_text(usize::MAX)),
            &cursor.reached.0,
            &cursor.counters.delivered,
            &cursor.counters.dead,
            &cursor.counters.expired,
            &cursor.counters.skipped,
            &cursor.counters.unrouted,
            &cursor.adjusted,
            &cursor.purged,
            &cursor.updated_at.0,
            &cursor.state,
            &cursor.state_error,
        ];
        match self.execute(DOING, sql, values)? {
            0 => Err(StoreError::UnknownLane { destination: cursor.destination.clone(), lane: cursor.lane }),
            _ => Ok(()),
        }
    }

    fn replace_lanes(
        &self,
        destination: &str,
        split: &LaneAssignment,
        cursors: &[Cursor],
        settled: &routing::SettledByLanes,
    ) -> Result<(), StoreError> {
        routing::with_new_lanes(&*self.tx, destination, settled, || {
            self.run(DOING, "DELETE FROM litepost_cursor WHERE destination = $1", &[&destination])?;
            let sql = "INSERT INTO litepost_cursor (destination, lane, lanes, token, ledger, ordering, priority, \
            start_after, acked, updated_at) VALUES ($1, $2, $3, $4, $5, $6, $7, 0, 0, 0)";
            let (ordering, priority) = (split.ordering.as_str(), split.priority.to_text());
            for cursor in cursors {
                let (lane, lanes, ledger) = (i64::from(cursor.lane), i64::from(cursor.lanes), i64::from(cursor.ledger));
                self.run(DOING, sql, &[&destination, &lane, &lanes, &cursor.token, &ledger, &ordering, &priority])?;
                self.save_cursor(cursor)?;
            }
            Ok(())
        })
    }

    fn save_key(&self, destination: &str, key: &BlockedGroupInLane) -> Result<(), StoreError> {
        lanes::block(&self.tx, destination, key.lane, &key.line, &key.row)
    }

    fn delete_keys(&self, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        let selected = SqlConditions::of_keys(filter);
        self.run(KEYS, &format!("DELETE FROM litepost_blocked WHERE {selected}"), &selected.params())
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

    fn save_split(&self, destination: &str, former: &FormerAssignment) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_split (destination, generation, lanes, ordering, priority, counts, reached, \
            ended_at, newest) SELECT $1, $2, $3, $4, $5, $6, $7, $8, seq FROM litepost_head \
            ON CONFLICT (destination, generation) DO UPDATE SET counts = $6, reached = $7";
        let values: Params<'_> = &[
            &destination,
            &former.generation,
            &i64::from(former.split.lanes),
            &former.split.ordering.as_str(),
            &former.split.priority.to_text(),
            &i64::from(former.counts),
            &former.reached.iter().map(Seq::to_string).collect::<Vec<_>>().join(","),
            &clock::wall().0,
        ];
        self.run(DOING, sql, values)
    }

    fn disown(&self, destination: &str) -> Result<(), StoreError> {
        routing::disown(&*self.tx, destination)?;
        self.run(DOING, "UPDATE litepost_split SET newest = 0 WHERE destination = $1", &[&destination])
    }

    fn delete_splits(&self, destination: &str, before: Millis, settled: Seq) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_split WHERE destination = $1 AND ended_at < $2 AND newest <= $3";
        self.run(DOING, sql, &[&destination, &before.0, &settled.0])
    }

    fn add_rewound(&self, destination: &str, topic: &[u8], events: i64) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_tally AS t (destination, topic, again) VALUES ($1, convert_from($2, 'UTF8'), $3) \
            ON CONFLICT (destination, topic) DO UPDATE SET again = t.again + excluded.again";
        self.run(DOING, sql, &[&destination, &topic, &events])
    }

    fn rebase_tallies(&self, destination: &str) -> Result<(), StoreError> {
        tally::rebase(&self.tx, destination)
    }
}
