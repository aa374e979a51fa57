//! The table of [records](litepost_engine::recovery::TransactionRecord).
//!
//! It is optional: without it, delivery works and a restored outbox has more events in doubt. Invariant: a lane deletes its oldest
//! records first.

use std::sync::atomic::{AtomicI64, Ordering};

use litepost_core::{BindValue, Unavailable};
use litepost_engine::recovery::{LaneLedgerRow, LedgerCleanup, RecordRange};
use litepost_engine::sink::SinkContext;
use litepost_store::clock;

use super::statements::{DESTINATION_KEY_LEN, GENERATION_KEY_LEN, LANE_FILTER, LANE_KEY_LEN, lane_key};
use super::{LedgerStatement, integer, once as build_statement};
use crate::dialect::Dialect;

/// Its name. Older Python packages keep Alembic from dropping tables with this prefix.
pub const TABLE: &str = "litepost_relay_applied";

pub(super) const INSERT: &str = "INSERT INTO litepost_relay_applied \
    (origin, epoch, destination, generation, lane, seq, previous_seq, replays, total_bytes, applied_at, events) \
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)";

/// What a record takes besides its events, with its index entry.
pub(super) const ROW_BYTES: i64 = 250;
/// The most that the lanes of one destination keep in one epoch.
const BYTES_MAX: i64 = 256 << 20;
/// A lane connects again, and so deletes old records, after this time.
const RENEW_AFTER_MS: i64 = 6 * 3_600_000;
/// It also does so this many times while it writes its quota of bytes.
const RENEWALS_PER_QUOTA: i64 = 16;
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
    let delete = format!("DELETE FROM {TABLE} WHERE 1 = 0");
    Ok([build_statement(&insert, &[], dialect)?, build_statement(&delete, &[], dialect)?])
}

/// The ends of a lane's records.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordBounds {
    /// The position, running total and time of the oldest and the newest.
    oldest_and_newest: Option<[[i64; 3]; 2]>,
}

impl RecordBounds {
    /// Selects the lane's oldest and newest record, for [`RecordBounds::read`].
    pub fn query(context: &SinkContext, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
        let select_first = |order| {
            format!(
                "SELECT * FROM (SELECT seq, total_bytes, applied_at FROM {TABLE} WHERE {LANE_FILTER} ORDER BY seq {order} LIMIT 1) AS one"
            )
        };

        let sql = format!("{} UNION ALL {}", select_first("ASC"), select_first("DESC"));
        build_statement(&sql, &lane_key(context), dialect)
    }

    /// Reads the answer to [`RecordBounds::query`].
    #[must_use]
    pub fn read(rows: &[Vec<BindValue>]) -> Self {
        // Each record is `[seq, total_bytes, applied_at]`, so they compare by position.
        let records = rows.iter().map(|row| [0, 1, 2].map(|column| integer(row.get(column))));
        let oldest = records.clone().min();
        let newest = records.max();
        Self { oldest_and_newest: oldest.zip(newest).map(Into::into) }
    }

    /// The bytes of all records that the lane has written.
    pub(super) fn total_bytes(self) -> i64 {
        self.oldest_and_newest.map_or(0, |[_oldest, [_seq, running_total_bytes, _applied_at]]| running_total_bytes)
    }

    /// Deletes the records beyond the lane's `watermark`, which are not its own. It must succeed before the lane writes one.
    pub fn delete_foreign(
        self,
        context: &SinkContext,
        watermark: i64,
        dialect: Dialect,
    ) -> Result<Option<LedgerStatement>, Unavailable> {
        let has_foreign_records = self.oldest_and_newest.is_some_and(|[_, [newest_seq, ..]]| newest_seq > watermark);
        if !has_foreign_records {
            return Ok(None);
        }

        let sql = format!("DELETE FROM {TABLE} WHERE {LANE_FILTER} AND seq > {watermark}");
        build_statement(&sql, &lane_key(context), dialect).map(Some)
    }

