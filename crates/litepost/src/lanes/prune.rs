//! Housekeeping: deletes what every destination has settled, and moves the WAL into the database.
//!
//! Called by the relay between batches. Invariant: events go from the oldest on, only what the guards in the database
//! allow, never the newest, never one that a deduplication window still needs; those still needed are set aside; one call holds the write lock for at
//! most 500 rows and a megabyte of payload, and for fewer where that takes long.

use std::collections::BTreeMap;

use litepost_core::{Millis, Seq};
use litepost_store::lanes::{PruneReport, RetentionPolicy};
use litepost_store::{retention, routing};
use rusqlite::{Row, Transaction, TransactionBehavior, params};

use super::batch_size::{PruneBatchSize, ROWS_MAX};
use super::{LaneStore, sweep, tally};
use crate::aside::{self, SqliteState};
use crate::cached::CachedStatements as _;
use crate::clock;
use crate::connection::set_patience;
use crate::durable::sync_database;
use crate::error::{ErrorContext as _, StoreError};
use crate::failpoint::{self, Failpoint};
use crate::log;

/// Fails if positions have started again at 1, because a tool emptied the log. The cursors would pass over the new events.
pub(super) fn require_continuous(connection: &rusqlite::Connection) -> Result<(), StoreError> {
    let sql = "SELECT 1 FROM main.litepost_outbox, main.litepost_pruned WHERE seq = 1 AND events > 0";
    if connection.exists("checking the log", sql, [])? {
        return Err(StoreError::SchemaDamaged { missing: "the earlier content of litepost_outbox".into() });
    }
    Ok(())
}

/// Whether `litepost-replicate` has recorded a replica in the database.
pub(crate) fn has_replica(connection: &rusqlite::Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM main.litepost_meta WHERE name >= 'replica:' AND name < 'replica;' LIMIT 1";
    connection.prepare_cached(sql)?.exists([])
}

/// How a checkpoint is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointMode {
    /// Checkpoints as many frames as it can without waiting.
    Passive,
    /// As [`CheckpointMode::Passive`]; then takes the write lock, waits briefly for readers, checkpoints the rest and truncates
    /// the -wal to zero bytes.
    Truncate,
}

/// The result of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointResult {
    /// Frames in the WAL; 0 when the file has none.
    pub wal_frames: i64,
    /// How many of them are checkpointed.
    pub moved: i64,
    /// Whether another connection blocked the checkpoint.
    pub busy: bool,
}

/// Most bytes of payload in one transaction, since the pages of a large one are freed one by one; a larger event goes alone.
const MAX_BYTES: i64 = 1 << 20;

/// How long a truncating checkpoint waits for readers. It holds the write lock meanwhile, so producers wait with it.
pub(super) const TRUNCATE_PATIENCE_MS: u32 = 64;
/// A reader that keeps more frames than these from being moved is not waited for: they would be copied under the lock. More
/// than producers write within the patience above, or short readers that overlap would let the WAL grow for ever.
const PINNED_FRAMES_MAX: i64 = 10_000;

impl LaneStore {
    /// Deletes some of the oldest events that are no longer needed, in one transaction. Their number adapts to the
    /// duration of earlier calls, so that producers wait only briefly. Call it again until it deletes nothing.
    pub fn prune_some(&mut self, keep: RetentionPolicy, now_wall: Millis) -> Result<PruneReport, StoreError> {
        let mut rows = self.pruner()?.0.batch_rows()?;
        let pruned = loop {
            match self.retry_if_disk_full(|store| store.prune_at_most(keep, now_wall, rows)) {
                // Fewer rows need a smaller journal.
                Err(StoreError::DiskFull { .. }) if rows > 1 => rows = rows.div_ceil(8),
                pruned => break pruned?,
            }
        };
        if pruned.rows > 0 {
            self.pace.held(pruned.held);
        }
        Ok(pruned)
    }

