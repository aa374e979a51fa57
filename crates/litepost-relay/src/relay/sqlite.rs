//! Connects the delivery loop to an outbox in a SQLite file.
//!
//! The parts that only a relay needs are here and not in `litepost`, which producers link: notifications, the WAL,
//! sqloutbox's queue, and files that are replaced.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::lanes::LaneStore;
use litepost::log::LogReader;
use litepost::sqloutbox::BridgeStepReport;
use litepost::write_lock::MigrationGuard;
use litepost::{SqliteStore, StoreError};
use litepost_core::{HintScope, Seq, hint};
use litepost_engine::{
    BudgetShare, DestinationConfig, HintSubscription, Housekeeping, HousekeepingCarryover, LaneConnection, OpenOutbox,
    Outbox, ReaderThread, TopicCoverage, WithdrawnSinks, WriteHint, WriterThread,
};
use litepost_replicate::changes::snapshot;
use litepost_store::{LaneError, LaneWrite, Store};
use tokio_util::sync::CancellationToken;

use super::bridge::SqloutboxQueue;
use super::capture::ReplicaCapture;
use super::changes::{AppliedChanges, ChangeCapture};
use super::config::OutboxConfig;
use super::connection::FileConnection;
use super::disk::DiskMonitor;
use super::live_settings::SharedLiveSettings;
use super::notifier::FileNotifier;
use super::replaced::OpenFile;
use super::wal::WalCheckpointer;
use super::writer_journal;

/// The reader's page cache. The log is read once from end to end, so a larger one would not be used.
const READER_CACHE_KIB: usize = 256;

pub(super) struct OpenSqliteOutbox {
    pub(super) outbox: OpenOutbox,
    pub(super) file: Arc<OpenFile>,
    pub(super) origin: Option<String>,
    pub(super) has_captured_tables: bool,
}

impl OpenSqliteOutbox {
    /// Waits for the threads. Returns the writing connection if it can be used again. Blocks.
    pub(super) fn close(self) -> Option<(FileConnection, HousekeepingCarryover)> {
        let OpenOutbox { reader, writer, .. } = self.outbox;
        drop(reader);
        let (lanes, housekeeping_carryover) = writer.finish::<SqliteLanes>()?;
        let SqliteLanes { mut file_connection, mut disk_monitor, path, change_capture, .. } = *lanes;
        drop(change_capture);

        // Further writes are unsafe if another process uses the file with a different WAL, or the file was moved.
        if file_connection.file.has_wal_conflict() || file_connection.file.is_no_longer_at(&path) {
            return None;
        }

        // The last rounds of pruning may have freed pages for the application.
        disk_monitor.keep_reserve(&mut file_connection.store);
        Some((file_connection, housekeeping_carryover))
    }
}

/// The settings and state with which a file is opened.
pub(super) struct OpenRequest {
    pub(super) config: OutboxConfig,
    pub(super) destinations: Vec<DestinationConfig>,
    /// The connection that has found work, if there was one.
    pub(super) connection: Option<FileConnection>,
    pub(super) applied_changes: AppliedChanges,
    pub(super) housekeeping_carryover: HousekeepingCarryover,
    pub(super) withdrawn_sinks: WithdrawnSinks,
    pub(super) migration_guard: Arc<MigrationGuard>,
    pub(super) notifier: Arc<FileNotifier>,
    pub(super) memory_budget: BudgetShare,
    pub(super) live_settings: SharedLiveSettings,
    /// Stops the relay.
    pub(super) stop: CancellationToken,
    /// Cancelled if the file is found to be replaced.
    pub(super) session_stop: CancellationToken,
    pub(super) until_idle: bool,
}

