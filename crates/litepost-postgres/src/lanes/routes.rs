//! The SQL behind the rules of [`litepost_store::routing`].

use std::collections::BTreeMap;

use litepost_core::pipeline::{BlockedLine, LaneState};
use litepost_core::{Line, Millis, Seq, SeqRanges, Split};
use litepost_store::lanes::{CursorRow, Lease};
use litepost_store::operations::Who;
use litepost_store::routing::{self, EnvelopeVisitor, Kinds, LanePosition, RouteState, Transaction};
use litepost_store::{StoreError, clock};
use serde_json::Value as Json;
use tokio_postgres::Row;

use super::load::{self, split_of};
use super::{events, settle, small};
use crate::db::{Columns as _, Db, Params, Tx};
use crate::lock::{self, Durability};

const READING: &str = "reading the routing history";
const WRITING: &str = "applying a routing change";

/// Rows that one statement reads or writes.
const PAGE: u16 = 10_000;

/// Gives the routing history of `from` to `to`, replacing any that `to` has.
pub(crate) fn rename_routes(db: &Db, from: &str, to: &str) -> Result<(), StoreError> {
    const OF: &str = "rtrim(name, '0123456789') = 'routes:' || $1 || ':'";
    db.execute(WRITING, &format!("DELETE FROM litepost_meta WHERE {OF}"), &[&to])?;
    let moved = format!("UPDATE litepost_meta SET name = 'routes:' || $2 || substr(name, 8 + length($1)) WHERE {OF}");
    db.execute(WRITING, &moved, &[&from, &to])?;
    routing::after_rename(db)
}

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

/// Runs a statement with the destination as `$1` and some of the positions as `$2`, until all are done.
fn for_positions(db: &Db, sql: &str, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
    events
        .chunks(PAGE.into())
        .try_for_each(|some| db.execute(WRITING, sql, &[&destination, &positions(some)]).map(drop))
}

fn positions(events: &[Seq]) -> Vec<i64> {
    events.iter().map(|seq| seq.0).collect()
}

impl Transaction for Tx<'_> {
    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        Tx::commit(*self)
    }
}

impl RouteState for Db {
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError> {
        let snapshot = self.read(doing)?;
        // A dropped partition would vanish even from an earlier snapshot.
        self.batch(doing, "LOCK TABLE ONLY litepost_log_data IN ACCESS SHARE MODE")?;
        Ok(Box::new(snapshot))
    }

    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError> {
        Ok(Box::new(lock::begin(self, doing)?))
    }

