//! Collects what `litepost doctor` reports about the server and the outbox's tables.
//!
//! Invariant: it changes nothing, and reads no other session's statements.

use litepost_core::{Hint, hint};
use litepost_store::StoreError;

use crate::PostgresStore;
use crate::db::{Db, RowColumns as _};
use crate::log;

const DOING: &str = "checking the server";

/// An older transaction is reported, because vacuum removes no row that was deleted after it began.
const OLD_TRANSACTION_MS: i64 = 60_000;
/// The same in transactions, for sessions whose start time the role may not see.
const OLD_TRANSACTION_XIDS: i64 = 100_000;
/// Autovacuum runs about once a minute, so a busy intake always has some dead rows.
const BLOAT_BYTES_MAX: i64 = 256 << 20;
const DEAD_ROWS_MAX: i64 = 500_000;
/// An event without a position after this long means that no relay is running.
const SEQUENCER_STALL_MS: i64 = 30_000;

/// Everything that holds back vacuum in this database, oldest first.
const OLDEST_TRANSACTION_SQL: &str = "SELECT what, (date_part('epoch', clock_timestamp() - since) * 1000)::bigint, coalesce(xids, 0)::bigint FROM ( \
      SELECT 'the transaction of process ' || pid AS what, xact_start AS since, \
        greatest(age(backend_xid), age(backend_xmin)) AS xids FROM pg_stat_activity \
      WHERE datname = current_database() AND pid <> pg_backend_pid() AND usesysid IS NOT NULL \
        AND coalesce(backend_xid, backend_xmin) IS NOT NULL \
      UNION ALL SELECT 'prepared transaction ' || quote_literal(gid), prepared, age(transaction) FROM pg_prepared_xacts \
      WHERE database = current_database() \
      UNION ALL SELECT 'replication slot ' || slot_name, NULL, age(xmin) FROM pg_replication_slots WHERE xmin IS NOT NULL \
    ) holder ORDER BY xids >= $1 OR since < clock_timestamp() - $2 * interval '1 ms' DESC NULLS LAST, xids DESC, since LIMIT 1";

const HEALTH_SQL: &str = "SELECT i.events, i.stored, pg_total_relation_size('litepost_outbox'), \
      pg_stat_get_dead_tuples('litepost_outbox'::regclass), \
      (SELECT litepost_now() - litepost_millis(created_at) FROM litepost_outbox ORDER BY arrival LIMIT 1), \
      pg_total_relation_size('litepost_log_data'), \
      coalesce((SELECT sum(totals[cardinality(totals)]) FROM litepost_bytes WHERE after_seq + cardinality(totals) <= h.pruned), 0)::bigint, \
      (SELECT seqcache FROM pg_sequence WHERE seqrelid = 'litepost_arrival'::regclass), \
      h.holder, litepost_now() - nullif(h.renewed_at, 0), \
      current_setting('autovacuum')::boolean, current_setting('fsync')::boolean \
    FROM litepost_head h, \
      (SELECT count(*) AS events, coalesce(sum(bytes + 256), 0)::bigint AS stored FROM litepost_outbox) i";

/// A transaction or replication slot that holds back vacuum.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OldTransaction {
    /// Names it, such as "the transaction of process 4711".
    pub what: String,
    /// `None` for a slot, and for another role's session unless this role has `pg_read_all_stats`.
    pub age_ms: Option<i64>,
    /// How many transactions have begun since.
    pub age_transactions: i64,
}

/// The state of the server and the outbox's tables.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerHealth {
    /// What holds back vacuum the most.
    pub oldest_transaction: Option<OldTransaction>,
    /// Committed events that have no position yet.
    pub unsequenced: i64,
    /// The age of the first of them.
    pub unsequenced_age_ms: Option<i64>,
    /// The size of the intake table on disk.
    pub intake_bytes: i64,
    /// An estimate of how much of that no event needs.
    pub intake_bloat_bytes: i64,
    /// Deleted rows of the intake that vacuum has not removed.
    pub intake_dead_rows: i64,
    /// The log's size on disk.
    pub log_bytes: i64,
    /// About how many bytes of events are pruned but not deleted.
    pub log_bloat_bytes: i64,
    /// The `CACHE` of the intake's identity column, which must be 1.
    pub identity_cache: i64,
    /// Where the relay runs that last sequenced, as JSON.
    pub sequencer: Option<String>,
    /// The time since its last batch.
    pub sequenced_ago_ms: Option<i64>,
    /// The server's `autovacuum` setting.
    pub autovacuum: bool,
    /// The server's `fsync` setting.
    pub fsync: bool,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerFinding {
    /// A stable name.
    pub check: &'static str,
    /// Whether an operator should act.
    pub problem: bool,
    /// What was found.
    pub message: String,
    /// What to do if it is a problem.
    pub hint: Hint,
}