    /// Deletes at most `limit` (at most 500) of the oldest events that nobody needs; returns how many. Call again while
    /// it returns `limit`.
    pub fn prune(&mut self, keep: RetentionPolicy, now_wall: Millis, limit: u32) -> Result<u32, StoreError> {
        self.prune_at_most(keep, now_wall, limit).map(|pruned| pruned.rows)
    }

    fn prune_at_most(
        &mut self,
        keep: RetentionPolicy,
        now_wall: Millis,
        limit: u32,
    ) -> Result<PruneReport, StoreError> {
        self.pruner()?.0.prune_at_most(keep, now_wall, limit, &|| Ok(()))
    }
}

/// Called by a transaction of pruning just before its commit.
pub(super) type BeforeCommit<'a> = &'a dyn Fn() -> Result<(), StoreError>;

/// The parts of a store that prune. They leave its other connection free.
pub(super) struct Pruner<'a> {
    pub(super) connection: &'a mut rusqlite::Connection,
    /// The version of the schema for which `connection` was chosen.
    pub(super) version: i64,
    pub(super) pace: &'a mut PruneBatchSize,
}

impl Pruner<'_> {
    /// The most events in the next transaction.
    pub(super) fn batch_rows(&self) -> Result<u32, StoreError> {
        // Any commit may fail a transaction of a replicated application, so fewer commits matter more than short ones.
        Ok(if has_replica(self.connection).doing("pruning the log")? { ROWS_MAX } else { self.pace.rows() })
    }

    /// Deletes at most `limit` events in one transaction.
    pub(super) fn prune_at_most(
        &mut self,
        keep: RetentionPolicy,
        now_wall: Millis,
        limit: u32,
        before_commit: BeforeCommit<'_>,
    ) -> Result<PruneReport, StoreError> {
        loop {
            if let Some(pruned) = self.try_prune(keep, now_wall, limit, before_commit)? {
                return Ok(pruned);
            }
        }
    }

    /// `None` if another process has pruned the range meanwhile, so that the next one must be looked for.
    fn try_prune(
        &mut self,
        keep: RetentionPolicy,
        now_wall: Millis,
        limit: u32,
        before_commit: BeforeCommit<'_>,
    ) -> Result<Option<PruneReport>, StoreError> {
        let doing = "pruning the log";
        // Rows never change, so they are looked through outside the write lock: once read, they are in memory, too. Most
        // calls find nothing to do, and end here.
        let (connection, version) = (&*self.connection, self.version);
        let expired = retention::track(&SqliteState(connection), keep.retain_ms, now_wall)?;
        let snapshot = connection.unchecked_transaction().doing(doing)?;
        let found = prunable(&snapshot, keep, expired, now_wall, limit.min(ROWS_MAX))?;
        let Some(PrunableRange { first: found_first, last: found_last, topics }) = found else {
            return Ok(Some(PruneReport::default()));
        };
        require_continuous(&snapshot)?;
        snapshot.commit().doing(doing)?;
        let checked = routing::check_upto(&SqliteState(connection), Seq(found_last), now_wall)?;
        if checked.upto.0 < found_first {
            return Ok(Some(PruneReport::default()));
        }
        // What the guards allow may have changed meanwhile: a destination was rewound, a line blocked.
        let tx = crate::write_lock::begin(connection).doing(doing)?;
        let locked = clock::mono();
        // Somebody has just given the log a trigger: the next call looks whose it is.
        if sweep::schema_version(&tx)? != version || routing::routes_version(&SqliteState(&*tx))? != checked.version {
            return Ok(Some(PruneReport::default()));
        }
        let Some((first, bound)) = allowed(&tx, keep)? else { return Ok(Some(PruneReport::default())) };
        let last = aside::keep::prunable_upto(&tx, found_last.min(bound).min(checked.upto.0))?;
        if last < first {
            return Ok((first <= found_last).then(PruneReport::default));
        }
        // Another program may have pruned meanwhile, too.
        let topics = if (first, last) == (found_first, found_last) { topics } else { tally::topics_up_to(&tx, last)? };
        tally::pruned(&tx, &topics)?;
        crate::schema::record_pruning(&tx, version).doing(doing)?;
        aside::keep::set_aside(&tx, first, last)?;
        let deleted = tx.run(doing, "DELETE FROM main.litepost_outbox WHERE seq <= ?1", [last])?;
        let counted: i64 = topics.iter().map(|(_, events)| events).sum();
        if i64::try_from(deleted) != Ok(counted) {
            return Err(StoreError::BadState { table: "litepost_outbox", column: "seq" });
        }
        // What was to be skipped and turned out to be settled.
        aside::keep::delete_marks(&tx, first, last)?;
        failpoint::pass(Failpoint::PruneBeforeCommit, doing)?;
        before_commit()?;
        tx.commit().doing(doing)?;
        let held = clock::mono().duration_since(locked);
        failpoint::hit(Failpoint::PruneAfterCommit);
        Ok(Some(PruneReport { rows: u32::try_from(deleted).unwrap_or(u32::MAX), held }))
    }
}

