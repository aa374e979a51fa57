//! The SQL behind [`StoredState`].

use std::borrow::{Borrow, Cow};
use std::ops::{Deref, DerefMut};

use litepost_core::pipeline::{BlockedGroup, LaneState, StoredDeadKeys};
use litepost_core::{Event, Millis, OrderingGroup, Seq, SeqRanges};
use litepost_store::StoredState;
use litepost_store::health::ReachedLimit;
use litepost_store::lanes::CursorRow;
use litepost_store::operations::AuditAttribution;
use litepost_store::routing::{
    EnvelopeVisitor, EventEnvelope, ExpiredRecord, LanePosition, StateTransaction, UnroutedExpiry,
};
use litepost_store::snapshot::DeadRead;
use rusqlite::{Connection, Params, Row, TransactionBehavior, params};
use serde_json::Value as Json;

use super::{ALL_EVENTS, DOING, lossy_text};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};
use crate::lanes::{self};
use crate::snapshot::SqliteSnapshot;

const WRITING: &str = "applying a routing change";

/// A connection, owned or borrowed, as the shared rules use it.
#[derive(Debug)]
pub(crate) struct SqliteState<C>(pub(crate) C);

impl Deref for SqliteState<Connection> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

impl DerefMut for SqliteState<Connection> {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.0
    }
}

struct SqliteStateTransaction<'a>(rusqlite::Transaction<'a>, &'static str);

impl StateTransaction for SqliteStateTransaction<'_> {
    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        let Self(transaction, doing) = *self;
        transaction.commit().doing(doing)
    }
}

impl<C: Borrow<Connection>> SqliteState<C> {
    fn connection(&self) -> &Connection {
        self.0.borrow()
    }

    fn exists(&self, sql: &str, params: impl Params) -> Result<bool, StoreError> {
        self.connection().exists(DOING, sql, params)
    }

    fn execute(&self, sql: &str, params: impl Params) -> Result<usize, StoreError> {
        self.connection().run(WRITING, sql, params)
    }

    fn rows<T>(
        &self,
        sql: &str,
        params: impl Params,
        decode_row: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, StoreError> {
        self.connection().rows(DOING, sql, params, decode_row)
    }
}

impl<C: Borrow<Connection>> StoredState for SqliteState<C> {
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError> {
        let transaction =
            rusqlite::Transaction::new_unchecked(self.connection(), TransactionBehavior::Deferred).doing(doing)?;
        Ok(Box::new(SqliteStateTransaction(transaction, doing)))
    }

    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError> {
        let transaction = crate::write_lock::begin(self.connection()).doing(doing)?;
        Ok(Box::new(SqliteStateTransaction(transaction, doing)))
    }

    fn reached_limit(&self) -> Result<Option<ReachedLimit>, StoreError> {
        let reached_limit = crate::limits::reached_limit(self.connection())?;

        // The limits refuse none of replication's own events.
        let has_only_replicas = reached_limit.is_some()
            && lanes::has_replica(self.connection()).doing(DOING)?
            && !litepost_store::routing::has_event_destination(self)?;
        Ok(reached_limit.filter(|_| !has_only_replicas))
    }

    fn setting(&self, name: &str) -> Result<Option<String>, StoreError> {
        let sql = "SELECT value FROM main.litepost_meta WHERE name = ?1 LIMIT 1";
        self.connection().row(DOING, sql, [name], |row| row.get(0))
    }

    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError> {
        self.connection().run("saving a setting", crate::statements::SAVE_SETTING, [name, value]).map(drop)
    }

    fn delete_setting(&self, name: &str) -> Result<(), StoreError> {
        self.connection().run("deleting a setting", crate::statements::DELETE_SETTING, [name]).map(drop)
    }

    fn has_settings(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        self.exists("SELECT 1 FROM main.litepost_meta WHERE name >= ?1 AND name < ?2", [from, to])
    }

    fn delete_settings(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_meta WHERE name IN \
            (SELECT name FROM main.litepost_meta WHERE name >= ?1 AND name < ?2 ORDER BY name LIMIT 500)";
        self.execute(sql, [from, to]).map(drop)
    }

