//! Receipts: what was delivered when, in ranges, and what the log held there.
//!
//! Called by the relay between batches, before pruning. Invariant: a lane's ranges follow one another; pruning that is
//! told to keep receipts never deletes a row that is in none. A range grows in place, so a receipt costs one small write
//! per call, however many events it speaks of.

use litepost_core::Millis;
use litepost_store::receipts::{self, LaneReceipts, PruneBudget, ReceiptRow, ReceiptWrite, ReceiptWriteReport};
use rusqlite::{Connection, params};

use super::LaneStore;
use crate::cached::CachedStatements as _;
use crate::digest::{self, RangeDigest};
use crate::error::{ErrorContext as _, StoreError};
use crate::sqloutbox::retention;

const DOING: &str = "writing receipts";

/// Receipts forgotten in one call.
const FORGET_ROWS: usize = 200;

impl LaneStore {
    /// Writes the receipts of all lanes up to their cursors, at most `limit` events per lane, and deletes those older than
    /// `keep_ms`, including imported ones. Returns how many lanes have more to write, plus one if there may be more to delete.
    ///
    /// The rows are hashed on another thread and outside the write lock, which is held for one small row per lane.
    pub fn write_receipts(&mut self, keep_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError> {
        self.write_receipts_and_prune(keep_ms, now_wall, limit, None).map(|written| written.more)
    }

    /// Spends `budget` only during a backlog. Otherwise the caller prunes afterwards, which includes the new receipts' events.
    pub(super) fn write_receipts_and_prune(
        &mut self,
        keep_ms: i64,
        now_wall: Millis,
        limit: u32,
        budget: Option<PruneBudget>,
    ) -> Result<ReceiptWriteReport, StoreError> {
        let has_backlog = lanes(&self.connection)?.iter().any(|lane| lane.unwritten() > i64::from(limit));
        let before = now_wall.0.saturating_sub(keep_ms);
        let read = |snapshot: &Connection| ReceiptPlan::read(snapshot, before, now_wall, limit);
        let (plan, pruned) = self.read_while_pruning(read, budget.filter(|_| has_backlog), now_wall)?;
        let ReceiptPlan { changes, more, old, old_of_sqloutbox } = plan;
        if changes.is_empty() && old.is_empty() && !old_of_sqloutbox {
            return Ok(ReceiptWriteReport { more: 0, pruned });
        }
        // A commit on the other connection would look like another program's, see `LaneWrite::data_version`.
        let tx = crate::write_lock::begin(self.sweeper()?.0).doing(DOING)?;
        for change in &changes {
            save(&tx, change, now_wall.0)?;
        }
        for (destination, lane, first_seq) in &old {
            let sql = "DELETE FROM main.litepost_receipt WHERE destination = ?1 AND lane = ?2 AND first_seq = ?3 AND \
                 first_seq < (SELECT max(first_seq) FROM main.litepost_receipt WHERE destination = ?1 AND lane = ?2)";
            tx.run(DOING, sql, params![destination, lane, first_seq])?;
        }
        let forgotten = if old_of_sqloutbox { retention::forget(&tx, before)? } else { 0 };
        tx.commit().doing(DOING)?;
        Ok(ReceiptWriteReport { more: more + usize::from(forgotten > 0), pruned })
    }
}

/// The receipts to write and to delete.
pub(crate) struct ReceiptPlan {
    changes: Vec<ReceiptWrite>,
    /// Lanes that have more to write after these changes.
    more: usize,
    old: Vec<(String, i64, i64)>,
    old_of_sqloutbox: bool,
}

impl ReceiptPlan {
    /// Hashes up to `limit` events per lane, and finds the receipts that ended before the time `before`.
    pub(crate) fn read(snapshot: &Connection, before: i64, now_wall: Millis, limit: u32) -> Result<Self, StoreError> {
        let hashes =
            |first, last, visit: &mut dyn FnMut(i64, u128)| digest::rows(snapshot, first, last, visit).doing(DOING);
        let (changes, more) = receipts::plan(lanes(snapshot)?, limit, now_wall.0, &hashes)?;
        let (old, old_of_sqloutbox) = (expired(snapshot, before)?, retention::has_old(snapshot, before)?);
        Ok(Self { changes, more, old, old_of_sqloutbox })
    }
}

fn lanes(connection: &Connection) -> Result<Vec<LaneReceipts>, StoreError> {
    let sql = "SELECT c.destination, c.lane, c.acked, c.delivered, c.start_after, \
               (SELECT coalesce(min(seq), 1) - 1 FROM main.litepost_outbox) FROM main.litepost_cursor c";
    let found: Vec<(String, i64, i64, i64, i64, i64)> = connection.rows(DOING, sql, [], |row| row.try_into())?;
    let mut lanes = Vec::new();
    for (destination, lane, acked, delivered, start_after, pruned) in found {
        let begin = start_after.max(pruned);
        let last = last_of(connection, &destination, lane)?;
        lanes.push(LaneReceipts { destination, lane, begin, acked, delivered, last });
    }
    Ok(lanes)
}

fn last_of(connection: &Connection, destination: &str, lane: i64) -> Result<Option<ReceiptRow>, StoreError> {
    let sql = "SELECT first_seq, last_seq, events, delivered, delivered_total, digest, first_at FROM \
         main.litepost_receipt WHERE destination = ?1 AND lane = ?2 ORDER BY first_seq DESC LIMIT 1";
    let values = params![destination, lane];
    let found = connection.row(DOING, sql, values, |row| {
        let (events, digest): (i64, String) = (row.get(2)?, row.get(5)?);
        let last = |digest| -> rusqlite::Result<_> {
            Ok(ReceiptRow {
                first_seq: row.get(0)?,
                last_seq: row.get(1)?,
                digest,
                delivered: row.get(3)?,
                delivered_total: row.get(4)?,
                first_at: row.get(6)?,
            })
        };
        RangeDigest::parse(&digest, events).map(last).transpose()
    })?;
    match found {
        Some(None) => Err(StoreError::BadState { table: "litepost_receipt", column: "digest" }),
        Some(found) => Ok(found),
        None => Ok(None),
    }
}

/// The keys of receipts older than `before`, from each lane's first on and never its last. Lanes are found by one seek each, since
/// a lane of an earlier split has receipts and no cursor.
fn expired(connection: &Connection, before: i64) -> Result<Vec<(String, i64, i64)>, StoreError> {
    let mut statement = connection
        .prepare_cached(
            "SELECT destination, lane, first_seq, last_at < ?3 AND first_seq < (SELECT max(first_seq) \
               FROM main.litepost_receipt n WHERE n.destination = r.destination AND n.lane = r.lane) \
             FROM main.litepost_receipt r WHERE (destination, lane) >= (?1, ?2) ORDER BY destination, lane, first_seq",
        )
        .doing(DOING)?;
    let mut found = Vec::new();
    let mut from = Some((String::new(), 0));
    while let Some((destination, lane)) = from.take() {
        let rows = statement.query_map(params![destination, lane, before], |row| row.try_into()).doing(DOING)?;
        for row in rows.take(FORGET_ROWS - found.len()) {
            let (destination, lane, first_seq, old): (String, i64, i64, bool) = row.doing(DOING)?;
            if !old {
                from = lane.checked_add(1).map(|next| (destination, next));
                break;
            }
            found.push((destination, lane, first_seq));
        }
    }
    Ok(found)
}

fn save(connection: &Connection, change: &ReceiptWrite, now: i64) -> Result<(), StoreError> {
    let sql = if change.extends.is_some() {
        "UPDATE main.litepost_receipt SET last_seq = ?4, events = ?5, delivered = ?6, delivered_total = ?7, \
         digest = ?8, last_at = max(last_at, ?9) \
         WHERE destination = ?1 AND lane = ?2 AND first_seq = ?3 AND last_seq = ?10"
    } else {
        "INSERT INTO main.litepost_receipt (destination, lane, first_seq, last_seq, events, delivered, \
         delivered_total, digest, first_at, last_at) SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?9 \
         WHERE coalesce((SELECT last_seq FROM main.litepost_receipt WHERE destination = ?1 AND lane = ?2 \
           ORDER BY first_seq DESC LIMIT 1), 0) <= ?10"
    };
    let range = &change.range;
    let values = params![
        change.destination,
        change.lane,
        range.first_seq,
        range.last_seq,
        range.digest.events,
        range.delivered,
        range.delivered_total,
        range.digest.to_text(),
        now,
        change.extends.unwrap_or(range.first_seq - 1),
    ];
    connection.run(DOING, sql, values).map(drop)
}
