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
    /// Runs an UPDATE or DELETE on the selected keys. `now` is the value of its parameter, if it has one.
    fn change_keys(&self, change: &str, now: Option<Millis>, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        let (conditions, values) = key_conditions(filter);
        let values = now.map(|now| now.0.into()).into_iter().chain(values);
        self.run("updating blocked keys", &format!("{change} WHERE {conditions}"), params_from_iter(values))
    }
}

impl CursorAdmin for SqliteTx<'_> {
    fn save_cursor(&self, cursor: &Cursor) -> Result<(), StoreError> {
        let sql = "UPDATE main.litepost_cursor SET generation = ?3, start_after = ?4, acked = ?5, \
            acked_above = coalesce(?6, acked_above), reached = ?7, delivered = ?8, dead = ?9, expired = ?10, skipped = ?11, \
            unrouted = ?12, adjusted = ?13, purged = ?14, updated_at = ?15, state = ?16, state_error = ?17 \
            WHERE destination = ?1 AND lane = ?2";
        let values = params![
            cursor.destination,
            cursor.lane,
            cursor.generation,
            cursor.start_after.0,
            cursor.acked.0,
            cursor.acked_above.as_ref().map(|above| above.to_text(usize::MAX)),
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
        routing::with_new_lanes(&self.stored, destination, settled, || {
            self.run(DOING, "DELETE FROM main.litepost_cursor WHERE destination = ?1", [destination])?;
            let sql = "INSERT INTO main.litepost_cursor (destination, lane, lanes, token, ledger, ordering, priority, \
            start_after, acked, updated_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, 0, 0, 0)";
            let (ordering, priority) = (split.ordering.as_str(), split.priority.to_text());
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

    fn save_key(&self, destination: &str, key: &BlockedGroupInLane) -> Result<(), StoreError> {
        lanes::block(self.connection, destination, key.lane, &key.line, &key.row)
    }

    fn delete_keys(&self, filter: &KeyFilter<'_>) -> Result<(), StoreError> {
        self.change_keys("DELETE FROM main.litepost_blocked", None, filter)
    }

    fn release_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        let sql = "UPDATE main.litepost_blocked SET state = 'releasing', next_attempt = ?, error_code = nullif(error_code, 'paused')";
        self.change_keys(sql, Some(now), filter)
    }

    fn expedite_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError> {
        self.change_keys("UPDATE main.litepost_blocked SET next_attempt = min(next_attempt, ?)", Some(now), filter)
    }

    fn save_split(&self, destination: &str, former: &FormerAssignment) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_split (destination, generation, lanes, ordering, priority, counts, reached, \
            ended_at, newest) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) \
            ON CONFLICT (destination, generation) DO UPDATE SET counts = ?6, reached = ?7";
        let values = params![
            destination,
            former.generation,
            former.split.lanes,
            former.split.ordering.as_str(),
            former.split.priority.to_text(),
            former.counts,
            former.reached.iter().map(Seq::to_string).collect::<Vec<_>>().join(","),
            clock::wall().0,
            newest(self.connection)?.0,
        ];
        self.run(DOING, sql, values)
    }

    fn disown(&self, destination: &str) -> Result<(), StoreError> {
        routing::disown(&self.stored, destination)?;
        self.run(DOING, "UPDATE main.litepost_split SET newest = 0 WHERE destination = ?1", [destination])
    }

    fn delete_splits(&self, destination: &str, before: Millis, settled: Seq) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_split WHERE destination = ?1 AND ended_at < ?2 AND newest <= ?3";
        self.run(DOING, sql, params![destination, before.0, settled.0])
    }

    fn add_rewound(&self, destination: &str, topic: &[u8], events: i64) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_tally (destination, topic, again) VALUES (?1, ?2, ?3) \
            ON CONFLICT (destination, topic) DO UPDATE SET again = again + excluded.again";
        self.run(DOING, sql, params![destination, ToSqlOutput::Borrowed(ValueRef::Text(topic)), events])
    }

    fn rebase_tallies(&self, destination: &str) -> Result<(), StoreError> {
        tally::set_anew(self.connection, destination)
    }
}