    /// The last position that every cursor has passed.
    fn passed_by_all(&self) -> Result<Seq, StoreError> {
        self.connection().value(DOING, "SELECT coalesce(min(acked), 0) FROM main.litepost_cursor", []).map(Seq)
    }

    fn settings_under(&self, prefix: &str) -> Result<Vec<(String, String)>, StoreError> {
        self.rows(crate::statements::LIST_SETTINGS, [prefix], |row| row.try_into())
    }

    /// Every lane with its cursor, lease, pause and lane assignment, sorted by destination and lane.
    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        // The subqueries read the name of a pause of the whole destination, and whether it is stopped for lost data.
        // That record is stored under the destination's name before any rename (`state_name:`).
        let sql = "SELECT destination, lane, start_after, acked, lanes, ordering, priority, token, ledger, \
            CASE WHEN owner IS NOT NULL THEN coalesce(holder, '') END, \
            (SELECT max(name) FROM main.litepost_pause WHERE destination = c.destination AND kind = 'destination'), unrouted, \
            EXISTS (SELECT 1 FROM main.litepost_meta WHERE name = 'lost_data:' || coalesce( \
            (SELECT value FROM main.litepost_meta WHERE name = 'state_name:' || c.destination), c.destination)), \
            beat, lease_ms FROM main.litepost_cursor c ORDER BY destination, lane";

