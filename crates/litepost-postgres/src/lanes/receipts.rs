//! Writes receipts, and deletes old ones.
//!
//! Events are hashed without the lock. Invariant: a receipt is written only if the lane's receipts still end where they did,
//! since every relay does this for all lanes.

use litepost_core::Millis;
use litepost_store::StoreError;
use litepost_store::digest::RangeDigest;
use litepost_store::receipts::{self, LaneReceipts, ReceiptRow, ReceiptWrite};
use serde_json::{Value as Json, json};
use tokio_postgres::Row;

use super::visit_hashes;
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "writing receipts";

/// Joins each row `c` with its lane's last receipt `r`.
pub(super) const JOIN_LAST_RECEIPT: &str = "LEFT JOIN LATERAL (SELECT * FROM litepost_receipt r \
    WHERE r.destination = c.destination AND r.lane = c.lane ORDER BY first_seq DESC LIMIT 1) r ON true";

/// Some receipts older than `$1`, from each lane's first on and never its last. Lanes are found by one seek each, since a lane
/// of an earlier assignment has receipts and no cursor.
const WITH_EXPIRED_RECEIPTS: &str = "WITH RECURSIVE oldest AS ( \
      (SELECT destination, lane, first_seq, last_at FROM litepost_receipt ORDER BY 1, 2, 3 LIMIT 1) \
      UNION ALL SELECT n.* FROM oldest o, LATERAL (SELECT destination, lane, first_seq, last_at FROM litepost_receipt \
        WHERE (destination, lane) > (o.destination, o.lane) ORDER BY 1, 2, 3 LIMIT 1) n), \
    expired AS (SELECT o.destination, o.lane, r.first_seq FROM oldest o, LATERAL ( \
        SELECT first_seq, bool_and(last_at < $1) OVER w AND lead(first_seq) OVER w IS NOT NULL AS is_old FROM litepost_receipt \
        WHERE destination = o.destination AND lane = o.lane WINDOW w AS (ORDER BY first_seq) ORDER BY first_seq LIMIT 200) r \
      WHERE o.last_at < $1 AND is_old LIMIT 200)";

/// Adds at most `max_events` settled events to each lane's receipts, and deletes some receipts that are older than
/// `retention_ms`. Returns the number of lanes that still have events without a receipt.
pub(super) fn write_receipts(db: &Db, retention_ms: i64, now: Millis, max_events: u32) -> Result<usize, StoreError> {
    // Read each lane's cursor and last receipt (`r`), and hash the new events, without the lock. `expired` is a limited
    // set of receipts older than the cutoff, and `WHERE one` selects the head's only row.
    let cutoff_ms = now.0.saturating_sub(retention_ms);
    let sql = format!(
        "{WITH_EXPIRED_RECEIPTS} SELECT c.destination, c.lane, greatest(c.start_after, (SELECT pruned FROM litepost_head WHERE one)), c.acked, \
           c.delivered, first_seq, last_seq, events, r.delivered, delivered_total, digest, first_at, EXISTS (SELECT FROM expired) \
         FROM litepost_cursor c {JOIN_LAST_RECEIPT}"
    );
    let rows = db.query(DOING, &sql, &[&cutoff_ms])?;
    let has_expired = rows.first().map_or(Ok(false), |row| row.column(12))?;
    let lanes = rows.iter().map(decode_lane_receipts).collect::<Result<_, _>>()?;
    let (changes, unfinished_lanes) =
        receipts::plan(lanes, max_events, now.0, &|first, last, visit| visit_hashes(db, first, last, visit))?;
    if changes.is_empty() && !has_expired {
        return Ok(0);
    }

    // Every relay does this, so a receipt is written only if the lane's receipts still end where they did. `extends` is
    // the former end of a receipt that grows, and NULL for a new one.
    let delete_expired_sql = format!(
        "{WITH_EXPIRED_RECEIPTS}, forgotten AS (DELETE FROM litepost_receipt WHERE (destination, lane, first_seq) IN (SELECT * FROM expired))"
    );
    let sql = format!(
        "{} INSERT INTO litepost_receipt AS old SELECT c.destination, c.lane, c.first_seq, c.last_seq, c.events, c.delivered, \
           c.delivered_total, c.digest, $3, $3 \
         FROM json_to_recordset($2::json) AS c(destination text, lane bigint, first_seq bigint, last_seq bigint, events bigint, \
           delivered bigint, delivered_total bigint, digest text, extends bigint) {JOIN_LAST_RECEIPT} \
         WHERE (c.destination, c.lane) IN (SELECT destination, lane FROM litepost_cursor) AND CASE \
           WHEN extends IS NULL THEN coalesce(r.last_seq, 0) < c.first_seq \
           ELSE (r.first_seq, r.last_seq) = (c.first_seq, extends) END \
         ON CONFLICT (destination, lane, first_seq) DO UPDATE SET last_seq = excluded.last_seq, events = excluded.events, \
           delivered = excluded.delivered, delivered_total = excluded.delivered_total, digest = excluded.digest, \
           last_at = greatest(old.last_at, $3)",
        if has_expired { &delete_expired_sql } else { "" }
    );
    let changes: Json = changes.iter().map(receipt_to_json).collect();
    lock::query_locked(db, DOING, CommitDurability::Lazy, &sql, &[&cutoff_ms, &changes.to_string(), &now.0])?;
    Ok(unfinished_lanes)
}

/// Decodes a lane's cursor, joined with its last receipt if it has one.
fn decode_lane_receipts(row: &Row) -> Result<LaneReceipts, StoreError> {
    let decode_last_receipt = |first_seq| -> Result<ReceiptRow, StoreError> {
        let digest_text = row.column(10)?;
        let event_count = row.column(7)?;
        let digest = RangeDigest::parse(digest_text, event_count);
        Ok(ReceiptRow {
            first_seq,
            last_seq: row.column(6)?,
            digest: digest.ok_or(StoreError::BadState { table: "litepost_receipt", column: "digest" })?,
            // The events delivered while this receipt grew, and then those since the lane began.
            delivered: row.column(8)?,
            delivered_total: row.column(9)?,
            first_at: row.column(11)?,
        })
    };

    Ok(LaneReceipts {
        destination: row.column(0)?,
        lane: row.column(1)?,
        // The lane's first receipt starts after this position.
        begin: row.column(2)?,
        acked: row.column(3)?,
        delivered: row.column(4)?,
        last: row.column::<Option<i64>>(5)?.map(decode_last_receipt).transpose()?,
    })
}

fn receipt_to_json(ReceiptWrite { destination, lane, range, extends }: &ReceiptWrite) -> Json {
    json!({
        "destination": destination, "lane": lane, "first_seq": range.first_seq, "last_seq": range.last_seq,
        "events": range.digest.events, "delivered": range.delivered, "delivered_total": range.delivered_total,
        "digest": range.digest.to_text(), "extends": extends,
    })
}