    fn can_set_aside(&self) -> Result<bool, StoreError> {
        Ok(true)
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

    fn route_settings(&self) -> Result<Vec<(String, String)>, StoreError> {
        let sql = "SELECT name, value FROM litepost_meta WHERE name > 'routes:' AND name < 'routes;' ORDER BY name";
        pairs(&self.query(READING, sql, &[])?)
    }

    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        let sql = "SELECT destination, lane, start_after, acked, lanes, ordering, priority FROM litepost_cursor ORDER BY 1, 2";
        let read = |row: &Row| {
            Ok(LanePosition {
                destination: row.column(0)?,
                lane: small(row, 1, "litepost_cursor", "lane")?,
                start_after: Seq(row.column(2)?),
                acked: Seq(row.column(3)?),
                split: split_of(row, 4, "litepost_cursor")?,
            })
        };
        self.query(READING, sql, &[])?.iter().map(read).collect()
    }

    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        load::load(self, destination, lane)
    }

    fn lane_split(&self, destination: &str) -> Result<Split, StoreError> {
        load::split(self, destination)
    }

    fn has_ledger(&self, destination: &str) -> Result<bool, StoreError> {
        exists(self, "SELECT FROM litepost_cursor WHERE destination = $1 AND ledger <> 0", &[&destination])
    }

    fn is_held(&self, lease: &Lease) -> Result<bool, StoreError> {
        let sql = "SELECT FROM litepost_cursor WHERE destination = $1 AND lane = $2 AND token = $3";
        exists(self, sql, &[&&*lease.destination, &i64::from(lease.lane), &lease.token])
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

    fn unpruned_by_topic(&self, destination: &str) -> Result<BTreeMap<String, i64>, StoreError> {
        let sql = "SELECT topic, delivered + buried - again - coalesce(events, 0) \
            FROM litepost_tally LEFT JOIN litepost_pruned USING (topic) WHERE destination = $1 AND delivered > 0 AND topic <> ''";
        pairs(&self.query(READING, sql, &[&destination])?)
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

    fn kinds_after(&self, after: Seq, last: Seq) -> Result<Option<Kinds>, StoreError> {
        events::kinds_after(self, after, last).map(Some)
    }

    fn dead_positions(&self, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = "SELECT seq FROM litepost_dead WHERE seq > $1 AND seq <= $2 \
            AND destination = ANY(ARRAY(SELECT destination FROM litepost_cursor WHERE lane = 0))";
        self.query(READING, sql, &[&after.0, &last.0])?.iter().map(|row| row.column(0).map(Seq)).collect()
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

    fn retain_events(&self, events: &[(Seq, &str, Millis)]) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_unrouted AS u (seq, topic, since, taken) SELECT *, 1 FROM unnest($1, $2, $3) \
            ON CONFLICT (seq) DO UPDATE SET since = greatest(u.since, excluded.since)";
        events.chunks(PAGE.into()).try_for_each(|some| {
            let (seqs, topics, since): (Vec<i64>, Vec<&str>, Vec<i64>) =
                some.iter().map(|(seq, topic, since)| (seq.0, *topic, since.0)).collect();
            self.execute(WRITING, sql, &[&seqs, &topics, &since]).map(drop)
        })
    }

    fn mark_taken(&self, events: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        let sql = "WITH marked AS (UPDATE litepost_unrouted SET taken = 1 WHERE seq = ANY($1) RETURNING seq) \
            SELECT unnest($1) EXCEPT SELECT seq FROM marked ORDER BY 1";
        let mut missing = Vec::new();
        for some in events.chunks(PAGE.into()) {
            for row in self.query(WRITING, sql, &[&positions(some)])? {
                missing.push(Seq(row.column(0)?));
            }
        }
        Ok(missing)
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

    fn mark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_settled (destination, seq) SELECT $1, unnest($2) ON CONFLICT DO NOTHING";
        for_positions(self, sql, destination, events)
    }

    fn unmark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError> {
        for_positions(
            self,
            "DELETE FROM litepost_settled WHERE destination = $1 AND seq = ANY($2)",
            destination,
            events,
        )
    }

    fn save_lines(&self, destination: &str, lane: u32, lines: &[(Line, BlockedLine)]) -> Result<(), StoreError> {
        settle::block_all(self, destination, lane, lines)
    }

    fn add_waiting(&self, destination: &str, lane: u32, events: i64) -> Result<(), StoreError> {
        let sql = "UPDATE litepost_cursor SET unrouted = greatest(0, unrouted - $3), \
            adjusted = adjusted + greatest(0, $3 - unrouted) WHERE destination = $1 AND lane = $2 AND $3 <> 0";
        self.execute(WRITING, sql, &[&destination, &i64::from(lane), &events]).map(drop)
    }

    fn pass_over(&self, lease: &Lease, acked: Seq, above: &SeqRanges, events: i64) -> Result<bool, StoreError> {
        let sql = "UPDATE litepost_cursor SET acked = $4, acked_above = $5, unrouted = unrouted + $6 \
            WHERE destination = $1 AND lane = $2 AND token = $3";
        let (destination, lane, above) = (&*lease.destination, i64::from(lease.lane), above.to_text(usize::MAX));
        Ok(self.execute(WRITING, sql, &[&destination, &lane, &lease.token, &acked.0, &above, &events])? == 1)
    }

    fn request_handover(&self, destination: &str, lane: u32, at: Seq) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) \
            SELECT destination, lane, 'unrouted', '{}', 1 FROM litepost_cursor \
            WHERE destination = $1 AND lane = $2 AND acked >= $3 AND owner IS NOT NULL ON CONFLICT DO NOTHING";
        lock::run(self, WRITING, Durability::Lazy, sql, &[&destination, &i64::from(lane), &at.0]).map(drop)
    }

    fn write_audit(&self, who: &Who, action: &str, detail: &Json) -> Result<(), StoreError> {
        let sql = "INSERT INTO litepost_audit (at, actor, action, reason, detail) VALUES ($1, $2, $3, $4, $5)";
        let (now, detail) = (clock::wall().0, detail.to_string());
        self.execute("writing the audit trail", sql, &[&now, &who.actor, &action, &who.reason, &detail]).map(drop)
    }
}
