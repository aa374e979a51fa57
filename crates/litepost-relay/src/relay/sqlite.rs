//! Connects the delivery loop to an outbox in a SQLite file.
//!
//! What only a relay needs is here and not in `litepost`, which producers link: notifications, the WAL, sqloutbox's queue, and
//! files that are replaced.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::lanes::LaneStore;
use litepost::log::LogReader;
use litepost::sqloutbox::BridgeStepReport;
use litepost::write_lock::MigrationGuard;
use litepost::{SqliteStore, StoreError};
use litepost_core::Seq;
use litepost_engine::{
    BudgetShare, DestinationConfig, HintSubscription, Housekeeping, HousekeepingCarryover, LaneConnection, OpenOutbox,
    Outbox, ReaderThread, TopicCoverage, WithdrawnSinks, WriteHint, WriterThread, explain,
};
use litepost_replicate::changes::snapshot;
use litepost_store::{LaneWrite, Store};
use tokio_util::sync::CancellationToken;

use super::bridge::SqloutboxQueue;
use super::capture::ReplicaCapture;
use super::changes::{AppliedChanges, ChangeCapture};
use super::config::OutboxConfig;
use super::connection::FileConnection;
use super::disk::DiskMonitor;
use super::notifier::FileNotifier;
use super::replaced::OpenFile;
use super::unrouted::UnroutedRetention;
use super::wal::WalCheckpointer;
use super::writer_journal;

/// The reader's page cache. The log is read once from end to end, so a larger one would not be used.
const READER_PAGES_KIB: usize = 256;

pub(super) struct OpenSqliteOutbox {
    pub(super) outbox: OpenOutbox,
    pub(super) file: Arc<OpenFile>,
    pub(super) origin: Option<String>,
    /// Whether it has captured tables.
    pub(super) captures: bool,
}

impl OpenSqliteOutbox {
    /// Waits for the threads. Returns the writing connection if it can be used again. Blocks.
    pub(super) fn close(self) -> Option<(FileConnection, HousekeepingCarryover)> {
        let OpenOutbox { reader, writer, .. } = self.outbox;
        drop(reader);
        let (lanes, unpruned) = writer.finish::<SqliteLanes>()?;
        let SqliteLanes { mut opened, mut disk, path, changes, .. } = *lanes;
        drop(changes);
        if opened.file.has_wal_conflict() || opened.file.is_no_longer_at(&path) {
            return None;
        }
        // The last rounds of pruning may have freed pages for the application.
        disk.keep_reserve(&mut opened.store);
        Some((opened, unpruned))
    }
}

/// What is needed to open a file.
pub(super) struct OpenRequest {
    pub(super) config: OutboxConfig,
    pub(super) destinations: Vec<DestinationConfig>,
    /// The connection that has found work, if there was one.
    pub(super) connection: Option<FileConnection>,
    pub(super) applied: AppliedChanges,
    pub(super) unpruned: HousekeepingCarryover,
    pub(super) withdrawn: WithdrawnSinks,
    pub(super) migrations: Arc<MigrationGuard>,
    pub(super) notifier: Arc<FileNotifier>,
    pub(super) share: BudgetShare,
    pub(super) unrouted: UnroutedRetention,
    /// Stops the relay.
    pub(super) stop: CancellationToken,
    /// Cancelled if the file is found to be replaced.
    pub(super) session: CancellationToken,
    pub(super) until_idle: bool,
}

impl OpenRequest {
    /// Opens the file and starts its threads. Blocks.
    pub(super) fn open(self) -> Result<OpenSqliteOutbox, StoreError> {
        let Self {
            config, destinations, connection, applied, unpruned, notifier, share, unrouted, stop, session, ..
        } = self;
        let (path, coverage) = (&config.path, TopicCoverage::default());
        coverage.set(&destinations);
        if connection.is_none() && destinations.iter().any(crate::replica::is_replica) {
            crate::replica::create_outbox(&config)?;
        }
        let (queue, mut opened) = SqloutboxQueue::open(path, connection, config.may_be_missing, coverage.clone())?;
        let (file, mut disk) = (Arc::clone(&opened.file), DiskMonitor::new(path));
        file.begin_session(session);
        self.migrations.watch(opened.store.connection());
        let is_disk_low = disk.keep_reserve(&mut opened.store);
        opened.store.keep_pages(share.pages_kib())?;
        claim(&config, &mut opened.store)?;
        unrouted.write_settings(path, &mut opened.store)?;
        let mut changes = ChangeCapture::new(path, unrouted.clone(), applied, &opened.schema);
        let (captures, origin) = (changes.poll(&opened), opened.store.origin().ok());
        let mut log = LogReader::open(path)?;
        log.keep_pages(READER_PAGES_KIB)?;
        log.set_default_source(config.tenant.as_deref());

        let outbox: Arc<dyn Outbox> =
            Arc::new(SqliteOutbox { store: SqliteStore::new(path), file: Arc::clone(&file), notifier });
        let lanes = SqliteLanes {
            changes,
            queue,
            wal: WalCheckpointer::of(path),
            disk,
            unrouted,
            path: path.clone(),
            coverage: coverage.clone(),
            capture: ReplicaCapture::default(),
            opened,
        };
        let house = Housekeeping::new(outbox.store().id(), config.retention, config.cleanup_every, self.until_idle)
            .covering(coverage.clone(), self.withdrawn);
        let house = if is_disk_low { house } else { house.after(unpruned) };
        let no_thread =
            |error: std::io::Error| StoreError::CannotOpen { path: path.clone(), reason: error.to_string() };
        let writer = WriterThread::start(Box::new(lanes), Arc::clone(&outbox), house, stop).map_err(no_thread)?;
        let reader =
            ReaderThread::start(Box::new(log), Arc::clone(&outbox), config.durable_reads, share).map_err(no_thread)?;
        Ok(OpenSqliteOutbox { outbox: OpenOutbox { reader, writer, coverage, outbox }, file, origin, captures })
    }
}

