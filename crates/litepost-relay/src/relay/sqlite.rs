//! Connects the delivery loop to an outbox in a SQLite file.
//!
//! What only a relay needs is here and not in `litepost`, which producers link: notifications, the WAL, sqloutbox's queue, and
//! files that are replaced.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::lanes::LaneStore;
use litepost::log::LogReader;
use litepost::sqloutbox::Step;
use litepost::{SqliteStore, StoreError};
use litepost_core::Seq;
use litepost_engine::{
    Coverage, Hint, Housekeeping, LaneConnection, OpenOutbox, Outbox, Reader, Share, Subscription, Writer, explain,
};
use litepost_store::{LaneWrite, Store};
use tokio_util::sync::CancellationToken;

use super::bridge::OldQueue;
use super::capture::ReplicaCapture;
use super::changes::ChangeCapture;
use super::config::SourceConfig;
use super::disk::Disk;
use super::notifier::Notifier;
use super::replaced::OpenFile;
use super::unrouted::UnroutedRetention;
use super::wal::Wal;
use super::writer_journal;

/// The reader's page cache. The log is read once from end to end, so a larger one would not be used.
const READER_PAGES_KIB: usize = 256;

/// A file that is open.
pub(super) struct Opened {
    pub(super) outbox: OpenOutbox,
    pub(super) file: Arc<OpenFile>,
}

/// Opens the file and starts its threads. `session` is cancelled if the file is found to be replaced. Blocks.
pub(super) fn open(
    config: &SourceConfig,
    notifier: Arc<Notifier>,
    share: Share,
    unrouted: UnroutedRetention,
    stop: CancellationToken,
    session: CancellationToken,
    until_idle: bool,
) -> Result<Opened, StoreError> {
    let path = &config.path;
    let file = Arc::new(OpenFile::new(path, session));
    let coverage = Coverage::default();
    coverage.set(&config.destinations);
    crate::replica::create_outbox(config)?;
    let (queue, mut store) = OldQueue::open(path, config.may_be_missing, coverage.clone())?;
    file.note_wal();
    file.watch_sharing(store.watch_wal_sharing(path));
    let mut disk = Disk::of(path);
    disk.keep_reserve(&mut store);
    if config.may_be_missing {
        store.count_blocked_as_pending()?;
    }
    if config.max_pending.is_some() || config.unlimited {
        store.set_max_pending(config.max_pending)?;
    }
    store.keep_pages(share.pages_kib())?;
    // A copy must not deliver what its original delivers; a restored file must not deliver twice by accident.
    config.claim(|| match config.tenant() {
        Some(tenant) => store.claim_tenant_file(path, &tenant),
        None => store.claim_file(path),
    })?;
    unrouted.apply(path, &mut store)?;
    let mut changes = ChangeCapture::new(path, unrouted.clone());
    changes.poll();
    let mut log = LogReader::open(path)?;
    log.keep_pages(READER_PAGES_KIB)?;
    log.set_default_source(config.tenant().as_deref());

    let outbox: Arc<dyn Outbox> =
        Arc::new(SqliteOutbox { store: SqliteStore::new(path), file: Arc::clone(&file), notifier });
    let lanes = SqliteLanes {
        store,
        changes,
        queue,
        wal: Wal::of(path),
        disk,
        unrouted,
        path: path.clone(),
        coverage: coverage.clone(),
        capture: ReplicaCapture::default(),
        file: Arc::clone(&file),
    };
    let house = Housekeeping::new(outbox.store().id(), config.retention, config.cleanup_every, until_idle);
    let no_thread = |error: std::io::Error| StoreError::CannotOpen { path: path.clone(), reason: error.to_string() };
    let writer = Writer::start(Box::new(lanes), Arc::clone(&outbox), house, stop).map_err(no_thread)?;
    let reader = Reader::start(Box::new(log), Arc::clone(&outbox), config.durable_reads, share).map_err(no_thread)?;
    Ok(Opened { outbox: OpenOutbox { reader, writer, coverage, outbox }, file })
}

struct SqliteOutbox {
    store: SqliteStore,
    file: Arc<OpenFile>,
    notifier: Arc<Notifier>,
}

impl Outbox for SqliteOutbox {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn watch(&self, hint: Hint) -> Subscription {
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

/// The relay's only writing connection to the file.
pub(super) struct SqliteLanes {
    pub(super) store: LaneStore,
    pub(super) changes: ChangeCapture,
    queue: OldQueue,
    wal: Wal,
    disk: Disk,
    unrouted: UnroutedRetention,
    path: PathBuf,
    coverage: Coverage,
    capture: ReplicaCapture,
    /// Last, because it must outlive the connections.
    file: Arc<OpenFile>,
}

impl Drop for SqliteLanes {
    fn drop(&mut self) {
        // Closing checkpoints the WAL, unless a conflict is known.
        if !self.file.has_wal_conflict() && !self.file.has_lost(&self.path) {
            // The last rounds of pruning may have freed pages for the application.
            self.disk.keep_reserve(&mut self.store);
        }
    }
}

impl SqliteLanes {
    /// Imports the next rows of sqloutbox's queue; `None` if the file has no such queue.
    pub(super) fn import(&mut self) -> Result<Option<Step>, StoreError> {
        self.queue.step(&mut self.store)
    }
}

impl LaneConnection for SqliteLanes {
    fn lanes(&mut self) -> &mut dyn LaneWrite {
        &mut self.store
    }

    fn before_housekeeping(&mut self) -> Result<(), StoreError> {
        // A checkpoint may need the space that pruning would borrow.
        self.disk.keep_reserve(&mut self.store);
        // Capture needs the events of a migration to judge it.
        self.changes.poll();
        let dropped = self.store.drop_stale_statistics();
        self.unrouted.apply(&self.path, &mut self.store)?;
        if dropped? {
            tracing::info!("removed outdated ANALYZE statistics for litepost's tables");
        }
        Ok(())
    }

    fn leaves_housekeeping(&mut self) -> bool {
        self.coverage.has_only_replicas() && self.store.has_event_destination().unwrap_or(true)
    }

    fn writes_rarely(&self) -> bool {
        self.coverage.has_only_replicas()
    }

    fn maintain(&mut self, busy: bool) -> bool {
        if self.file.has_wal_conflict() {
            return false;
        }
        self.disk.keep_reserve(&mut self.store);
        self.capture.poll(&self.path, &self.coverage);
        let written = self.wal.look(&mut self.store);
        if !written
            && !busy
            && let Err(error) = self.queue.reserve_numbers(&mut self.store)
        {
            tracing::debug!(error = %explain(&error), "cannot advance sqloutbox's sequence; retrying");
        }
        written
    }

    fn record_base(&mut self, table: String, base: i64) {
        self.queue.bases.push((table, base));
        // `maintain` tries again.
        let _ = self.queue.reserve_numbers(&mut self.store);
    }

    fn closing(&mut self) {
        if let Err(error) = self.queue.reserve_numbers(&mut self.store) {
            tracing::warn!(error = %explain(&error), "run `litepost run --until-idle` before going back to sqloutbox");
        }
        if let Err(error) = self.before_housekeeping() {
            tracing::debug!(error = %explain(&error), "cannot maintain the outbox");
        }
    }
}
