//! sqloutbox's receipts: the lines of its sync log become ranges in `litepost_receipt_imported`.
//!
//! Called by each step of the bridge, inside its transaction, by retention and by verify. Invariant: a line is deleted in the
//! transaction that adds its number to a range, so each number is told in one of the two, however often it is interrupted;
//! lines that a waiting row needs to show that nothing is missing before it stay, and so do those that tell of no delivery.

use litepost_core::Seq;
use litepost_store::verify::VerifyProblem;
use rusqlite::{Connection, params};
use serde::Serialize;

use super::layout::SqloutboxTables;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "importing sqloutbox receipts";

/// A range that has this many numbers is full.
const RANGE_EVENTS: i64 = 10_000;
/// A range that was begun this long before is full, milliseconds: what a receipt says of the time stays useful.
const RANGE_AGE_MS: i64 = 3_600_000;
/// The oldest receipts that one round of forgetting looks at.
const LOOK_ROWS: u32 = 1_000;
/// Problems of one kind that are listed.
const LISTED: u32 = 100;

/// Lines of namespace ?1 that no waiting row needs: none is before them, none is right behind them, none names them.
const FREE: &str = "FROM main.outbox_sync_log AS l WHERE l.namespace = ?1 \
    AND l.seq < coalesce((SELECT min(seq) FROM main.outbox_queue WHERE namespace = ?1) - 1, 9223372036854775807) \
    AND NOT EXISTS (SELECT 1 FROM main.outbox_queue WHERE prev_seq = l.seq)";

/// A receipt imported from sqloutbox, which delivered every row of the namespace with a number in the range. It has no
/// digest, because the events were already deleted when it was imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ImportedReceipt {
    /// The namespace.
    pub namespace: String,
    /// The destination that takes the namespace; empty when that is not exactly one.
    pub destination: String,
    /// The first number, sqloutbox's own.
    pub first: i64,
    /// The last number.
    pub last: i64,
    /// The number of events, which is the size of the range.
    pub events: i64,
    /// When the first was delivered, milliseconds since the Unix epoch.
    pub from: i64,
    /// When the last was delivered.
    pub to: i64,
}

pub(super) struct ReceiptImportReport {
    /// Numbers that are in receipts now.
    pub(super) receipts: u64,
    /// There may be more.
    pub(super) more: bool,
}

/// Whether [`carry`] has something to do.
pub(super) fn anything(connection: &Connection, namespace: &str) -> Result<bool, StoreError> {
    connection.value(DOING, &format!("SELECT EXISTS (SELECT 1 {FREE})"), [namespace])
}

/// Makes receipts of the oldest lines, at most `limit`. A line without a readable time is of `now` at the latest.
pub(super) fn carry(
    tx: &Connection,
    namespace: &str,
    destination: &str,
    limit: u32,
    now: i64,
) -> Result<ReceiptImportReport, StoreError> {
    let sql = format!(
        "SELECT l.seq, coalesce(CAST((julianday(l.synced_at) - 2440587.5) * 86400000.0 + 0.5 AS INTEGER), ?2) {FREE} \
         ORDER BY l.seq LIMIT ?3"
    );
    let values = params![namespace, now, limit];
    let lines: Vec<(i64, i64)> = tx.rows(DOING, &sql, values, |row| Ok((row.get(0)?, row.get(1)?)))?;
    let mut carried = ReceiptImportReport { receipts: 0, more: lines.len() >= limit as usize };
    for (seq, at) in lines {
        if !forget_kept(tx, seq)? {
            carried.receipts += u64::from(add(tx, namespace, destination, seq, at)?);
        }
        let deleted = tx.run(DOING, "DELETE FROM main.outbox_sync_log WHERE seq = ?1", [seq])?;
        if deleted != 1 {
            return Err(StoreError::BadState { table: "outbox_sync_log", column: "seq" });
        }
    }
    Ok(carried)
}

/// Adds one number; false when a receipt has it already.
fn add(tx: &Connection, namespace: &str, destination: &str, seq: i64, at: i64) -> Result<bool, StoreError> {
    let before = nearest(tx, seq)?;
    if before.as_ref().is_some_and(|range| range.last >= seq) {
        return Ok(false);
    }
    let open = before.filter(|range| {
        range.last + 1 == seq
            && range.namespace == namespace
            && range.destination == destination
            && range.events < RANGE_EVENTS
            && (at - range.from).abs() < RANGE_AGE_MS
            && (at - range.to).abs() < RANGE_AGE_MS
    });
    let extend = "UPDATE main.litepost_receipt_imported SET last_seq = ?2, events = events + 1, \
                 first_at = min(first_at, ?3), last_at = max(last_at, ?3) WHERE first_seq = ?1 AND last_seq = ?2 - 1";
    let begin = "INSERT INTO main.litepost_receipt_imported (first_seq, last_seq, namespace, destination, events, \
                 first_at, last_at) VALUES (?1, ?1, ?2, ?3, 1, ?4, ?4)";
    let changed = match open {
        Some(range) => tx.run(DOING, extend, [range.first, seq, at])?,
        None => tx.run(DOING, begin, params![seq, namespace, destination, at])?,
    };
    if changed == 1 {
        return Ok(true);
    }
    Err(StoreError::BadState { table: "litepost_receipt_imported", column: "last_seq" })
}