impl LaneStore {
    /// The newest position in the log; [`Seq::ZERO`] when it was never written to.
    pub fn head(&self) -> Result<Seq, StoreError> {
        log::newest(&self.connection)
    }

    /// The WAL's length, and how much of it is checkpointed. This only reads in SQLite 3.51 or newer; an older version
    /// runs a [`CheckpointMode::Passive`] checkpoint.
    pub fn wal(&mut self) -> Result<CheckpointResult, StoreError> {
        let asked = self.connection.query_row("PRAGMA main.wal_checkpoint(NOOP)", [], CheckpointResult::of);
        match asked.doing("checking the WAL") {
            Err(StoreError::Busy { .. }) => Ok(CheckpointResult::BUSY),
            other => other,
        }
    }

    /// Writes a first frame into a fully checkpointed WAL. The connection that does so restarts the WAL and syncs it
    /// under the write lock, and a producer should not pay that cost for the relay's checkpoint. Returns at once,
    /// without writing, when another connection is writing or may be about to.
    pub fn begin_wal_anew(&mut self) -> Result<(), StoreError> {
        let doing = "restarting the WAL";
        if crate::write_lock::would_fail_a_reader(&self.connection).doing(doing)? {
            return Ok(());
        }
        self.connection.busy_handler(None::<fn(i32) -> bool>).doing(doing)?;
        let begun =
            self.connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(doing).and_then(|tx| {
                let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('wal_begun', '1') \
                 ON CONFLICT (name) DO UPDATE SET value = value + 1";
                tx.run(doing, sql, [])?;
                tx.commit().doing(doing)
            });
        set_patience(&mut self.connection, self.busy_timeout_ms).doing(doing)?;
        match begun {
            Err(StoreError::Busy { .. }) => Ok(()),
            other => other,
        }
    }

    /// Checkpoints the WAL. Does nothing in rollback mode. The first call turns off this connection's automatic
    /// checkpoints, so that they do not slow its commits; the caller must then keep calling this.
    pub fn checkpoint(&mut self, mode: CheckpointMode) -> Result<CheckpointResult, StoreError> {
        let doing = "checkpointing";
        if !self.moves_wal {
            sweep::leave_wal(&self.connection)?;
            if let Some(sweeper) = &self.sweeper {
                sweep::leave_wal(sweeper.connection())?;
            }
            self.moves_wal = true;
        }
        if mode == CheckpointMode::Truncate
            && let Some(pinned) = self.catch_up()?
        {
            return Ok(pinned);
        }
        failpoint::pass(Failpoint::CheckpointBefore, doing)?;
        let (sql, patience) = match mode {
            CheckpointMode::Passive => ("PRAGMA main.wal_checkpoint(PASSIVE)", None),
            CheckpointMode::Truncate => ("PRAGMA main.wal_checkpoint(TRUNCATE)", Some(TRUNCATE_PATIENCE_MS)),
        };
        if let Some(ms) = patience {
            crate::write_lock::wait_for_readers(&self.connection).doing(doing)?;
            set_patience(&mut self.connection, ms.min(self.busy_timeout_ms)).doing(doing)?;
        }
        let result = self.connection.query_row(sql, [], CheckpointResult::of);
        if patience.is_some() {
            set_patience(&mut self.connection, self.busy_timeout_ms).doing(doing)?;
        }
        failpoint::pass(Failpoint::CheckpointAfter, doing)?;
        match result.doing(doing) {
            // Another connection is checkpointing: the work is being done.
            Err(StoreError::Busy { .. }) => Ok(CheckpointResult::BUSY),
            other => other,
        }
    }

