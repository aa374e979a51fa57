//! The SQL behind the rules of [`litepost_store::routing`].

use litepost_core::pipeline::{BlockedGroup, LaneState, StoredDeadKeys};
use litepost_core::{Millis, OrderingGroup, Seq, SeqRanges};
use litepost_store::StoredState;
use litepost_store::health::ReachedLimit;
use litepost_store::lanes::CursorRow;
use litepost_store::meta;
use litepost_store::operations::AuditAttribution;
use litepost_store::routing::{
    DistinctEventKinds, EnvelopeVisitor, ExpiredRecord, LanePosition, StateTransaction, UnroutedExpiry,
};
use litepost_store::snapshot::DeadRead;
use litepost_store::{StoreError, clock};
use serde_json::Value as Json;
use tokio_postgres::Row;

use super::load::{self, assignment_from_row};
use super::{decode_u32, events, settle};
use crate::db::{Db, Params, RowColumns as _, Tx};
use crate::lock;
use crate::snapshot::PostgresSnapshot;

const READING: &str = "reading the routing history";
const WRITING: &str = "applying a routing change";

/// Rows that one statement reads or writes.
const PAGE_SIZE: u16 = 10_000;

fn has_rows(db: &Db, sql: &str, params: Params<'_>) -> Result<bool, StoreError> {
    Ok(db.query_value(READING, &format!("SELECT EXISTS ({sql})"), params)?.unwrap_or(false))
}

/// The first two columns of each row.
fn decode_pairs<A, B, All>(rows: &[Row]) -> Result<All, StoreError>
where
    A: tokio_postgres::types::FromSqlOwned,
    B: tokio_postgres::types::FromSqlOwned,
    All: FromIterator<(A, B)>,
{
    rows.iter().map(|row| Ok((row.column(0)?, row.column(1)?))).collect()
}

impl StateTransaction for Tx<'_> {
    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        Tx::commit(*self)
    }
}

impl StoredState for Db {
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError> {
        let snapshot = self.begin_read_only(doing)?;
        // The rows of a table that is truncated or rewritten would vanish even from an earlier snapshot.
        self.execute_batch(doing, "LOCK TABLE ONLY litepost_log_data IN ACCESS SHARE MODE")?;
        Ok(Box::new(snapshot))
    }

    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError> {
        Ok(Box::new(lock::begin_locked(self, doing)?))
    }

    fn reached_limit(&self) -> Result<Option<ReachedLimit>, StoreError> {
        crate::limits::find_reached_limit(self)
    }