/// The last range that begins at `seq` or before.
fn nearest(connection: &Connection, seq: i64) -> Result<Option<ImportedReceipt>, StoreError> {
    let sql = "SELECT namespace, destination, first_seq, last_seq, events, first_at, last_at \
         FROM main.litepost_receipt_imported WHERE first_seq <= ?1 ORDER BY first_seq DESC LIMIT 1";
    connection.row(DOING, sql, [seq], |row| {
        Ok(ImportedReceipt {
            namespace: row.get(0)?,
            destination: row.get(1)?,
            first: row.get(2)?,
            last: row.get(3)?,
            events: row.get(4)?,
            from: row.get(5)?,
            to: row.get(6)?,
        })
    })
}

/// The receipt that covers `seq`.
pub(super) fn covering(connection: &Connection, seq: i64) -> Result<Option<ImportedReceipt>, StoreError> {
    Ok(nearest(connection, seq)?.filter(|range| range.last >= seq))
}

/// How many numbers of each namespace are in receipts.
pub(super) fn totals(connection: &Connection) -> Result<Vec<(String, i64)>, StoreError> {
    let sql = "SELECT namespace, CAST(total(events) AS INTEGER) FROM main.litepost_receipt_imported GROUP BY namespace";
    connection.rows(DOING, sql, [], |row| Ok((row.get(0)?, row.get(1)?)))
}

/// Notes that a line of the sync log stands for a row that was moved, and not for one that sqloutbox has delivered.
pub(super) fn note_kept(tx: &Connection, seq: i64, namespace: &str) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('sqloutbox_kept:' || ?1, ?2) \
         ON CONFLICT (name) DO UPDATE SET value = excluded.value";
    tx.run(DOING, sql, params![seq, namespace])?;
    Ok(())
}

fn forget_kept(tx: &Connection, seq: i64) -> Result<bool, StoreError> {
    let sql = "DELETE FROM main.litepost_meta WHERE name = 'sqloutbox_kept:' || ?1";
    tx.run(DOING, sql, [seq]).map(|deleted| deleted > 0)
}

/// Whether the line of the sync log stands for a row that was moved.
pub(super) fn is_kept(connection: &Connection, seq: i64) -> Result<bool, StoreError> {
    let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_meta WHERE name = 'sqloutbox_kept:' || ?1)";
    connection.value(DOING, sql, [seq])
}

const OLD: &str = "SELECT first_seq FROM (SELECT first_seq, last_at FROM main.litepost_receipt_imported \
    ORDER BY first_seq LIMIT ?2) WHERE last_at < ?1";

/// Whether [`forget`] has something to do.
pub(super) fn has_old(connection: &Connection, before_ms: i64) -> Result<bool, StoreError> {
    connection.value(DOING, &format!("SELECT EXISTS ({OLD})"), params![before_ms, LOOK_ROWS])
}

/// Deletes receipts that are older than that; returns how many.
pub(super) fn forget(tx: &Connection, before_ms: i64) -> Result<usize, StoreError> {
    let sql = format!("DELETE FROM main.litepost_receipt_imported WHERE first_seq IN ({OLD})");
    tx.run(DOING, &sql, params![before_ms, LOOK_ROWS])
}

/// Looks for receipts that were not brought over so: ranges that overlap or do not count what they hold, and rows that
/// are delivered by one and wait in the queue. Returns how many receipts there are.
pub(crate) fn check(connection: &Connection, problems: &mut Vec<VerifyProblem>) -> Result<usize, StoreError> {
    let read = |sql: &str, problem: fn(String, i64, i64) -> VerifyProblem| -> Result<Vec<VerifyProblem>, StoreError> {
        let mut statement = connection.prepare(sql).doing(DOING)?;
        let rows = statement.query_map([LISTED], |row| Ok(problem(row.get(0)?, row.get(1)?, row.get(2)?)));
        rows.and_then(Iterator::collect).doing(DOING)
    };
    problems.extend(read(
        "SELECT namespace, first_seq, last_seq FROM (SELECT *, lead(first_seq) OVER (ORDER BY first_seq) AS next \
         FROM main.litepost_receipt_imported) WHERE events <> last_seq - first_seq + 1 OR events < 1 \
         OR first_at > last_at OR next <= last_seq ORDER BY first_seq LIMIT ?1",
        |namespace, first, last| VerifyProblem::ImportedReceiptDiffers {
            namespace,
            first: Seq(first),
            last: Seq(last),
        },
    )?);
    if SqloutboxTables::read(connection)?.is_some() {
        problems.extend(read(
            "SELECT q.namespace, q.seq, q.seq FROM main.litepost_receipt_imported AS r JOIN main.outbox_queue AS q \
             ON q.seq BETWEEN r.first_seq AND r.last_seq AND q.synced = 0 ORDER BY q.seq LIMIT ?1",
            |namespace, seq, _| VerifyProblem::DeliveredWaits { namespace, seq: Seq(seq) },
        )?);
    }
    let count: i64 = connection.value(DOING, "SELECT count(*) FROM main.litepost_receipt_imported", [])?;
    Ok(usize::try_from(count).unwrap_or(0))
}
