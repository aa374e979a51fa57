//! The table of [records](litepost_engine::recovery::TransactionRecord).
//!
//! It is optional: without it, delivery works and a restored outbox has more events in doubt. Invariant: a lane deletes its oldest
//! records first.

use std::sync::atomic::{AtomicI64, Ordering};

use litepost_core::{BindValue, Unavailable};
use litepost_engine::recovery::{LaneLedgerRow, LedgerCleanup, RecordRange};
use litepost_engine::sink::SinkContext;
use litepost_store::clock;

use super::statements::{WHO, key};
use super::{LedgerStatement, integer, once};
use crate::dialect::Dialect;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{LedgerGauge as Gauge, RecordBounds as Kept, RecordQueries as Reading};

/// Its name. Older Python packages keep Alembic from dropping tables with this prefix.
pub const TABLE: &str = "litepost_relay_applied";

pub(super) const INSERT: &str = "INSERT INTO litepost_relay_applied \
    (origin, epoch, destination, generation, lane, seq, previous_seq, replays, total_bytes, applied_at, events) \
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)";

/// What a record takes besides its events, with its index entry.
pub(super) const ROW_BYTES: i64 = 250;
/// The most that the lanes of one destination keep in one epoch.
const BYTES_MAX: i64 = 256 << 20;
/// A lane connects again, and so deletes, after this time or this fraction of its bytes.
const RENEW_AFTER: (i64, i64) = (6 * 3_600_000, 16);
/// The most records that one statement deletes. A connection writes fewer.
const DELETED_MAX: i64 = 100_000;

/// The DDL of the table; it changes nothing that is there.
#[must_use]
pub const fn schema(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Sqlite => include_str!("sqlite_records.sql"),
        Dialect::Postgres => include_str!("postgres_records.sql"),
        Dialect::MySql(_) => include_str!("mysql_records.sql"),
    }
}

impl LedgerStatement {
    /// Whether it inserts a record. That is the last write of its transaction, and cannot find the ledger changed.
    #[must_use]
    pub fn is_record(&self) -> bool {
        self.sql.strip_prefix("INSERT INTO ").is_some_and(|rest| rest.starts_with(TABLE) && rest.contains("VALUES"))
    }
}

/// Statements that change nothing, and fail unless the relay may write the table.
pub fn probes(dialect: Dialect) -> Result<[LedgerStatement; 2], Unavailable> {
    let insert = format!("INSERT INTO {TABLE} SELECT * FROM {TABLE} WHERE 1 = 0");
    Ok([once(&insert, &[], dialect)?, once(&format!("DELETE FROM {TABLE} WHERE 1 = 0"), &[], dialect)?])
}

/// The ends of a lane's records.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordBounds {
    /// The position, running total and time of the oldest and the newest.
    ends: Option<[[i64; 3]; 2]>,
}

impl RecordBounds {
    /// Selects what [`RecordBounds::read`] needs.
    pub fn query(context: &SinkContext, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
        let end = |order| {
            format!(
                "SELECT * FROM (SELECT seq, total_bytes, applied_at FROM {TABLE} WHERE {WHO} ORDER BY seq {order} LIMIT 1) AS one"
            )
        };
        once(&format!("{} UNION ALL {}", end("ASC"), end("DESC")), &key(context), dialect)
    }

    /// Reads the answer to [`RecordBounds::query`].
    #[must_use]
    pub fn read(rows: &[Vec<BindValue>]) -> Self {
        let ends = rows.iter().map(|row| [0, 1, 2].map(|at| integer(row.get(at))));
        Self { ends: ends.clone().min().zip(ends.max()).map(Into::into) }
    }

    /// The bytes of all records that the lane has written.
    pub(super) fn total_bytes(self) -> i64 {
        self.ends.map_or(0, |[_, [_, total, _]]| total)
    }

    /// Deletes the records beyond the lane's `watermark`, which are not its own. It must succeed before the lane writes one.
    pub fn delete_foreign(
        self,
        context: &SinkContext,
        watermark: i64,
        dialect: Dialect,
    ) -> Result<Option<LedgerStatement>, Unavailable> {
        let has_foreign = self.ends.is_some_and(|[_, [seq, ..]]| seq > watermark);
        has_foreign
            .then(|| once(&format!("DELETE FROM {TABLE} WHERE {WHO} AND seq > {watermark}"), &key(context), dialect))
            .transpose()
    }

