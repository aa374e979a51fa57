//! Takes the write lock without failing the application's transactions.
//!
//! A transaction that reads and then writes cannot wait for the write lock. SQLite fails it if another connection holds the
//! lock or, in WAL mode, has committed since the read. So litepost writes between other connections' reads. Invariant: no
//! lock is held while waiting, and a thread waits for at most a quarter of its time, however often it writes.

mod migration;

use std::cell::Cell;
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};

#[doc(hidden)]
pub use self::migration::MigrationGuard;
use crate::vfs::{self, SqliteDescriptor};
use crate::{busy, clock};

/// The longest wait for a moment without readers.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// A wait is paid back by so many times as long without waiting.
const PAYBACK_FACTOR: u32 = 3;
/// A wait takes at most the lease time divided by this, so that a renewal is not late.
const LEASE_SHARE_DIVISOR: u32 = 8;
const POLL_INTERVAL: Duration = Duration::from_micros(200);

thread_local! {
    // The relay has one writing thread per database, with several connections.
    static BUDGET: Cell<ReaderWaitBudget> =
        const { Cell::new(ReaderWaitBudget { limit: MAX_WAIT, spent: Duration::ZERO, last_wait_end: None }) };
}

/// How long a thread may wait for readers.
#[derive(Clone, Copy, Debug)]
struct ReaderWaitBudget {
    limit: Duration,
    /// The waiting that was not paid back at the time `last_wait_end`.
    spent: Duration,
    last_wait_end: Option<Instant>,
}

impl ReaderWaitBudget {
    /// How long a wait that starts `now` may last. The time since the last wait refills the budget.
    fn remaining(self, now: Instant) -> Duration {
        let paid_back = self
            .last_wait_end
            .map_or(Duration::ZERO, |last_wait_end| now.saturating_duration_since(last_wait_end) / PAYBACK_FACTOR);
        self.limit.saturating_sub(self.spent.saturating_sub(paid_back))
    }

    fn after_wait(self, wait_start: Instant, wait_end: Instant) -> Self {
        let remaining = self.remaining(wait_start).saturating_sub(wait_end.saturating_duration_since(wait_start));
        Self { spent: self.limit.saturating_sub(remaining), last_wait_end: Some(wait_end), ..self }
    }
}

/// Shortens this thread's waits so that it can renew a lease of this length in time.
pub(crate) fn limit_wait_for_lease(lease_ms: i64) {
    let budget = BUDGET.get();
    let lease_time = Duration::from_millis(lease_ms.try_into().unwrap_or(0));
    BUDGET.set(ReaderWaitBudget { limit: budget.limit.min(lease_time / LEASE_SHARE_DIVISOR), ..budget });
}

/// Shortens the waits for migrations of the connection's file in the same way.
pub(crate) fn limit_migration_wait(connection: &Connection, lease_ms: i64) {
    if let Some(guard) = MigrationGuard::of(connection) {
        guard.limit_for_lease(Duration::from_millis(lease_ms.unsigned_abs()));
    }
}

/// Repeats `attempt` until it has a result or the budget is used up.
fn poll_within_budget<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    if let Some(result) = attempt() {
        return Some(result);
    }

    let budget = BUDGET.get();
    let started_at = clock::mono();
    let deadline = started_at + budget.remaining(started_at);
    let mut result = None;
    while result.is_none() && clock::mono() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        result = attempt();
    }

    BUDGET.set(budget.after_wait(started_at, clock::mono()));
    result
}

/// Begins a write transaction at a moment when that fails no reader. If no such moment comes, it waits for the lock like any
/// writer. `connection` must come from [`crate::connection`].
pub fn begin(connection: &Connection) -> rusqlite::Result<Transaction<'_>> {
    let Some(guard) = MigrationGuard::of(connection) else { return take_lock(connection) };
    guard.wait_for_migration(connection)?;
    let tx = take_lock(connection)?;
    // The lock's last holder may have begun a migration.
    if !guard.may_be_migrating(&tx) {
        return Ok(tx);
    }

    drop(tx);
    guard.wait_for_migration(connection)?;
    take_lock(connection)
}