    /// Leaves little for a truncating checkpoint, which copies and syncs with the write lock held: over a second for 200 MB.
    /// Goes on only while each pass halves what is left, since producers may be faster than the disk.
    /// Returns where the WAL stands if a reader keeps much of it from being moved.
    fn catch_up(&mut self) -> Result<Option<CheckpointResult>, StoreError> {
        let mut before = self.wal()?;
        while before.left() > 0 {
            let pass = self.checkpoint(CheckpointMode::Passive)?;
            if pass.left() > PINNED_FRAMES_MAX {
                return Ok(Some(CheckpointResult { busy: true, ..pass }));
            }
            // SQLite does not sync after a pass during which somebody has committed.
            sync_database(&self.connection)?;
            let after = self.wal()?;
            if after.left() > before.left() / 2 {
                break;
            }
            before = after;
        }
        Ok(None)
    }
}

impl CheckpointResult {
    const BUSY: Self = Self { wal_frames: 0, moved: 0, busy: true };

    /// Frames that are not checkpointed yet.
    #[must_use]
    pub const fn left(self) -> i64 {
        self.wal_frames - self.moved
    }

    pub(super) fn of(row: &Row<'_>) -> rusqlite::Result<Self> {
        let (busy, frames, moved): (i64, i64, i64) = (row.get(0)?, row.get(1)?, row.get(2)?);
        Ok(Self { wal_frames: frames.max(0), moved: moved.max(0), busy: busy != 0 })
    }
}

/// What the guards allow: the oldest event, and the last position that is passed by all cursors, in a
/// receipt where those are kept, and not the newest. No cursor: nothing is settled.
fn allowed(tx: &Transaction<'_>, keep: RetentionPolicy) -> Result<Option<(i64, i64)>, StoreError> {
    let sql = "SELECT (SELECT min(seq) FROM main.litepost_outbox), \
             (SELECT min(bound) FROM ( \
                SELECT coalesce(min(acked), 0) AS bound FROM main.litepost_cursor \
                UNION ALL SELECT max(seq) - max(1, ?1) FROM main.litepost_outbox \
                UNION ALL SELECT min(coalesce((SELECT last_seq FROM main.litepost_receipt r \
                   WHERE r.destination = c.destination AND r.lane = c.lane ORDER BY first_seq DESC LIMIT 1), \
                   c.start_after)) FROM main.litepost_cursor c WHERE ?2))";
    let values = params![keep.retain_rows.unwrap_or(1), keep.retain_receipts_ms.is_some()];
    let found: (Option<i64>, Option<i64>) = tx.required_row("pruning the log", sql, values, |row| row.try_into())?;
    Ok(found.0.zip(found.1))
}

/// The oldest events that no destination needs.
struct PrunableRange {
    first: i64,
    last: i64,
    /// Their number by topic.
    topics: Vec<(Vec<u8>, i64)>,
}

/// Each event's topic, size, and whether deduplication keeps it. `octet_length` reads only the row's header, whereas the columns
/// after a payload are read through all of its pages, so those are left out for a large event that cannot join the range.
const CANDIDATES: &str = concat!(
    "SELECT seq, topic, bytes, CASE WHEN bytes > ?4 AND seq > ?1 THEN 1 \
       WHEN dedup_key <> '' THEN abs(created_at * 1.0 - ?3) < coalesce( \
         (SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'dedup_window_ms'), 86400000) END \
     FROM (SELECT seq, topic, octet_length(payload) AS bytes, dedup_key, ",
    crate::stored::millis!("created_at"),
    " AS created_at FROM main.litepost_outbox) WHERE seq BETWEEN ?1 AND ?2 ORDER BY seq"
);

