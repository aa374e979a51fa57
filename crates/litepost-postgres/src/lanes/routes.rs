//! The SQL behind the rules of [`litepost_store::routing`].

use litepost_core::pipeline::{BlockedGroup, LaneState};
use litepost_core::{Millis, OrderingGroup, Seq, SeqRanges};
use litepost_store::StoredState;
use litepost_store::health::ReachedLimit;
use litepost_store::lanes::CursorRow;
use litepost_store::meta;
use litepost_store::operations::AuditAttribution;
use litepost_store::routing::{DistinctEventKinds, EnvelopeVisitor, LanePosition, StateTransaction};
use litepost_store::snapshot::DeadRead;
use litepost_store::{StoreError, clock};
use serde_json::Value as Json;
use tokio_postgres::Row;

use super::load::{self, split_of};
use super::{events, settle, small};
use crate::db::{Db, Params, RowColumns as _, Tx};
use crate::lock;
use crate::snapshot::PostgresSnapshot;

const READING: &str = "reading the routing history";
const WRITING: &str = "applying a routing change";

/// Rows that one statement reads or writes.
const PAGE: u16 = 10_000;

fn exists(db: &Db, sql: &str, params: Params<'_>) -> Result<bool, StoreError> {
    Ok(db.value(READING, &format!("SELECT EXISTS ({sql})"), params)?.unwrap_or(false))
}