/// Stores the limit on pending events, and marks the file as the one that is delivered from.
fn claim(config: &OutboxConfig, store: &mut LaneStore) -> Result<(), StoreError> {
    if config.may_be_missing {
        store.count_blocked_as_pending()?;
    }
    if config.max_pending.is_some() || config.unlimited {
        store.set_max_pending(config.max_pending)?;
    }
    // A copy must not deliver what its original delivers; a restored file must not deliver twice by accident.
    config.claim_resolving_copy(|| match &config.tenant {
        Some(tenant) => store.claim_tenant_file(&config.path, tenant),
        None => store.claim_file(&config.path),
    })
}

struct SqliteOutbox {
    store: SqliteStore,
    file: Arc<OpenFile>,
    notifier: Arc<FileNotifier>,
}

impl Outbox for SqliteOutbox {
    fn store(&self) -> &dyn Store {
        &self.store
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

    fn require_settled(&self, names: &[Arc<str>; 2], origin: &str, settled: Seq) -> Result<(), String> {
        writer_journal::require_settled(self.store.path(), names, origin, settled)
    }
}

/// The relay's only writing connection to the file, with the state of its maintenance.
pub(super) struct SqliteLanes {
    changes: ChangeCapture,
    queue: SqloutboxQueue,
    wal: WalCheckpointer,
    disk: DiskMonitor,
    unrouted: UnroutedRetention,
    path: PathBuf,
    coverage: TopicCoverage,
    capture: ReplicaCapture,
    /// Last, because it must outlive the other connections.
    opened: FileConnection,
}

impl SqliteLanes {
    pub(super) fn store(&mut self) -> &mut LaneStore {
        &mut self.opened.store
    }

    /// See [`ChangeCapture::poll`].
    pub(super) fn poll_change_capture(&mut self) -> bool {
        self.changes.poll(&self.opened)
    }

    pub(super) fn continue_snapshot(&mut self) -> Result<snapshot::SnapshotStepOutcome, litepost_replicate::Error> {
        self.changes.continue_snapshot(&mut self.opened)
    }

    /// Imports the next rows of sqloutbox's queue; `None` if the file has no such queue.
    pub(super) fn import_sqloutbox_rows(&mut self) -> Result<Option<BridgeStepReport>, StoreError> {
        self.queue.step(&mut self.opened.store)
    }
}

impl LaneConnection for SqliteLanes {
    fn lanes(&mut self) -> &mut dyn LaneWrite {
        &mut self.opened.store
    }

    fn before_housekeeping(&mut self) -> Result<(), StoreError> {
        // A checkpoint may need the space that pruning would borrow.
        self.disk.keep_reserve(&mut self.opened.store);
        // Capture needs the events of a migration to judge it.
        self.poll_change_capture();
        let dropped = self.opened.store.drop_stale_statistics();
        self.unrouted.write_settings(&self.path, &mut self.opened.store)?;
        if dropped? {
            tracing::info!("removed outdated ANALYZE statistics for litepost's tables");
        }
        Ok(())
    }

    fn leaves_housekeeping(&mut self) -> bool {
        self.coverage.has_only_replicas() && self.opened.store.has_event_destination().unwrap_or(true)
    }

    fn writes_rarely(&self) -> bool {
        self.coverage.has_only_replicas()
    }

    fn maintain(&mut self, busy: bool) -> bool {
        if self.opened.file.is_replaced() {
            return false;
        }
        self.disk.keep_reserve(&mut self.opened.store);
        self.capture.poll(&self.path, &mut self.opened.store, &self.coverage);
        // A checkpoint would corrupt a file that was moved meanwhile and written to under its new name.
        let written = !self.opened.file.is_no_longer_at(&self.path) && self.wal.look(&mut self.opened.store);
        self.wal.complete_idle_file(&mut self.opened.store, &self.opened.file, crate::clock::mono());
        if !written
            && !busy
            && let Err(error) = self.queue.reserve_numbers(&mut self.opened.store)
        {
            tracing::debug!(error = %explain(&error), "cannot advance sqloutbox's sequence; retrying");
        }
        written
    }

    fn record_base(&mut self, table: String, base: i64) {
        self.queue.bases.push((table, base));
        // `maintain` tries again.
        let _ = self.queue.reserve_numbers(&mut self.opened.store);
    }

    fn closing(&mut self) {
        if let Err(error) = self.queue.reserve_numbers(&mut self.opened.store) {
            tracing::warn!(error = %explain(&error), "run `litepost run --until-idle` before going back to sqloutbox");
        }
        if let Err(error) = self.before_housekeeping() {
            tracing::debug!(error = %explain(&error), "cannot maintain the outbox");
        }
    }
}