/// At most `limit` events and [`MAX_BYTES`] of payload. The first event that is kept ends the range, since the log has no holes.
fn prunable(
    tx: &Transaction<'_>,
    keep: RetentionPolicy,
    expired: Seq,
    now: Millis,
    limit: u32,
) -> Result<Option<PrunableRange>, StoreError> {
    let Some((first, bound)) = allowed(tx, keep)? else { return Ok(None) };
    let mut last =
        aside::keep::prunable_upto(tx, bound.min(expired.0).min(first.saturating_add(i64::from(limit)) - 1))?;
    let (mut topics, mut bytes) = (BTreeMap::<Vec<u8>, i64>::new(), 0_i64);
    let mut scan = || -> rusqlite::Result<()> {
        let mut statement = tx.prepare_cached(CANDIDATES)?;
        let mut rows = statement.query([first, last, now.0, MAX_BYTES])?;
        while let Some(row) = rows.next()? {
            let seq: i64 = row.get(0)?;
            bytes = bytes.saturating_add(row.get(2)?);
            if row.get::<_, Option<bool>>(3)? == Some(true) || (bytes > MAX_BYTES && seq > first) {
                last = seq - 1;
                break;
            }
            let topic = row.get_ref(1)?.as_bytes()?;
            match topics.get_mut(topic) {
                Some(events) => *events += 1,
                None => drop(topics.insert(topic.to_vec(), 1)),
            }
        }
        Ok(())
    };
    scan().doing("pruning the log")?;
    Ok((last >= first).then(|| PrunableRange { first, last, topics: topics.into_iter().collect() }))
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use rusqlite::Connection;
    use rusqlite::trace::{TraceEvent, TraceEventCodes};

    use super::*;

    #[test]
    fn the_wal_has_been_moved_by_the_time_that_truncating_takes_the_write_lock() {
        thread_local! {
            static ONLOOKER: RefCell<Option<LaneStore>> = const { RefCell::new(None) };
            static SEEN: Cell<Option<CheckpointResult>> = const { Cell::new(None) };
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.db");
        let mut app = Connection::open(&path).unwrap();
        app.pragma_update(None, "page_size", 512).unwrap();
        app.pragma_update(None, "journal_mode", "WAL").unwrap();
        crate::schema::migrate(&mut app).unwrap();
        let mut store = LaneStore::open(&path).unwrap();
        ONLOOKER.set(Some(LaneStore::open(&path).unwrap()));
        let look: fn(TraceEvent<'_>) = |event| {
            if matches!(event, TraceEvent::Stmt(statement, _) if statement.sql().contains("TRUNCATE")) {
                SEEN.set(ONLOOKER.take().and_then(|mut onlooker| onlooker.wal().ok()));
            }
        };
        store.connection.trace_v2(TraceEventCodes::SQLITE_TRACE_STMT, Some(look)).unwrap();
        let reader = Connection::open(&path).unwrap();
        reader.execute_batch("BEGIN").unwrap();
        reader.query_row("SELECT count(*) FROM litepost_outbox", [], |_| Ok(())).unwrap();
        app.execute_batch("CREATE TABLE large AS SELECT zeroblob(6000000)").unwrap();
        assert!(store.checkpoint(CheckpointMode::Truncate).unwrap().busy);
        assert_eq!(SEEN.get(), None, "the lock is not taken while a reader keeps much from being moved");
        drop(reader);
        assert_eq!(store.checkpoint(CheckpointMode::Truncate).unwrap().wal_frames, 0);
        let seen = SEEN.get().unwrap();
        assert!(seen.wal_frames > 0 && seen.moved == seen.wal_frames, "{seen:?}");
    }
}