    /// Deletes old records, and those that exceed the lane's share of the bytes.
    pub(super) fn delete_old(
        self,
        context: &SinkContext,
        cleanup: &LedgerCleanup,
        dialect: Dialect,
    ) -> Result<Vec<LedgerStatement>, Unavailable> {
        let (before, excess) = (cleanup.records_before, self.total_bytes() - share(context));
        // Each deletion reads all of the lane's records, so it waits until it is worth that.
        let slack = (clock::wall().0 - before) / 32;
        let is_due =
            self.ends.is_some_and(|[[_, total, at], _]| total < excess - share(context) / 32 || at < before - slack);
        let own = is_due.then(|| (format!("{WHO} AND (applied_at < {before} OR total_bytes < {excess})"), 5));
        let former = (!context.former.is_empty()).then(|| {
            (
                format!(
                    "origin = ?1 AND epoch = ?2 AND destination = ?3 AND generation < ?4 AND applied_at < {before}"
                ),
                4,
            )
        });
        let ended = cleanup.ended_epoch.map(|epoch| {
            (
                format!(
                    "origin = ?1 AND epoch <= {epoch} AND epoch < ?2 AND destination = ?3 AND applied_at < {before}"
                ),
                3,
            )
        });
        let delete = |(filter, columns): (String, usize)| {
            let place = "epoch, generation, lane, seq";
            let oldest = format!("SELECT {place} FROM {TABLE} WHERE {filter} ORDER BY {place} LIMIT {DELETED_MAX}");
            let sql =
                format!("DELETE FROM {TABLE} WHERE {filter} AND ({place}) IN (SELECT * FROM ({oldest}) AS oldest)");
            once(&sql, &key(context)[..columns], dialect)
        };
        [own, former, ended].into_iter().flatten().map(delete).collect()
    }
}

fn share(context: &SinkContext) -> i64 {
    BYTES_MAX / i64::from(context.lane.count.max(1))
}

/// The queries for the records of another epoch's `row`.
#[derive(Clone, Debug)]
pub struct RecordQueries {
    key: Vec<BindValue>,
    filter: String,
    needed: String,
    dialect: Dialect,
}

impl RecordQueries {
    /// For the records that the lane of `context` wants.
    #[must_use]
    pub fn new(context: &SinkContext, row: &LaneLedgerRow, wanted: RecordRange, dialect: Dialect) -> Self {
        let mut key = key(context);
        [key[1], key[3], key[4]] = [row.epoch, row.generation, row.lane.into()].map(BindValue::Integer);
        let filter = format!("FROM {TABLE} WHERE {WHO} AND seq > {}", wanted.after);
        let needed = format!("(previous_seq < {} OR replays > 0 OR seq = {})", wanted.before, row.mark.seq);
        Self { key, filter, needed, dialect }
    }

    /// Selects the arguments of `LoadedRecords::set_extent`.
    pub fn extent(&self) -> Result<LedgerStatement, Unavailable> {
        let integer = if matches!(self.dialect, Dialect::MySql(_)) { "SIGNED" } else { "bigint" };
        let sql = format!("SELECT min(previous_seq), CAST(sum(seq - previous_seq) AS {integer}) {}", self.filter);
        once(&sql, &self.key, self.dialect)
    }

    /// Selects `seq`, `previous_seq` and `events` of the next `limit` records after the position `after`.
    pub fn page(&self, after: i64, limit: usize) -> Result<LedgerStatement, Unavailable> {
        let Self { filter, needed, .. } = self;
        let sql = format!(
            "SELECT seq, previous_seq, events {filter} AND seq > {after} AND {needed} ORDER BY seq LIMIT {limit}"
        );
        once(&sql, &self.key, self.dialect)
    }
}

/// The state of a connection's ledger that other threads can read.
#[derive(Debug)]
pub struct LedgerGauge {
    reached: AtomicI64,
    pub(super) total_bytes: AtomicI64,
    renew_at_bytes: i64,
    connected_at: i64,
}

impl LedgerGauge {
    pub(super) fn new(context: &SinkContext, reached: i64, total_bytes: i64) -> Self {
        let renew_at_bytes = total_bytes + share(context) / RENEW_AFTER.1;
        Self { reached: reached.into(), total_bytes: total_bytes.into(), renew_at_bytes, connected_at: clock::wall().0 }
    }

    /// The watermark after the last transaction that committed.
    #[must_use]
    pub fn reached(&self) -> i64 {
        self.reached.load(Ordering::Relaxed)
    }

    pub(super) fn advance(&self, reached: i64, bytes: i64) {
        self.reached.store(reached, Ordering::Relaxed);
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the lane should connect again, which deletes old rows in the ledger and in memory.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.total_bytes.load(Ordering::Relaxed) > self.renew_at_bytes
            || (clock::wall().0 - self.connected_at).abs() > RENEW_AFTER.0
    }
}
