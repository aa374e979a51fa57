//! The state lock, which makes the transactions that write delivery state exclusive.
//!
//! It is an advisory lock of the transaction, named after the outbox's cursor table. Producers and the sequencer never take it.
//! Invariant: it is taken before the head row, and in a statement of its own, so that later statements see what its last
//! holder committed.

use litepost_store::StoreError;
use tokio_postgres::Row;

use crate::db::{Db, Params, TextRow, Tx};

const LOCK_SQL: &str = "SELECT pg_advisory_xact_lock(1819308917, 'litepost_cursor'::regclass::oid::int)";
pub(crate) const LAZY_COMMIT_SQL: &str = "SET LOCAL synchronous_commit = off";

/// The state tables are cached, and probed once per event. By default the planner would scan a small one each time.
pub(crate) const PLANNER_SETTINGS: &str =
    "SET LOCAL jit = off; SET LOCAL seq_page_cost = 1; SET LOCAL random_page_cost = 0.1";

/// When a commit returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitDurability {
    /// Once it is on the disk, and on standbys if the server is configured so.
    Synced,
    /// At once. A server crash may undo it, together with everything after it.
    Lazy,
}

/// SQL that sets the commit's durability and takes the lock. It waits longer than for other locks, because an
/// operator's transaction may have this one.
fn acquire_sql(durability: CommitDurability) -> String {
    let durability_sql = match durability {
        CommitDurability::Synced => {
            "SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"
        }
        CommitDurability::Lazy => LAZY_COMMIT_SQL,
    };
    format!("{durability_sql}; {PLANNER_SETTINGS}; SET LOCAL lock_timeout = '20s'; {LOCK_SQL}")
}

/// SQL that takes the lock, and then restores the ordinary lock timeout.
fn setup_sql(db: &Db, durability: CommitDurability) -> String {
    format!("{}; {}", acquire_sql(durability), db.access().lock_timeout_sql())
}

/// Takes the lock in an operator's open transaction, which keeps the longer timeout, and makes its commit durable.
pub(crate) fn lock_delivery_state(tx: &Db) -> Result<(), StoreError> {
    tx.execute_batch("locking the delivery state", &acquire_sql(CommitDurability::Synced))
}

/// Begins a durable transaction that has the lock.
pub(crate) fn begin_locked<'a>(db: &'a Db, doing: &'static str) -> Result<Tx<'a>, StoreError> {
    db.begin_read_write_with(doing, &setup_sql(db, CommitDurability::Synced))
}

/// Runs one statement under the lock, see [`Db::query_atomically`].
pub(crate) fn query_locked(
    db: &Db,
    doing: &'static str,
    durability: CommitDurability,
    sql: &str,
    params: Params<'_>,
) -> Result<Vec<Row>, StoreError> {
    db.query_atomically(doing, &setup_sql(db, durability), sql, params)
}

/// Runs one statement that returns a row under the lock, with a lazy commit; see [`Db::call_in_batch`].
pub(crate) fn query_locked_in_batch(db: &Db, doing: &'static str, sql: &str) -> Option<TextRow> {
    db.call_in_batch(doing, &format!("{LAZY_COMMIT_SQL}; {PLANNER_SETTINGS}; {LOCK_SQL}; {sql}"))
}