        let lanes = self.rows(sql, [], |row| {
            let destination = row.get(0)?;
            let lane = row.get(1)?;
            let start_after = Seq(row.get(2)?);
            let acked = Seq(row.get(3)?);
            let token = row.get(7)?;
            let has_ledger = row.get(8)?;
            let holder = row.get(9)?;
            let pause = row.get(10)?;
            let events_for_others = row.get(11)?;
            let has_lost_data = row.get(12)?;
            let heartbeat = row.get(13)?;
            let lease_ms = row.get(14)?;

            // Decodes `lanes, ordering, priority`. Its error is not one of SQLite's, hence the nested `Result`.
            let first_assignment_column = 4;
            let assignment = lanes::split_of(row, first_assignment_column, "litepost_cursor");
            Ok(assignment.map(|assignment| LanePosition {
                destination,
                lane,
                start_after,
                acked,
                split: assignment,
                token,
                beat: heartbeat,
                lease_ms,
                holder,
                has_ledger,
                pause,
                passed_over: events_for_others,
                has_lost_data,
            }))
        })?;
        lanes.into_iter().collect()
    }

    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        lanes::load(self.connection(), destination, lane)
    }

    /// Whether the lane's cursor is before `seq`, or one of its blocked groups starts at `seq` or earlier.
    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane = ?2 AND acked < ?3 \
            UNION ALL SELECT 1 FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 AND first_seq <= ?3";
        self.exists(sql, params![destination, lane, seq.0])
    }

    /// Where the log ended at the destination's last rewind that started a new lane assignment; otherwise 0.
    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError> {
        let sql = "SELECT coalesce(max(newest), 0) FROM main.litepost_split WHERE destination = ?1 AND counts = 0";
        self.connection().query_row(sql, [destination], |row| row.get(0).map(Seq)).doing(DOING)
    }

    fn delivered_topics(&self, destination: &str) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT topic FROM main.litepost_tally WHERE destination = ?1 AND delivered > 0";
        self.rows(sql, [destination], |row| Ok(lossy_text(row, 0).unwrap_or_default().into_owned()))
    }

    fn oldest_position(&self) -> Result<Option<Seq>, StoreError> {
        let (_newest, oldest) = crate::log::bounds(self.connection())?;
        Ok(oldest.map(Seq))
    }

    fn newest_position(&self) -> Result<Seq, StoreError> {
        crate::log::newest(self.connection())
    }

    /// Visits the events after `after` and up to `last` in order, whether they are in the log or set aside.
    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
        // Each macro expands to the SQL that reads the column of its name as a relay does.
        let sql = format!(
            "SELECT seq, topic, {}, type, nullif(headers, ''), {}, {}, created_at, expires_at FROM {ALL_EVENTS} \
             WHERE seq > ?1 AND seq <= ?2 ORDER BY seq",
            crate::stored::key!(),
            crate::log::only_for!(),
            crate::stored::deliver_after!()
        );

        let mut statement = self.connection().prepare_cached(&sql).doing(DOING)?;
        let mut rows = statement.query([after.0, last.0]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            if visit(&SqliteEnvelope(row))?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The positions in a range at which this destination, or any that is registered, has a dead letter. One that was
    /// replayed at its own position does not count, because its event is pending again.
    fn dead_positions(&self, destination: Option<&str>, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT d.seq FROM main.litepost_cursor c CROSS JOIN main.litepost_dead d \
            ON d.destination = c.destination AND d.seq > ?1 AND d.seq <= ?2 WHERE c.lane = 0 \
            AND c.destination = coalesce(?3, c.destination) AND d.replayed_as IS NOT d.seq";
        self.rows(sql, params![after.0, last.0, destination], |row| row.get(0).map(Seq))
    }

    fn dead_keys(&self, destination: &str, replays_after: Seq) -> Result<StoredDeadKeys, StoreError> {
        let sql = "SELECT key, seq, replayed_as FROM main.litepost_dead \
            WHERE destination = ?1 AND key IS NOT NULL AND discarded_at IS NULL AND (replayed_at IS NULL OR replayed_as > ?2)";
        let mut dead_keys = StoredDeadKeys::default();
        self.rows(sql, params![destination, replays_after.0], |row| {
            // A malformed event's key may not be UTF-8.
            let key = String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?);
            dead_keys.add(&key, Seq(row.get(1)?), row.get::<_, Option<i64>>(2)?.map(Seq));
            Ok(())
        })?;
        Ok(dead_keys)
    }

    fn dead_reader(&self) -> Option<Box<dyn DeadRead + '_>> {
        let connection = self.connection();
        Some(Box::new(SqliteSnapshot { connection, stored: SqliteState(connection), transaction: () }))
    }

    /// Visits the recorded unrouted events in order: position, topic, and whether a destination has taken the event.
    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError> {
        let sql = "SELECT seq, topic, taken FROM main.litepost_unrouted WHERE seq > ?1 ORDER BY seq LIMIT ?2";
        let visit_row = |row: &Row<'_>| {
            visit(Seq(row.get(0)?), &lossy_text(row, 1).unwrap_or_default(), row.get(2)?);
            Ok(())
        };
        self.rows(sql, [after.0, limit], visit_row).map(drop)
    }

    /// Records events as unrouted, or as taken by a destination. The retention (`since`) of one that is not taken
    /// starts `now` at the earliest.
    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO main.litepost_unrouted (seq, topic, since, taken) VALUES (?1, ?2, ?3, ?4) \
            ON CONFLICT (seq) DO UPDATE SET taken = ?4, since = iif(?4, since, max(since, ?3))";
        events
            .iter()
            .try_for_each(|(seq, topic, is_taken)| self.execute(sql, params![seq.0, topic, now.0, is_taken]).map(drop))
    }

    fn restart_retention(&self, now: Millis) -> Result<(), StoreError> {
        self.execute("UPDATE main.litepost_unrouted SET since = ?1 WHERE since < ?1", [now.0]).map(drop)
    }

    fn has_unrouted_between(&self, after: Millis, through: Millis) -> Result<bool, StoreError> {
        self.exists("SELECT 1 FROM main.litepost_unrouted WHERE since > ?1 AND since <= ?2", [after.0, through.0])
    }

    fn delete_unrouted(&self, expiry: UnroutedExpiry) -> Result<Vec<ExpiredRecord>, StoreError> {
        let sql = "DELETE FROM main.litepost_unrouted WHERE seq IN (SELECT seq FROM main.litepost_unrouted \
            WHERE since > ?1 AND since <= ?2 AND (taken OR NOT ?3) ORDER BY since LIMIT 500) RETURNING topic, taken, since";
        self.rows(sql, params![expiry.after.0, expiry.through.0, expiry.only_taken], |row| {
            Ok(ExpiredRecord { topic: row.get(0)?, is_taken: row.get(1)?, since: Millis(row.get(2)?) })
        })
    }

    /// The destination's events that are settled although a blocked group may start before them, in order.
    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT seq FROM main.litepost_settled WHERE destination = ?1 ORDER BY seq";
        self.rows(sql, [destination], |row| row.get(0).map(Seq))
    }

    fn mark_settled(&self, destination: &str, events: &[Seq], is_settled: bool) -> Result<(), StoreError> {
        let sql = if is_settled {
            "INSERT OR IGNORE INTO main.litepost_settled (destination, seq) VALUES (?1, ?2)"
        } else {
            "DELETE FROM main.litepost_settled WHERE destination = ?1 AND seq = ?2"
        };
        events.iter().try_for_each(|seq| self.execute(sql, params![destination, seq.0]).map(drop))
    }

    /// Marks an event to be skipped. False if it was marked already.
    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        let sql = "INSERT OR IGNORE INTO main.litepost_skip (destination, seq) VALUES (?1, ?2)";
        Ok(self.execute(sql, params![destination, seq.0])? == 1)
    }

    /// Saves some blocked groups and deletes others, so that the lane's groups contain `added_events` more events.
    fn save_lines(
        &self,
        destination: &str,
        lane: u32,
        (groups_to_save, groups_to_delete): (&[(OrderingGroup, BlockedGroup)], &[OrderingGroup]),
        added_events: i64,
    ) -> Result<(), StoreError> {
        groups_to_save
            .iter()
            .try_for_each(|(group, row)| lanes::block(self.connection(), destination, lane, group, row))?;
        groups_to_delete
            .iter()
            .try_for_each(|group| lanes::forget_line(self.connection(), destination, lane, group))?;

        // The cursor has passed the added events, and counted them as not for this lane (`unrouted`). Take them off
        // that count. Any excess raises `adjusted`, a correction to the number of events passed, so that the counters
        // add up.
        let sql = "UPDATE main.litepost_cursor SET unrouted = max(0, unrouted - ?3), \
            adjusted = adjusted + max(0, ?3 - unrouted) WHERE destination = ?1 AND lane = ?2 AND ?3 <> 0";
        self.execute(sql, params![destination, lane, added_events]).map(drop)
    }

    /// Moves a lane's cursor past `event_count` events that the lane does not take, which the column `unrouted` counts.
    /// `acked_above` has the settled ranges after the new cursor, `acked`.
    fn pass_over(
        &self,
        lane: &LanePosition,
        acked: Seq,
        acked_above: &SeqRanges,
        event_count: i64,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE main.litepost_cursor SET acked = ?3, acked_above = ?4, unrouted = unrouted + ?5 \
            WHERE destination = ?1 AND lane = ?2";
        let max_ranges = usize::MAX;
        let values = params![lane.destination, lane.lane, acked.0, acked_above.to_text(max_ranges), event_count];
        self.execute(sql, values).map(drop)
    }

    fn write_audit(&self, attribution: &AuditAttribution, action: &str, detail: &Json) -> Result<(), StoreError> {
        crate::admin::audit::write_entry(self.connection(), attribution, action, None, detail)
    }
}

