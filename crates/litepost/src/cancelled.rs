//! The relay's side of cancellation: reads the cancelled events, claims the others, and deletes both kinds of record.
//!
//! Invariant: a claim is made under the write lock, so it follows every transaction that could have cancelled the event.

use litepost_core::Seq;
use rusqlite::{Connection, params};

use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

pub(crate) const DOING: &str = "checking for cancelled events";

/// The positions of the cancelled events, as a subquery.
pub(crate) const CANCELLED_SEQS: &str = "(SELECT seq FROM main.litepost_relay_cancelled)";

/// The positions of the first `limit` cancelled events after `after`; see [`litepost_store::LogRead::cancelled_after`].
pub(crate) fn positions_after(connection: &Connection, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError> {
    let sql = "SELECT seq FROM main.litepost_relay_cancelled WHERE seq > ?1 ORDER BY seq LIMIT ?2";
    connection.rows(DOING, sql, params![after.0, limit], |row| row.get(0).map(Seq))
}

/// Claims scheduled events for delivery, so that they can no longer be cancelled, and returns those that are cancelled
/// already. An event that the destination skips is not claimed. See [`litepost_store::LaneWrite::claim_scheduled`].
pub(crate) fn claim_scheduled(
    connection: &Connection,
    destination: &str,
    seqs: &[Seq],
) -> Result<Vec<Seq>, StoreError> {
    let tx = crate::write_lock::begin(connection).doing(DOING)?;
    let is_cancelled_sql = "SELECT 1 FROM main.litepost_relay_cancelled WHERE seq = ?1";
    let claim_sql = "INSERT OR IGNORE INTO main.litepost_relay_claimed (seq) SELECT ?1 \
        WHERE NOT EXISTS (SELECT 1 FROM main.litepost_skip WHERE destination = ?2 AND seq = ?1)";

    let mut cancelled_seqs = Vec::new();
    for &seq in seqs {
        if tx.exists(DOING, is_cancelled_sql, [seq.0])? {
            cancelled_seqs.push(seq);
        } else {
            tx.run(DOING, claim_sql, params![seq.0, destination])?;
        }
    }

    tx.commit().doing(DOING)?;
    Ok(cancelled_seqs)
}

/// Claims a replayed dead letter's event and its replay, if they are scheduled, so that neither can be cancelled. The
/// event has no claim yet if it was skipped before it was due.
pub(crate) fn claim_replayed(tx: &Connection, dead_id: i64) -> Result<(), StoreError> {
    // The original event, if it is still in the log or set aside, and then the replay.
    let sql = "INSERT OR IGNORE INTO main.litepost_relay_claimed (seq) SELECT seq FROM main.litepost_dead d \
        WHERE dead_id = ?1 AND deliver_after > 0 AND (seq >= (SELECT min(seq) FROM main.litepost_outbox) \
          OR EXISTS (SELECT 1 FROM main.litepost_aside a WHERE a.seq = d.seq)) \
        UNION ALL SELECT o.seq FROM main.litepost_dead d JOIN main.litepost_outbox o ON o.seq = d.replayed_as \
        WHERE dead_id = ?1 AND o.deliver_after > 0";
    tx.run(DOING, sql, [dead_id]).map(drop)
}

/// Deletes the records of those events of `first..=last` that are no longer stored. The range must be pruned from the log.
pub(crate) fn delete_records(tx: &Connection, first: i64, last: i64) -> Result<(), StoreError> {
    let delete_from = |table: &str| {
        let sql = format!(
            "DELETE FROM main.{table} AS r WHERE seq BETWEEN ?1 AND ?2 \
             AND NOT EXISTS (SELECT 1 FROM main.litepost_aside a WHERE a.seq = r.seq)"
        );
        tx.run(DOING, &sql, [first, last])
    };
    delete_from("litepost_relay_claimed")?;
    let deleted_cancellations = delete_from("litepost_relay_cancelled")?;

    // The total of cancellations includes those whose records are gone.
    if deleted_cancellations > 0 {
        let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('cancelled_pruned', ?1) \
            ON CONFLICT (name) DO UPDATE SET value = value + excluded.value";
        tx.execute(sql, [deleted_cancellations.to_string()]).doing(DOING)?;
    }
    Ok(())
}