impl OpenRequest {
    /// Opens the file and starts its threads. Blocks.
    pub(super) fn open(self) -> Result<OpenSqliteOutbox, StoreError> {
        let Self {
            config,
            destinations,
            connection,
            applied_changes,
            housekeeping_carryover,
            notifier,
            memory_budget,
            live_settings,
            stop,
            session_stop: cancel_if_replaced,
            ..
        } = self;
        let path = config.path();
        let coverage = TopicCoverage::default();
        coverage.set(&destinations);

        if connection.is_none() && destinations.iter().any(crate::replica::is_replica) {
            crate::replica::create_outbox(&config)?;
        }
        let is_in_db_dir = config.may_be_missing;
        // The file may also hold a queue of sqloutbox, the library that litepost replaces.
        let (sqloutbox_queue, mut file_connection) =
            SqloutboxQueue::open(path, connection, is_in_db_dir, coverage.clone())?;

        let file = Arc::clone(&file_connection.file);
        let mut disk_monitor = DiskMonitor::new(path);
        file.begin_session(cancel_if_replaced);
        // The guard makes the relay's writes wait while the application migrates its schema.
        self.migration_guard.watch(file_connection.store.connection());
        let is_disk_low = disk_monitor.keep_reserve(&mut file_connection.store);
        let page_cache_kib = memory_budget.pages_kib();
        file_connection.store.keep_pages(page_cache_kib)?;

        store_limit_and_claim(&config, &mut file_connection.store)?;
        live_settings.write_settings(path, &mut file_connection.store)?;
        let mut change_capture =
            ChangeCapture::new(&config, live_settings.clone(), applied_changes, &file_connection.schema);
        let has_captured_tables = change_capture.poll(&file_connection);
        let origin = file_connection.store.origin().ok();

        let mut log = LogReader::open(path)?;
        log.keep_pages(READER_CACHE_KIB)?;
        log.set_default_source(config.tenant.as_deref());

        let (store, hint_scope) = (SqliteStore::new(path), config.hint_scope.clone());
        let outbox: Arc<dyn Outbox> = Arc::new(SqliteOutbox { store, file: Arc::clone(&file), notifier, hint_scope });
        let lanes = SqliteLanes {
            change_capture,
            sqloutbox_queue,
            checkpointer: WalCheckpointer::of(path),
            disk_monitor,
            live_settings,
            path: path.to_owned(),
            coverage: coverage.clone(),
            replica_capture: ReplicaCapture::default(),
            hint_scope: config.hint_scope.clone(),
            file_connection,
        };

        let housekeeping =
            Housekeeping::new(outbox.store().id(), config.retention, config.cleanup_every, self.until_idle)
                .covering(coverage.clone(), self.withdrawn_sinks);
        // The previous turn's carryover postpones pruning, which a disk with little space cannot afford.
        let housekeeping = if is_disk_low { housekeeping } else { housekeeping.after(housekeeping_carryover) };

        let thread_error =
            |error: std::io::Error| StoreError::CannotOpen { path: path.to_owned(), reason: error.to_string() };
        let writer =
            WriterThread::start(Box::new(lanes), Arc::clone(&outbox), housekeeping, stop).map_err(thread_error)?;
        let reader = ReaderThread::start(Box::new(log), Arc::clone(&outbox), config.durable_reads, memory_budget)
            .map_err(thread_error)?;

        Ok(OpenSqliteOutbox {
            outbox: OpenOutbox { reader, writer, coverage, outbox },
            file,
            origin,
            has_captured_tables,
        })
    }
}

/// Stores the limit on pending events, and marks the file as the one that is delivered from.
fn store_limit_and_claim(config: &OutboxConfig, store: &mut LaneStore) -> Result<(), StoreError> {
    let is_in_db_dir = config.may_be_missing;
    if is_in_db_dir {
        // In a table's own file, every event waits for a failing one, so the limit must count blocked events.
        store.count_blocked_as_pending()?;
    }
    let removes_stored_limit = config.unlimited;
    if config.max_pending.is_some() || removes_stored_limit {
        store.set_max_pending(config.max_pending)?;
    }

    // A copied or restored file would deliver events twice, so its claim fails unless `on_copy` resolves it.
    config.claim_resolving_copy(|| match &config.tenant {
        Some(tenant) => store.claim_tenant_file(config.path(), tenant),
        None => store.claim_file(config.path()),
    })
}

struct SqliteOutbox {
    store: SqliteStore,
    file: Arc<OpenFile>,
    notifier: Arc<FileNotifier>,
    hint_scope: HintScope,
}

impl Outbox for SqliteOutbox {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn hint_scope(&self) -> &HintScope {
        &self.hint_scope
    }

    fn watch(&self, hint: WriteHint) -> HintSubscription {
        self.notifier.watch(self.store.path(), hint)
    }

    fn is_local(&self) -> bool {
        true
    }

    fn is_replaced(&self) -> bool {
        self.file.is_replaced()
    }

    fn require_settled(&self, names: &[Arc<str>; 2], origin: &str, settled_seq: Seq) -> Result<(), LaneError> {
        writer_journal::require_settled(self.store.path(), names, origin, settled_seq)
    }
}

/// The relay's only writing connection to the file, with the state of its maintenance.
pub(super) struct SqliteLanes {
    change_capture: ChangeCapture,
    sqloutbox_queue: SqloutboxQueue,
    checkpointer: WalCheckpointer,
    disk_monitor: DiskMonitor,
    live_settings: SharedLiveSettings,
    path: PathBuf,
    coverage: TopicCoverage,
    replica_capture: ReplicaCapture,
    hint_scope: HintScope,
    /// Last, because it must outlive the other connections.
    file_connection: FileConnection,
}