/// A row of [`StoredState::each_stored`].
struct SqliteEnvelope<'a>(&'a Row<'a>);

impl EventEnvelope for SqliteEnvelope<'_> {
    fn seq(&self) -> Seq {
        Seq(self.0.get_ref_unwrap(0).as_i64().unwrap_or_default())
    }

    fn topic(&self) -> Cow<'_, str> {
        lossy_text(self.0, 1).unwrap_or_default()
    }

    fn kind(&self) -> Cow<'_, str> {
        lossy_text(self.0, 3).unwrap_or_default()
    }

    /// Decodes the row as an event with an empty id and payload.
    fn event(&self) -> Event {
        let Self(row) = self;
        let read_time = |column: usize| row.get_ref_unwrap(column).as_i64().ok().map(crate::contract::millis);

        let mut event = Event::new(self.seq(), "", &self.topic(), "");
        event.key = lossy_text(row, 2).as_deref().map(Into::into);
        event.kind = self.kind().into();
        event.headers = lossy_text(row, 4).map(Into::into);
        let sole_destination = lossy_text(row, 5);
        event.only_for = sole_destination.map(Into::into);
        event.deliver_after = read_time(6);
        event.created_at = read_time(7).unwrap_or_default();
        event.expires_at = crate::stored::optional_time(row.get_ref_unwrap(8).as_i64().ok());
        event
    }
}
