//! The state lock, which makes the transactions that write delivery state exclusive.
//!
//! It is an advisory lock of the transaction, named after the outbox's cursor table. Producers and the sequencer never take it.
//! Invariant: it is taken before the head row, and in a statement of its own, so that later statements see what its last
//! holder committed.

use litepost_store::StoreError;
use tokio_postgres::Row;

use crate::db::{Db, Params, TextRow, Tx};

const LOCK: &str = "SELECT pg_advisory_xact_lock(1819308917, 'litepost_cursor'::regclass::oid::int)";
const LAZY: &str = "SET LOCAL synchronous_commit = off";

/// The state tables are cached, and probed once per event. By default the planner would scan a small one each time.
pub(crate) const PLANNER: &str = "SET LOCAL jit = off; SET LOCAL seq_page_cost = 1; SET LOCAL random_page_cost = 0.1";

/// When a commit returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitDurability {
    /// Once it is on the disk, and on standbys if the server is configured so.
    Synced,
    /// At once. A server crash may undo it, together with everything after it.
    Lazy,
}

/// Waits longer than for other locks, because an operator's transaction may have this one.
fn acquire(durability: CommitDurability) -> String {
    let commit = match durability {
        CommitDurability::Synced => {
            "SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"
        }
        CommitDurability::Lazy => LAZY,
    };
    format!("{commit}; {PLANNER}; SET LOCAL lock_timeout = '20s'; {LOCK}")
}

fn setup(db: &Db, durability: CommitDurability) -> String {
    format!("{}; {}", acquire(durability), db.access().lock_timeout())
}

/// Takes the lock in an operator's open transaction, which keeps the longer timeout, and makes its commit durable.
pub(crate) fn state(tx: &Db) -> Result<(), StoreError> {
    tx.batch("locking the delivery state", &acquire(CommitDurability::Synced))
}

/// Begins a durable transaction that has the lock.
pub(crate) fn begin<'a>(db: &'a Db, doing: &'static str) -> Result<Tx<'a>, StoreError> {
    db.write_with(doing, &setup(db, CommitDurability::Synced))
}

/// Runs one statement under the lock, see [`Db::atomically`].
pub(crate) fn run(
    db: &Db,
    doing: &'static str,
    durability: CommitDurability,
    sql: &str,
    params: Params<'_>,
) -> Result<Vec<Row>, StoreError> {
    db.atomically(doing, &setup(db, durability), sql, params)
}

/// Runs one statement that returns a row under the lock, with a lazy commit; see [`Db::call_in_batch`].
pub(crate) fn run_in_batch(db: &Db, doing: &'static str, sql: &str) -> Option<TextRow> {
    db.call_in_batch(doing, &format!("{LAZY}; {PLANNER}; {LOCK}; {sql}"))
}