    fn setting(&self, name: &str) -> Result<Option<String>, StoreError> {
        self.query_value("reading a setting", "SELECT value FROM litepost_meta WHERE name = $1", &[&name])
    }

    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_meta (name, value) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET value = $2";
        self.execute("saving a setting", sql, &[&name, &value]).map(drop)
    }

    fn delete_setting(&self, name: &str) -> Result<(), StoreError> {
        self.execute("deleting a setting", "DELETE FROM litepost_meta WHERE name = $1", &[&name]).map(drop)
    }

    fn has_settings(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        has_rows(self, "SELECT FROM litepost_meta WHERE name >= $1 AND name < $2", &[&from, &to])
    }

    fn delete_settings(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_meta WHERE name = ANY(ARRAY( \
            SELECT name FROM litepost_meta WHERE name >= $1 AND name < $2 ORDER BY name LIMIT 500))";
        self.execute("deleting settings", sql, &[&from, &to]).map(drop)
    }

    fn passed_by_all(&self) -> Result<Seq, StoreError> {
        Ok(Seq(self.query_value(READING, "SELECT min(acked) FROM litepost_cursor", &[])?.unwrap_or(0)))
    }

    /// The settings whose names begin with `prefix`, with the prefix removed.
    fn settings_under(&self, prefix: &str) -> Result<Vec<(String, String)>, StoreError> {
        let sql = "SELECT substr(name, length($1::text) + 1), value FROM litepost_meta WHERE name > $1 AND name < $2 ORDER BY name";
        let upper_bound = meta::after(prefix);
        decode_pairs(&self.query(READING, sql, &[&prefix, &upper_bound])?)
    }

    /// Reads every lane's cursor, assignment and lease, and whether its destination is paused or has lost data.
    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        // A renamed destination keeps its `lost_data:` setting under an internal name, which `state_name:` holds.
        let sql = "SELECT destination, lane, start_after, acked, lanes, ordering, priority, token, ledger <> 0, \
            CASE WHEN owner IS NOT NULL THEN coalesce(holder, '') END, \
            (SELECT max(name) FROM litepost_pause WHERE destination = c.destination AND kind = 'destination'), unrouted, \
            EXISTS (SELECT FROM litepost_meta WHERE name = 'lost_data:' || coalesce( \
            (SELECT value FROM litepost_meta WHERE name = 'state_name:' || c.destination), c.destination)), \
            beat, lease_ms FROM litepost_cursor c ORDER BY 1, 2";

        let decode_row = |row: &Row| {
            Ok(LanePosition {
                destination: row.column(0)?,
                lane: decode_u32(row, 1, "litepost_cursor", "lane")?,
                start_after: Seq(row.column(2)?),
                acked: Seq(row.column(3)?),
                split: assignment_from_row(row, 4, "litepost_cursor")?,
                token: row.column(7)?,
                has_ledger: row.column(8)?,
                holder: row.column(9)?,
                pause: row.column(10)?,
                // The number of events that were not meant for this destination.
                passed_over: row.column(11)?,
                has_lost_data: row.column(12)?,
                beat: row.column(13)?,
                lease_ms: row.column(14)?,
            })
        };
        self.query(READING, sql, &[])?.iter().map(decode_row).collect()
    }

    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        load::load_lane(self, destination, lane)
    }

    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT FROM litepost_cursor WHERE destination = $1 AND lane = $2 AND acked < $3 \
            UNION ALL SELECT FROM litepost_blocked WHERE destination = $1 AND lane = $2 AND first_seq <= $3";
        has_rows(self, sql, &[&destination, &i64::from(lane), &seq.0])
    }

    /// Where the log ended at the destination's last rewind, which is a former lane assignment with `counts = 0`.
    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError> {
        let sql = "SELECT max(newest) FROM litepost_split WHERE destination = $1 AND counts = 0";
        Ok(Seq(self.query_value(READING, sql, &[&destination])?.unwrap_or(0)))
    }

    fn delivered_topics(&self, destination: &str) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT topic FROM litepost_tally WHERE destination = $1 AND delivered > 0 ORDER BY topic";
        self.query(READING, sql, &[&destination])?.iter().map(|row| row.column(0)).collect()
    }

    fn oldest_position(&self) -> Result<Option<Seq>, StoreError> {
        Ok(self.query_value(READING, "SELECT min(seq) FROM litepost_log", &[])?.map(Seq))
    }

    fn newest_position(&self) -> Result<Seq, StoreError> {
        crate::log::read_head(self)
    }

    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
        events::each_stored(self, after, last, visit)
    }

    fn kinds_after(&self, after: Seq, last: Seq) -> Result<Option<DistinctEventKinds>, StoreError> {
        events::kinds_after(self, after, last).map(Some)
    }

    fn dead_positions(&self, destination: Option<&str>, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        // A dead letter that was replayed at its own position is pending again. An empty name selects all destinations.
        let sql = "SELECT seq FROM litepost_dead WHERE seq > $1 AND seq <= $2 AND replayed_as IS DISTINCT FROM seq \
            AND destination = ANY(ARRAY(SELECT destination FROM litepost_cursor WHERE lane = 0 AND $3 IN (destination, '')))";
        let destination = destination.unwrap_or_default();
        self.query(READING, sql, &[&after.0, &last.0, &destination])?.iter().map(|row| row.column(0).map(Seq)).collect()
    }

    fn dead_keys(&self, destination: &str, replays_after: Seq) -> Result<StoredDeadKeys, StoreError> {
        let sql = "SELECT key, seq, replayed_as FROM litepost_dead \
            WHERE destination = $1 AND key IS NOT NULL AND discarded_at IS NULL AND (replayed_at IS NULL OR replayed_as > $2)";
        let mut dead_keys = StoredDeadKeys::default();
        for row in self.query(READING, sql, &[&destination, &replays_after.0])? {
            dead_keys.add(&row.column::<String>(0)?, row.seq(1)?, row.column::<Option<i64>>(2)?.map(Seq));
        }
        Ok(dead_keys)
    }

    fn dead_reader(&self) -> Option<Box<dyn DeadRead + '_>> {
        Some(Box::new(PostgresSnapshot { tx: self.join_transaction(READING) }))
    }

    /// Visits up to `limit` events that matched no destination, in order: position, topic, and whether a destination
    /// has since taken the event.
    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError> {
        let sql = "SELECT seq, topic, taken <> 0 FROM litepost_unrouted WHERE seq > $1 ORDER BY seq LIMIT $2";
        let Seq(mut after) = after;
        let mut remaining = limit;

        while remaining > 0 {
            let rows = self.query(READING, sql, &[&after, &remaining.min(PAGE_SIZE.into())])?;
            for row in &rows {
                after = row.column(0)?;
                let topic = row.column(1)?;
                let is_taken = row.column(2)?;
                visit(Seq(after), topic, is_taken);
            }

            let is_last_page = rows.len() < PAGE_SIZE.into();
            remaining = if is_last_page { 0 } else { remaining - i64::from(PAGE_SIZE) };
        }
        Ok(())
    }

    /// Inserts or updates the records of events that matched no destination: position, topic, and whether a destination
    /// has since taken the event. The retention (`since`) of one that is not taken restarts at `now`.
    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_unrouted AS u (seq, topic, taken, since) SELECT *, $4 FROM unnest($1, $2, $3) \
            ON CONFLICT (seq) DO UPDATE SET taken = excluded.taken, \
              since = CASE WHEN excluded.taken = 0 THEN greatest(u.since, $4) ELSE u.since END";

        events.chunks(PAGE_SIZE.into()).try_for_each(|page| {
            let (seqs, topics, taken_flags): (Vec<i64>, Vec<&str>, Vec<i64>) =
                page.iter().map(|(seq, topic, is_taken)| (seq.0, topic.as_str(), i64::from(*is_taken))).collect();
            self.execute(WRITING, sql, &[&seqs, &topics, &taken_flags, &now.0]).map(drop)
        })
    }

    fn restart_retention(&self, now: Millis) -> Result<(), StoreError> {
        self.execute(WRITING, "UPDATE litepost_unrouted SET since = $1 WHERE since < $1", &[&now.0]).map(drop)
    }

    fn has_unrouted_between(&self, after: Millis, through: Millis) -> Result<bool, StoreError> {
        let sql = "SELECT min(since) FROM litepost_unrouted WHERE since > $1";
        let oldest: Option<i64> = self.query_value(READING, sql, &[&after.0])?;
        Ok(oldest.is_some_and(|since| since <= through.0))
    }

    fn delete_unrouted(&self, expiry: UnroutedExpiry) -> Result<Vec<ExpiredRecord>, StoreError> {
        let sql = "DELETE FROM litepost_unrouted WHERE seq = ANY(ARRAY(SELECT seq FROM litepost_unrouted \
            WHERE since > $1 AND since <= $2 AND (taken <> 0 OR NOT $3) ORDER BY since LIMIT 500)) RETURNING topic, taken <> 0, since";
        let rows = self.query(WRITING, sql, &[&expiry.after.0, &expiry.through.0, &expiry.only_taken])?;
        rows.iter()
            .map(|row| Ok(ExpiredRecord { topic: row.column(0)?, is_taken: row.column(1)?, since: row.millis(2)? }))
            .collect()
    }

    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError> {
        load::read_settled_seqs(self, destination)
    }

    fn mark_settled(&self, destination: &str, events: &[Seq], is_settled: bool) -> Result<(), StoreError> {
        let sql = if is_settled {
            "INSERT INTO litepost_settled (destination, seq) SELECT $1, unnest($2) ON CONFLICT DO NOTHING"
        } else {
            "DELETE FROM litepost_settled WHERE destination = $1 AND seq = ANY($2)"
        };
        let positions: Vec<i64> = events.iter().map(|seq| seq.0).collect();
        self.execute(WRITING, sql, &[&destination, &positions]).map(drop)
    }

    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError> {
        let sql = "INSERT INTO litepost_skip (destination, seq) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        Ok(self.execute(WRITING, sql, &[&destination, &seq.0])? == 1)
    }

    /// Saves some blocked groups and deletes others, so that they contain `added_events` more events.
    fn save_lines(
        &self,
        destination: &str,
        lane: u32,
        (saved_groups, deleted_groups): (&[(OrderingGroup, BlockedGroup)], &[OrderingGroup]),
        added_events: i64,
    ) -> Result<(), StoreError> {
        settle::upsert_blocked_groups(self, destination, lane, saved_groups)?;

        let (kinds, names): (Vec<&str>, Vec<&str>) =
            deleted_groups.iter().map(|group| (group.kind.as_str(), &*group.name)).collect();
        let sql = "DELETE FROM litepost_blocked b USING unnest($3, $4) d (line_kind, line) \
            WHERE (b.destination, b.lane, b.line_kind, b.line) = ($1, $2, d.line_kind, d.line)";
        self.execute(WRITING, sql, &[&destination, &i64::from(lane), &kinds, &names])?;

        // The lane had counted the added events as meant for other destinations (`unrouted`). That counter stops at
        // zero, and the rest goes to `adjusted`, a correction to the number of events that the lane has passed.
        let sql = "UPDATE litepost_cursor SET unrouted = greatest(0, unrouted - $3), \
            adjusted = adjusted + greatest(0, $3 - unrouted) WHERE destination = $1 AND lane = $2 AND $3 <> 0";
        self.execute(WRITING, sql, &[&destination, &i64::from(lane), &added_events]).map(drop)
    }

    /// Sets a lane's cursor (`acked`) and the settled ranges after it. Counts the `event_count` events that it passes
    /// as meant for other destinations (`unrouted`).
    fn pass_over(
        &self,
        position: &LanePosition,
        acked: Seq,
        acked_above: &SeqRanges,
        event_count: i64,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET acked = $3, acked_above = $4, unrouted = unrouted + $5 \
            WHERE destination = $1 AND lane = $2";
        let destination = &*position.destination;
        let lane = i64::from(position.lane);
        let max_ranges = usize::MAX;
        let acked_above = acked_above.to_text(max_ranges);
        self.execute(WRITING, sql, &[&destination, &lane, &acked.0, &acked_above, &event_count]).map(drop)
    }

    fn write_audit(&self, attribution: &AuditAttribution, action: &str, detail: &Json) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_audit (at, actor, action, reason, detail) VALUES ($1, $2, $3, $4, $5)";
        let now_ms = clock::wall().0;
        let detail = detail.to_string();
        self.execute(
            "writing the audit trail",
            sql,
            &[&now_ms, &attribution.actor, &action, &attribution.reason, &detail],
        )
        .map(drop)
    }
}