    /// The statements that delete records of applied transactions: old ones, and those beyond the lane's quota of
    /// bytes.
    pub(super) fn delete_old(
        self,
        context: &SinkContext,
        cleanup: &LedgerCleanup,
        dialect: Dialect,
    ) -> Result<Vec<LedgerStatement>, Unavailable> {
        let cutoff_ms = cleanup.records_before;
        // Each record stores a running total of bytes. Those with a total below the excess no longer fit the quota.
        let excess_bytes = self.total_bytes() - lane_quota_bytes(context);

        // Each deletion reads all of the lane's records, so it waits until a limit is exceeded by a 32nd.
        let now_ms = clock::wall().0;
        let slack_ms = (now_ms - cutoff_ms) / 32;
        let slack_bytes = lane_quota_bytes(context) / 32;
        let is_due = self.oldest_and_newest.is_some_and(|[[_seq, oldest_total_bytes, oldest_applied_at], _newest]| {
            oldest_total_bytes < excess_bytes - slack_bytes || oldest_applied_at < cutoff_ms - slack_ms
        });

        // Each filter comes with the number of leading values of the lane's key that it binds.
        let own_lane = is_due.then(|| {
            (format!("{LANE_FILTER} AND (applied_at < {cutoff_ms} OR total_bytes < {excess_bytes})"), LANE_KEY_LEN)
        });
        let earlier_assignments = (!context.former.is_empty()).then(|| {
            let filter = format!(
                "origin = ?1 AND epoch = ?2 AND destination = ?3 AND generation < ?4 AND applied_at < {cutoff_ms}"
            );
            (filter, GENERATION_KEY_LEN)
        });
        let ended_epochs = cleanup.ended_epoch.map(|epoch| {
            let filter = format!(
                "origin = ?1 AND epoch <= {epoch} AND epoch < ?2 AND destination = ?3 AND applied_at < {cutoff_ms}"
            );
            (filter, DESTINATION_KEY_LEN)
        });

        let build_delete = |(filter, key_len): (String, usize)| {
            let key_columns = "epoch, generation, lane, seq";
            let oldest =
                format!("SELECT {key_columns} FROM {TABLE} WHERE {filter} ORDER BY {key_columns} LIMIT {DELETED_MAX}");
            let sql = format!(
                "DELETE FROM {TABLE} WHERE {filter} AND ({key_columns}) IN (SELECT * FROM ({oldest}) AS oldest)"
            );
            build_statement(&sql, &lane_key(context)[..key_len], dialect)
        };
        [own_lane, earlier_assignments, ended_epochs].into_iter().flatten().map(build_delete).collect()
    }
}

/// The bytes of records that one lane may keep: an equal share of its destination's limit.
fn lane_quota_bytes(context: &SinkContext) -> i64 {
    BYTES_MAX / i64::from(context.lane.count.max(1))
}

/// The queries for the records of another epoch's `row`.
#[derive(Clone, Debug)]
pub struct RecordQueries {
    key: Vec<BindValue>,
    from_where: String,
    is_needed_condition: String,
    dialect: Dialect,
}

impl RecordQueries {
    /// The queries for the records in `range` that belong to `row`, a ledger row of another epoch.
    #[must_use]
    pub fn new(context: &SinkContext, row: &LaneLedgerRow, range: RecordRange, dialect: Dialect) -> Self {
        // The key is origin, epoch, destination, generation and lane. Only the origin and the destination stay.
        let mut key = lane_key(context);
        key[1] = BindValue::Integer(row.epoch);
        key[3] = BindValue::Integer(row.generation);
        key[4] = BindValue::Integer(row.lane.into());

        let from_where = format!("FROM {TABLE} WHERE {LANE_FILTER} AND seq > {}", range.after);
        // The lane needs the records that begin before `range.before`, those with replays, and the row's last one.
        let is_needed_condition = format!("(previous_seq < {} OR replays > 0 OR seq = {})", range.before, row.mark.seq);
        Self { key, from_where, is_needed_condition, dialect }
    }

    /// Selects where the records start and how many positions they span, for `LoadedRecords::set_extent`.
    pub fn extent(&self) -> Result<LedgerStatement, Unavailable> {
        let integer_type = if matches!(self.dialect, Dialect::MySql(_)) { "SIGNED" } else { "bigint" };
        let sql =
            format!("SELECT min(previous_seq), CAST(sum(seq - previous_seq) AS {integer_type}) {}", self.from_where);
        build_statement(&sql, &self.key, self.dialect)
    }

    /// Selects `seq`, `previous_seq` and `events` of the next `limit` needed records after `after_seq`.
    pub fn page(&self, after_seq: i64, limit: usize) -> Result<LedgerStatement, Unavailable> {
        let Self { from_where, is_needed_condition, .. } = self;
        let sql = format!(
            "SELECT seq, previous_seq, events {from_where} AND seq > {after_seq} AND {is_needed_condition} ORDER BY seq LIMIT {limit}"
        );
        build_statement(&sql, &self.key, self.dialect)
    }
}

/// The state of a connection's ledger that other threads can read.
#[derive(Debug)]
pub struct LedgerGauge {
    watermark: AtomicI64,
    pub(super) total_bytes: AtomicI64,
    renew_at_bytes: i64,
    connected_at_ms: i64,
}

impl LedgerGauge {
    pub(super) fn new(context: &SinkContext, watermark: i64, total_bytes: i64) -> Self {
        let renew_at_bytes = total_bytes + lane_quota_bytes(context) / RENEWALS_PER_QUOTA;
        Self {
            watermark: watermark.into(),
            total_bytes: total_bytes.into(),
            renew_at_bytes,
            connected_at_ms: clock::wall().0,
        }
    }

    /// The watermark after the last transaction that committed.
    #[must_use]
    pub fn reached(&self) -> i64 {
        self.watermark.load(Ordering::Relaxed)
    }

    /// Notes a committed transaction.
    pub(super) fn advance(&self, watermark: i64, record_bytes: i64) {
        self.watermark.store(watermark, Ordering::Relaxed);
        self.total_bytes.fetch_add(record_bytes, Ordering::Relaxed);
    }

    /// Whether the lane should connect again, which deletes old rows in the ledger and in memory.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.total_bytes.load(Ordering::Relaxed) > self.renew_at_bytes
            || (clock::wall().0 - self.connected_at_ms).abs() > RENEW_AFTER_MS
    }
}