/// The first two columns of each row.
fn pairs<A, B, All>(rows: &[Row]) -> Result<All, StoreError>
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
        let snapshot = self.read(doing)?;
        // A dropped partition would vanish even from an earlier snapshot.
        self.batch(doing, "LOCK TABLE ONLY litepost_log_data IN ACCESS SHARE MODE")?;
        Ok(Box::new(snapshot))
    }

    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError> {
        Ok(Box::new(lock::begin(self, doing)?))
    }

    fn can_set_aside(&self) -> Result<bool, StoreError> {
        Ok(true)
    }

    fn reached_limit(&self) -> Result<Option<ReachedLimit>, StoreError> {
        crate::limits::reached(self)
    }

    fn setting(&self, name: &str) -> Result<Option<String>, StoreError> {
        self.value("reading a setting", "SELECT value FROM litepost_meta WHERE name = $1", &[&name])
    }

    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_meta (name, value) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET value = $2";
        self.execute("saving a setting", sql, &[&name, &value]).map(drop)
    }

    fn delete_setting(&self, name: &str) -> Result<(), StoreError> {
        self.execute("deleting a setting", "DELETE FROM litepost_meta WHERE name = $1", &[&name]).map(drop)
    }

    fn has_settings(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        exists(self, "SELECT FROM litepost_meta WHERE name >= $1 AND name < $2", &[&from, &to])
    }

    fn delete_settings(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM litepost_meta WHERE name = ANY(ARRAY( \
            SELECT name FROM litepost_meta WHERE name >= $1 AND name < $2 ORDER BY name LIMIT 500))";
        self.execute("deleting settings", sql, &[&from, &to]).map(drop)
    }

    fn passed_by_all(&self) -> Result<Seq, StoreError> {
        Ok(Seq(self.value(READING, "SELECT min(acked) FROM litepost_cursor", &[])?.unwrap_or(0)))
    }

    fn settings_under(&self, prefix: &str) -> Result<Vec<(String, String)>, StoreError> {
        let sql = "SELECT substr(name, length($1::text) + 1), value FROM litepost_meta WHERE name > $1 AND name < $2 ORDER BY name";
        pairs(&self.query(READING, sql, &[&prefix, &meta::after(prefix)])?)
    }

    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        let sql = "SELECT destination, lane, start_after, acked, lanes, ordering, priority, token, ledger <> 0, \
            CASE WHEN owner IS NOT NULL THEN coalesce(holder, '') END, \
            (SELECT max(name) FROM litepost_pause WHERE destination = c.destination AND kind = 'destination'), unrouted, \
            EXISTS (SELECT FROM litepost_meta WHERE name = 'lost_data:' || coalesce( \
            (SELECT value FROM litepost_meta WHERE name = 'state_name:' || c.destination), c.destination)), \
            beat, lease_ms FROM litepost_cursor c ORDER BY 1, 2";
        let read = |row: &Row| {
            Ok(LanePosition {
                destination: row.column(0)?,
                lane: small(row, 1, "litepost_cursor", "lane")?,
                start_after: Seq(row.column(2)?),
                acked: Seq(row.column(3)?),
                split: split_of(row, 4, "litepost_cursor")?,
                token: row.column(7)?,
                has_ledger: row.column(8)?,
                holder: row.column(9)?,
                pause: row.column(10)?,
                passed_over: row.column(11)?,
                has_lost_data: row.column(12)?,
                beat: row.column(13)?,
                lease_ms: row.column(14)?,
            })
        };
        self.query(READING, sql, &[])?.iter().map(read).collect()
    }

    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        load::load(self, destination, lane)
    }

    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError> {
        let sql = "SELECT FROM litepost_cursor WHERE destination = $1 AND lane = $2 AND acked < $3 \
            UNION ALL SELECT FROM litepost_blocked WHERE destination = $1 AND lane = $2 AND first_seq <= $3";
        exists(self, sql, &[&destination, &i64::from(lane), &seq.0])
    }

    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError> {
        let sql = "SELECT max(newest) FROM litepost_split WHERE destination = $1 AND counts = 0";
        Ok(Seq(self.value(READING, sql, &[&destination])?.unwrap_or(0)))
    }

    fn delivered_topics(&self, destination: &str) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT topic FROM litepost_tally WHERE destination = $1 AND delivered > 0 ORDER BY topic";
        self.query(READING, sql, &[&destination])?.iter().map(|row| row.column(0)).collect()
    }

    fn oldest_position(&self) -> Result<Option<Seq>, StoreError> {
        Ok(self.value(READING, "SELECT min(seq) FROM litepost_log", &[])?.map(Seq))
    }

    fn newest_position(&self) -> Result<Seq, StoreError> {
        crate::log::head(self)
    }

    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
        events::each_stored(self, after, last, visit)
    }

    fn kinds_after(&self, after: Seq, last: Seq) -> Result<Option<DistinctEventKinds>, StoreError> {
        events::kinds_after(self, after, last).map(Some)
    }

    fn dead_positions(&self, destination: Option<&str>, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_dead WHERE seq > $1 AND seq <= $2 AND replayed_as IS DISTINCT FROM seq \
            AND destination = ANY(ARRAY(SELECT destination FROM litepost_cursor WHERE lane = 0 AND $3 IN (destination, '')))";
        let destination = destination.unwrap_or_default();
        self.query(READING, sql, &[&after.0, &last.0, &destination])?.iter().map(|row| row.column(0).map(Seq)).collect()
    }

    fn dead_reader(&self) -> Option<Box<dyn DeadRead + '_>> {
        Some(Box::new(PostgresSnapshot { tx: self.join(READING) }))
    }

    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError> {
        let sql = "SELECT seq, topic, taken <> 0 FROM litepost_unrouted WHERE seq > $1 ORDER BY seq LIMIT $2";
        let (mut after, mut left) = (after.0, limit);
        while left > 0 {
            let rows = self.query(READING, sql, &[&after, &left.min(PAGE.into())])?;
            for row in &rows {
                after = row.column(0)?;
                visit(Seq(after), row.column(1)?, row.column(2)?);
            }
            left = if rows.len() < PAGE.into() { 0 } else { left - i64::from(PAGE) };
        }
        Ok(())
    }

    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_unrouted AS u (seq, topic, taken, since) SELECT *, $4 FROM unnest($1, $2, $3) \
            ON CONFLICT (seq) DO UPDATE SET taken = excluded.taken, \
              since = CASE WHEN excluded.taken = 0 THEN greatest(u.since, $4) ELSE u.since END";
        events.chunks(PAGE.into()).try_for_each(|some| {
            let (seqs, topics, taken): (Vec<i64>, Vec<&str>, Vec<i64>) =
                some.iter().map(|(seq, topic, taken)| (seq.0, topic.as_str(), i64::from(*taken))).collect();
            self.execute(WRITING, sql, &[&seqs, &topics, &taken, &now.0]).map(drop)
        })
    }

    fn restart_retention(&self, now: Millis) -> Result<(), StoreError> {
        self.execute(WRITING, "UPDATE litepost_unrouted SET since = $1 WHERE since < $1", &[&now.0]).map(drop)
    }

    fn has_unrouted_since(&self, cutoff: Millis) -> Result<bool, StoreError> {
        let oldest: Option<i64> = self.value(READING, "SELECT min(since) FROM litepost_unrouted", &[])?;
        Ok(oldest.is_some_and(|since| since <= cutoff.0))
    }

    fn delete_unrouted_since(&self, cutoff: Millis) -> Result<Vec<(String, bool)>, StoreError> {
        let sql = "DELETE FROM litepost_unrouted WHERE seq = ANY(ARRAY( \
            SELECT seq FROM litepost_unrouted WHERE since <= $1 ORDER BY since LIMIT 500)) RETURNING topic, taken <> 0";
        pairs(&self.query(WRITING, sql, &[&cutoff.0])?)
    }

    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError> {
        load::settled(self, destination)
    }

    fn mark_settled(&self, destination: &str, events: &[Seq], settled: bool) -> Result<(), StoreError> {
        let sql = if settled {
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

    fn save_lines(
        &self,
        destination: &str,
        lane: u32,
        (lines, deleted): (&[(OrderingGroup, BlockedGroup)], &[OrderingGroup]),
        added: i64,
    ) -> Result<(), StoreError> {
        settle::block_all(self, destination, lane, lines)?;
        let (kinds, names): (Vec<&str>, Vec<&str>) =
            deleted.iter().map(|line| (line.kind.as_str(), &*line.name)).collect();
        let sql = "DELETE FROM litepost_blocked b USING unnest($3, $4) d (line_kind, line) \
            WHERE (b.destination, b.lane, b.line_kind, b.line) = ($1, $2, d.line_kind, d.line)";
        self.execute(WRITING, sql, &[&destination, &i64::from(lane), &kinds, &names])?;
        let sql = "UPDATE litepost_cursor SET unrouted = greatest(0, unrouted - $3), \
            adjusted = adjusted + greatest(0, $3 - unrouted) WHERE destination = $1 AND lane = $2 AND $3 <> 0";
        self.execute(WRITING, sql, &[&destination, &i64::from(lane), &added]).map(drop)
    }

    fn pass_over(&self, at: &LanePosition, acked: Seq, above: &SeqRanges, events: i64) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET acked = $3, acked_above = $4, unrouted = unrouted + $5 \
            WHERE destination = $1 AND lane = $2";
        let (destination, lane, above) = (&*at.destination, i64::from(at.lane), above.to_text(usize::MAX));
        self.execute(WRITING, sql, &[&destination, &lane, &acked.0, &above, &events]).map(drop)
    }

    fn write_audit(&self, who: &AuditAttribution, action: &str, detail: &Json) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_audit (at, actor, action, reason, detail) VALUES ($1, $2, $3, $4, $5)";
        let (now, detail) = (clock::wall().0, detail.to_string());
        self.execute("writing the audit trail", sql, &[&now, &who.actor, &action, &who.reason, &detail]).map(drop)
    }
}