impl SqliteLanes {
    pub(super) fn store(&mut self) -> &mut LaneStore {
        &mut self.file_connection.store
    }

    /// Updates the triggers of captured tables. Returns true if there are any and the update succeeded.
    pub(super) fn poll_change_capture(&mut self) -> bool {
        self.change_capture.poll(&self.file_connection)
    }

    pub(super) fn continue_snapshot(&mut self) -> Result<snapshot::SnapshotStepOutcome, litepost_replicate::Error> {
        self.change_capture.continue_snapshot(&mut self.file_connection)
    }

    /// Imports the next rows of sqloutbox's queue; `None` if the file has no such queue.
    pub(super) fn import_sqloutbox_rows(&mut self) -> Result<Option<BridgeStepReport>, StoreError> {
        self.sqloutbox_queue.step(&mut self.file_connection.store)
    }
}

impl LaneConnection for SqliteLanes {
    fn lanes(&mut self) -> &mut dyn LaneWrite {
        &mut self.file_connection.store
    }

    fn before_housekeeping(&mut self) -> Result<(), StoreError> {
        // A checkpoint may need the space that pruning would borrow.
        self.disk_monitor.keep_reserve(&mut self.file_connection.store);
        // Change capture assesses a migration from its events, so it must run before they are pruned.
        self.poll_change_capture();

        // The settings are written even if this fails.
        let dropped_statistics = self.file_connection.store.drop_stale_statistics();
        self.live_settings.write_settings(&self.path, &mut self.file_connection.store)?;
        if dropped_statistics? {
            tracing::info!("removed outdated ANALYZE statistics for litepost's tables");
        }
        Ok(())
    }

    /// A relay that runs only replicas leaves pruning to the relay of the other destinations, if there are any.
    fn leaves_housekeeping(&mut self) -> bool {
        self.coverage.has_only_replicas() && self.file_connection.store.has_event_destination().unwrap_or(true)
    }

    fn writes_rarely(&self) -> bool {
        self.coverage.has_only_replicas()
    }

    /// Maintains the disk reserve, the replicas' triggers, the WAL and sqloutbox's sequence. Returns true if the WAL is
    /// active, so that the next call should come soon.
    fn maintain(&mut self, is_pruning: bool) -> bool {
        if self.file_connection.file.is_replaced() {
            return false;
        }

        self.disk_monitor.keep_reserve(&mut self.file_connection.store);
        self.replica_capture.poll(&self.path, &mut self.file_connection.store, &self.coverage);

        // `look` checkpoints the WAL if needed, and returns whether it has changed. A checkpoint would corrupt a file
        // that was moved meanwhile and written to under its new name.
        let is_wal_active = !self.file_connection.file.is_no_longer_at(&self.path)
            && self.checkpointer.look(&mut self.file_connection.store);
        // An idle file that no other process has open is checkpointed too, so that a plain copy of it is complete.
        self.checkpointer.complete_idle_file(
            &mut self.file_connection.store,
            &self.file_connection.file,
            crate::clock::mono(),
        );

        // When the file is quiet, reserve the numbers that destinations have written, so that a user can go back to
        // sqloutbox (the library that litepost replaces) without reusing them.
        if !is_wal_active
            && !is_pruning
            && let Err(error) = self.sqloutbox_queue.reserve_numbers(&mut self.file_connection.store)
        {
            tracing::debug!(%error, "cannot advance sqloutbox's sequence; retrying");
        }
        is_wal_active
    }

    /// Records the `outbox_seq` from which a destination numbers `table`, so that sqloutbox can take the file back.
    fn record_base(&mut self, table: String, base: i64) {
        self.sqloutbox_queue.bases.push((table, base));
        // Advances sqloutbox's sequence. After a failure, `maintain` tries again.
        let _ = self.sqloutbox_queue.reserve_numbers(&mut self.file_connection.store);
    }

    /// Prepares the last rounds of pruning. First advances the sequence of sqloutbox, the library that litepost
    /// replaces, past the numbers that destinations have written, so that a user can go back to it.
    fn closing(&mut self) {
        if let Err(error) = self.sqloutbox_queue.reserve_numbers(&mut self.file_connection.store) {
            let hint = hint!("run `litepost run --until-idle` before going back to sqloutbox").render(&self.hint_scope);
            tracing::warn!(error = error.explain().render(&self.hint_scope), "{hint}");
        }
        if let Err(error) = self.before_housekeeping() {
            tracing::debug!(%error, "cannot maintain the outbox");
        }
    }
}