/// Begins a write transaction at a moment without readers. Once the budget for waiting is spent, ignores the readers.
fn take_lock(connection: &Connection) -> rusqlite::Result<Transaction<'_>> {
    let uses_wal = is_wal(connection)?;
    // With a rollback journal, an exclusive lock is granted only without readers, and keeps new ones out. Even a refused
    // attempt holds the write lock for a moment, so none is made while a reader is known.
    let behavior = if uses_wal { TransactionBehavior::Immediate } else { TransactionBehavior::Exclusive };
    let descriptor = if uses_wal { None } else { SqliteDescriptor::of(connection) };

    let result = poll_within_budget(|| {
        let has_reader = descriptor.is_some_and(SqliteDescriptor::has_other_reader)
            || (uses_wal && vfs::has_current_reader(connection));
        if has_reader {
            return None;
        }
        // SQLite's own waiting would take the lock without regard to readers.
        match busy::without_waiting(|| Transaction::new_unchecked(connection, behavior)) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => None,
            result => Some(result),
        }
    });

    result.unwrap_or_else(|| Transaction::new_unchecked(connection, TransactionBehavior::Immediate))
}

/// Whether a write to the WAL could fail another connection's transaction now.
pub(crate) fn would_fail_a_reader(connection: &Connection) -> rusqlite::Result<bool> {
    Ok(is_wal(connection)? && vfs::has_current_reader(connection))
}

/// Waits for a moment at which a write to the WAL fails no reader, if one comes in time.
pub(crate) fn wait_for_readers(connection: &Connection) -> rusqlite::Result<()> {
    if would_fail_a_reader(connection)? {
        poll_within_budget(|| (!vfs::has_current_reader(connection)).then_some(()));
    }
    Ok(())
}

