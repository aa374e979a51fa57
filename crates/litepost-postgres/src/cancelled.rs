//! The relay's side of cancellation: reads the cancelled events, and claims the others.
//!
//! The rules are in `sql/0002_rules.sql`.

use litepost_core::{Millis, Seq};
use litepost_store::StoreError;
use litepost_store::snapshot::CancelledRead;

use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};
use crate::snapshot::PostgresSnapshot;

const DOING: &str = "checking for cancelled events";

/// The cancelled events, with the columns `seq` and `cancelled_at`.
pub(crate) const CANCELLED: &str = "litepost_relay_cancelled JOIN litepost_relay_scheduled c USING (arrival)";

/// A condition that the outer query's `seq_expression` is not that of a cancelled event.
pub(crate) fn not_cancelled_sql(seq_expression: &str) -> String {
    format!("NOT EXISTS (SELECT FROM {CANCELLED} WHERE c.seq = {seq_expression})")
}

/// The first `limit` positions of cancelled events after `after`, in order.
pub(crate) fn positions_after(db: &Db, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError> {
    // A cancellation names its event by `arrival`, its number in the intake. The subquery with `OFFSET 0` keeps the
    // planner from walking all scheduled events in order of position, and the settings make it prefer indexes.
    let sql = "SELECT seq FROM (SELECT (SELECT seq FROM litepost_relay_scheduled s WHERE s.arrival = c.arrival) \
        FROM litepost_relay_cancelled c OFFSET 0) cancelled WHERE seq > $1 ORDER BY seq LIMIT $2";
    db.query_atomically(DOING, lock::PLANNER_SETTINGS, sql, &[&after.0, &i64::from(limit)])?
        .iter()
        .map(|row| row.seq(0))
        .collect()
}

/// Makes later cancellations of these scheduled events fail, unless `destination` skips them, and returns those that
/// are already cancelled. `None` while a transaction that may have cancelled one is open. See
/// [`litepost_store::LaneWrite::claim_scheduled`].
pub(crate) fn claim(db: &Db, destination: &str, seqs: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
    let seqs: Vec<i64> = seqs.iter().map(|seq| seq.0).collect();
    let rows =
        lock::query_locked(db, DOING, CommitDurability::Lazy, "SELECT litepost_claim($1, $2)", &[&destination, &seqs])?;
    let cancelled_seqs = rows.first().map(|row| row.column::<Option<Vec<i64>>>(0)).transpose()?.flatten();
    Ok(cancelled_seqs.map(|seqs| seqs.into_iter().map(Seq).collect()))
}

/// Claims the event of a dead letter that is replayed. It may have been skipped before it was due.
pub(crate) fn claim_replayed(tx: &Db, dead_id: i64) -> Result<(), StoreError> {
    let sql = "SELECT litepost_claim(NULL, ARRAY[seq]) FROM litepost_dead WHERE dead_id = $1 AND deliver_after > 0";
    tx.query(DOING, sql, &[&dead_id]).map(drop)
}

impl CancelledRead for PostgresSnapshot<'_> {
    fn cancelled_at(&self, seq: Seq) -> Result<Option<Millis>, StoreError> {
        let sql = format!("SELECT cancelled_at FROM {CANCELLED} WHERE seq = $1");
        Ok(self.tx.query_value(DOING, &sql, &[&seq.0])?.map(Millis))
    }

    fn cancelled_between(&self, first: Seq, last: Seq) -> Result<Vec<Seq>, StoreError> {
        let sql = format!("SELECT seq FROM {CANCELLED} WHERE seq BETWEEN $1 AND $2");
        self.tx.query(DOING, &sql, &[&first.0, &last.0])?.iter().map(|row| row.seq(0)).collect()
    }

    fn count_cancelled(&self) -> Result<i64, StoreError> {
        let sql = "SELECT count(*) + litepost_setting('cancelled_pruned', 0) FROM litepost_relay_cancelled";
        Ok(self.tx.query_value(DOING, sql, &[])?.unwrap_or(0))
    }
}