impl PostgresStore {
    /// Inspects the server and the outbox's tables.
    #[doc(hidden)]
    pub fn health(&self) -> Result<ServerHealth, StoreError> {
        let db = self.open_migrated_db()?;
        let row = db.query_first(DOING, HEALTH_SQL, &[])?.ok_or_else(log::missing_head_error)?;
        let intake_bytes: i64 = row.column(2)?;

        Ok(ServerHealth {
            oldest_transaction: read_oldest_transaction(&db)?,
            unsequenced: row.column(0)?,
            unsequenced_age_ms: row.column(4)?,
            intake_bytes,
            // Column 1 has the bytes of the intake's events. They count twice, because binary payloads are stored as
            // hex.
            intake_bloat_bytes: (intake_bytes - 2 * row.column::<i64>(1)?).max(0),
            intake_dead_rows: row.column(3)?,
            log_bytes: row.column::<Option<i64>>(5)?.unwrap_or(0),
            log_bloat_bytes: row.column(6)?,
            // The CACHE setting of the sequence that numbers the intake's rows.
            identity_cache: row.column(7)?,
            // Where the relay runs that last moved events into the log.
            sequencer: row.column(8)?,
            sequenced_ago_ms: row.column(9)?,
            autovacuum: row.column(10)?,
            fsync: row.column(11)?,
        })
    }
}

fn read_oldest_transaction(db: &Db) -> Result<Option<OldTransaction>, StoreError> {
    let Some(row) = db.query_first(DOING, OLDEST_TRANSACTION_SQL, &[&OLD_TRANSACTION_XIDS, &OLD_TRANSACTION_MS])?
    else {
        return Ok(None);
    };
    Ok(Some(OldTransaction { what: row.column(0)?, age_ms: row.column(1)?, age_transactions: row.column(2)? }))
}

impl ServerHealth {
    /// One finding for each check, including those that passed.
    pub fn findings(&self) -> Vec<ServerFinding> {
        let finding = |check, problem, message, hint| ServerFinding { check, problem, message, hint };
        let on_off = |is_on| if is_on { "on" } else { "off" };

        vec![
            self.check_old_transactions(),
            self.check_sequencer(),
            finding(
                "intake_bloat",
                self.intake_bloat_bytes > BLOAT_BYTES_MAX || self.intake_dead_rows > DEAD_ROWS_MAX,
                format!(
                    "litepost_outbox takes {} MiB for {} events and {} dead rows",
                    self.intake_bytes >> 20,
                    self.unsequenced,
                    self.intake_dead_rows
                ),
                hint!(
                    "end old transactions and run `VACUUM litepost_outbox`; `VACUUM FULL` also returns the space, but blocks producers"
                ),
            ),
            finding(
                "log_bloat",
                self.log_bloat_bytes > BLOAT_BYTES_MAX,
                format!(
                    "the log takes {} MiB, of which {} MiB are pruned and not yet deleted",
                    self.log_bytes >> 20,
                    self.log_bloat_bytes >> 20
                ),
                hint!("start a relay, or run `litepost prune`"),
            ),
            finding(
                "identity_cache",
                self.identity_cache != 1,
                format!("the sequence litepost_arrival has CACHE {}", self.identity_cache),
                hint!("run `ALTER TABLE litepost_outbox ALTER arrival SET CACHE 1`; a larger cache reorders events"),
            ),
            finding(
                "autovacuum",
                !self.autovacuum,
                format!("autovacuum is {}", on_off(self.autovacuum)),
                hint!("turn it on, or litepost_outbox grows without limit"),
            ),
            finding(
                "fsync",
                !self.fsync,
                format!("fsync is {}", on_off(self.fsync)),
                hint!("turn it on, or a power failure can lose events"),
            ),
        ]
    }

    fn check_old_transactions(&self) -> ServerFinding {
        let oldest = self.oldest_transaction.as_ref();
        let message = match oldest {
            None => "no open transaction holds back vacuum".to_owned(),
            Some(OldTransaction { what, age_ms: Some(age_ms), .. }) => {
                format!("{what} has been open for {} s", age_ms / 1_000)
            }
            Some(OldTransaction { what, age_transactions, .. }) => {
                format!("{what} is {age_transactions} transactions old")
            }
        };

        ServerFinding {
            check: "old_transaction",
            problem: oldest.is_some_and(|transaction| {
                transaction.age_ms >= Some(OLD_TRANSACTION_MS) || transaction.age_transactions >= OLD_TRANSACTION_XIDS
            }),
            message,
            hint: hint!("end it; delivery continues, but litepost_outbox grows until vacuum can remove its dead rows"),
        }
    }

    fn check_sequencer(&self) -> ServerFinding {
        let last_batch_text = self.sequenced_ago_ms.map_or_else(
            || "no relay has sequenced any yet".to_owned(),
            |ago_ms| format!("the last batch was sequenced {} s ago", ago_ms / 1_000),
        );

        let has_overdue_event = self.unsequenced_age_ms >= Some(SEQUENCER_STALL_MS);
        let is_sequencer_inactive = self.sequenced_ago_ms.is_none_or(|ago_ms| ago_ms >= SEQUENCER_STALL_MS);
        ServerFinding {
            check: "sequencer",
            problem: has_overdue_event && is_sequencer_inactive,
            message: format!("{} events have no position; {last_batch_text}", self.unsequenced),
            hint: hint!("start a relay, or check its log"),
        }
    }
}