fn is_wal(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(Some("main"), "journal_mode", |row| Ok(row.get::<_, String>(0)? == "wal"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::{AccessMode, ConnectionOptions};

    /// The relay's connection and the application's.
    fn connections(directory: &tempfile::TempDir, mode: &str) -> [Connection; 2] {
        let open = || {
            ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(directory.path().join("shop.db")).unwrap()
        };
        let relay = open();
        relay.execute_batch(&format!("PRAGMA journal_mode = {mode}; CREATE TABLE notes (line)")).unwrap();
        [relay, open()]
    }

    fn start_reading(connection: &Connection) {
        connection.execute_batch("BEGIN").unwrap();
        connection.query_row("SELECT count(*) FROM notes", [], |_| Ok(())).unwrap();
    }

    #[test]
    fn only_a_reader_that_can_still_write_is_waited_for() {
        for checkpoint in ["SELECT 1", "PRAGMA wal_checkpoint(PASSIVE)", "PRAGMA wal_checkpoint(TRUNCATE)"] {
            let directory = tempfile::tempdir().unwrap();
            let [relay, application] = connections(&directory, "WAL");
            relay.query_row(checkpoint, [], |_| Ok(())).unwrap();
            assert!(!vfs::has_current_reader(&relay), "{checkpoint}");
            start_reading(&application);
            assert!(vfs::has_current_reader(&relay), "{checkpoint}");
            relay.execute_batch("INSERT INTO notes VALUES ('saved')").unwrap();
            assert!(!vfs::has_current_reader(&relay), "{checkpoint}");
            assert!(application.execute_batch("INSERT INTO notes VALUES ('too late')").is_err());
        }
    }

    #[test]
    fn a_transaction_that_has_read_commits_before_the_relay_writes() {
        for mode in ["WAL", "DELETE"] {
            let directory = tempfile::tempdir().unwrap();
            let [relay, application] = connections(&directory, mode);
            start_reading(&application);
            let writer = std::thread::spawn(move || {
                BUDGET.set(ReaderWaitBudget { limit: Duration::from_secs(600), ..BUDGET.get() });
                let tx = begin(&relay).unwrap();
                tx.execute_batch("INSERT INTO notes VALUES ('relay')").unwrap();
                tx.commit().unwrap();
            });
            // Only gives a relay that does not wait the time to write.
            std::thread::sleep(Duration::from_millis(50));
            application.execute_batch("INSERT INTO notes VALUES ('application'); COMMIT").unwrap();
            writer.join().unwrap();
            let lines = application.query_row("SELECT group_concat(line) FROM notes", [], |row| row.get(0));
            assert_eq!(lines, Ok("application,relay".to_owned()), "{mode}");
        }
    }

    /// Makes a guard whose wait runs `step` at each poll, until that returns false.
    fn guard(relay: &Connection, step: impl FnMut() -> bool + Send + 'static) -> std::sync::Arc<MigrationGuard> {
        let step = std::sync::Mutex::new(step);
        let guard = MigrationGuard::new(move || step.lock().unwrap()());
        guard.watch(relay);
        guard
    }

    #[test]
    fn a_write_waits_for_the_reads_and_commits_that_follow_a_schema_change() {
        for (first, each, last) in
            [("BEGIN", "SELECT count(*) FROM notes", "COMMIT"), ("", "INSERT INTO later VALUES (1)", "")]
        {
            let directory = tempfile::tempdir().unwrap();
            let [relay, application] = connections(&directory, "WAL");
            let (other, mut began) = (Connection::open(relay.path().unwrap()).unwrap(), None);
            application.execute_batch(&format!("PRAGMA synchronous = OFF; {first}")).unwrap();
            let _guard = guard(&relay, move || {
                application.prepare(each).unwrap().exists([]).unwrap();
                let is_last = began.get_or_insert_with(clock::mono).elapsed() > Duration::from_secs(1);
                if is_last {
                    application.execute_batch(&format!("INSERT INTO notes VALUES ('migrated'); {last}")).unwrap();
                }
                !is_last
            });
            other.execute_batch("CREATE TABLE later (n)").unwrap();
            assert!(begin(&relay).unwrap().prepare("SELECT * FROM notes").unwrap().exists([]).unwrap(), "{each}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn only_the_applications_schema_causes_a_wait_and_the_name_is_checked_after_it() {
        let directory = tempfile::tempdir().unwrap();
        let [relay, application] = connections(&directory, "WAL");
        let path = directory.path().join("shop.db");
        let _guard = guard(&relay, move || std::fs::rename(&path, path.with_extension("moved")).is_ok());
        application.execute_batch("CREATE TABLE litepost_other (n)").unwrap();
        drop(begin(&relay).unwrap());
        application.execute_batch("ALTER TABLE notes ADD COLUMN n").unwrap();
        assert!(begin(&relay).unwrap_err().to_string().contains("was moved"));
    }

    #[test]
    fn a_reader_that_never_ends_does_not_keep_the_relay_from_writing() {
        let directory = tempfile::tempdir().unwrap();
        let [relay, application] = connections(&directory, "WAL");
        start_reading(&application);
        wait_for_readers(&relay).unwrap();
        begin(&relay).unwrap().commit().unwrap();
    }

    #[test]
    fn waits_share_a_budget_that_is_paid_back_and_fits_the_shortest_lease() {
        let (start, ms) = (clock::mono(), Duration::from_millis);
        let budget = BUDGET.get().after_wait(start, start + ms(100)).after_wait(start + ms(100), start + ms(400));
        assert_eq!([400, 700, 9_000].map(|at| budget.remaining(start + ms(at))), [ms(0), ms(100), MAX_WAIT]);
        limit_wait_for_lease(1_000);
        limit_wait_for_lease(15_000);
        assert_eq!(BUDGET.get().remaining(start), ms(125));
    }
}
