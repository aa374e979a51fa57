//! Takes over what sqloutbox left in a file, and what its producers go on pushing: the bridge, driven by the relay.
//!
//! The writer thread owns the [`SqloutboxQueue`] and does the moving; a task per file ([`BridgeTask`]) says when. Invariant:
//! nothing is moved without sqloutbox's lock on the folder, and nothing for which no destination has a use.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost::lanes::LaneStore;
use litepost::location::directory;
use litepost::sqloutbox::{BridgeStepReport, ChainBreakKind, DrainLock, NamespaceRoute, SqloutboxBridge, is_present};
use litepost::{StoreError, schema};
use litepost_core::{HintScope, hint};
use litepost_engine::{IDLE_POLL, OutboxError, TopicCoverage, WriterHandle};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::config::OutboxConfig;
use super::connection::FileConnection;
use super::notifier::FileNotifier;
use super::sqlite::SqliteLanes;
use crate::clock;

/// Rows per transaction: a few milliseconds of the write lock, and then a producer gets its turn.
const ROWS: u32 = 250;
/// The log is full, or a lock was not free: not at once again.
const REST: Duration = Duration::from_millis(200);
/// How long it may take until an old producer that comes to a file of ours is noticed. Until then a file without a queue
/// costs a look now and then, and nothing at a commit.
const LOOK_FOR_QUEUE: Duration = Duration::from_secs(2);
/// Old producers commit row by row: a moment later there are several, at no cost to anybody's latency.
const GATHER: Duration = Duration::from_millis(2);

/// sqloutbox's queue in one file, as far as the writer is concerned.
pub(super) struct SqloutboxQueue {
    bridge: SqloutboxBridge,
    path: PathBuf,
    lock: Option<DrainLock>,
    in_db_dir: bool,
    /// Tables with the base of their `outbox_seq`, until the file has recorded them.
    pub(super) bases: Vec<(String, i64)>,
}

impl SqloutboxQueue {
    /// Connects to a file unless `connection` is given, and looks for a queue. A file that holds one gets litepost's tables; an error
    /// while sqloutbox's own daemon drains the folder.
    pub(super) fn open(
        path: &Path,
        connection: Option<FileConnection>,
        in_db_dir: bool,
        coverage: TopicCoverage,
    ) -> Result<(Self, FileConnection), StoreError> {
        let (opened, lock) = match connection.map_or_else(|| FileConnection::open(path), Ok) {
            Ok(opened) => {
                let lock = opened.has_sqloutbox.then(|| DrainLock::shared(directory(path))).transpose()?;
                (opened, lock)
            }
            Err(error @ StoreError::NotMigrated) => {
                if !is_present(&connection::open(path, AccessMode::ReadOnly)?)? {
                    return Err(error);
                }
                let lock = DrainLock::shared(directory(path))?;
                schema::install(&mut connection::open(path, AccessMode::ReadWrite)?)?;
                (FileConnection::open(path)?, Some(lock))
            }
            Err(error) => return Err(error),
        };
        let bridge = SqloutboxBridge::new(move |namespace| {
            let (dead_to, statements) = coverage.of(namespace);
            (!dead_to.is_empty()).then_some(NamespaceRoute { dead_to, statements })
        });
        Ok((Self { bridge, path: path.to_owned(), lock, in_db_dir, bases: Vec::new() }, opened))
    }

    /// Keeps sqloutbox's sequence above the numbers that destinations have written, so that it can take the file back.
    pub(super) fn reserve_numbers(&mut self, store: &mut LaneStore) -> Result<(), StoreError> {
        if self.in_db_dir || self.lock.is_some() {
            store.reserve_outbox_seq(&self.bases, self.in_db_dir)?;
        }
        self.bases.clear();
        Ok(())
    }

    /// Moves the next rows; `None` when there is no queue of sqloutbox in the file.
    pub(super) fn step(&mut self, store: &mut LaneStore) -> Result<Option<BridgeStepReport>, StoreError> {
        if self.lock.is_none() {
            // An old producer may come to a file of ours at any time.
            if !store.has_sqloutbox()? {
                return Ok(None);
            }
            self.lock = Some(DrainLock::shared(directory(&self.path))?);
        }
        store.bridge(&mut self.bridge, ROWS).map(Some)
    }
}

enum BridgeRoundOutcome {
    /// The file has no queue.
    NoQueue,
    /// Nothing is left in it.
    Empty,
    /// The log is full.
    Full,
}

/// Asks the writer to move sqloutbox's rows whenever their file changes.
pub(super) struct BridgeTask {
    writer: WriterHandle,
    path: PathBuf,
    hint_scope: HintScope,
    notifier: Arc<FileNotifier>,
    written: Arc<Notify>,
}

impl BridgeTask {
    /// Watches nothing yet.
    pub(super) fn new(writer: WriterHandle, config: &OutboxConfig, notifier: Arc<FileNotifier>) -> Self {
        Self {
            writer,
            path: config.path().to_owned(),
            hint_scope: config.hint_scope.clone(),
            notifier,
            written: Arc::default(),
        }
    }

    /// Takes over until told to stop.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut told = String::new();
        let mut subscription = None;
        while !stop.is_cancelled() {
            let mut queue = true;
            match self.round().await {
                Ok((round, _)) => {
                    told.clear();
                    match round {
                        BridgeRoundOutcome::NoQueue => queue = false,
                        BridgeRoundOutcome::Empty => {}
                        BridgeRoundOutcome::Full => tokio::time::sleep(REST).await,
                    }
                }
                Err(error) => {
                    let error = error.render(&self.hint_scope);
                    if told != error {
                        let file = self.path.display();
                        tracing::warn!(%file, %error, "cannot import sqloutbox rows; retrying");
                        told = error;
                    }
                    tokio::time::sleep(REST).await;
                }
            }
            // Most files have no queue of sqloutbox, and are not watched here.
            if queue && subscription.is_none() {
                let written = Arc::clone(&self.written);
                subscription = Some(self.notifier.watch(&self.path, Arc::new(move || written.notify_one())));
                // What was written before is not told.
                continue;
            }
            let pause = if queue { IDLE_POLL } else { LOOK_FOR_QUEUE };
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.written.notified(), if queue => tokio::time::sleep(GATHER).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Takes over what is there and has room; true when that was anything to deliver.
    pub(super) async fn once(&self) -> bool {
        match self.round().await {
            Ok((_, moved)) => moved > 0,
            Err(error) => {
                let file = self.path.display();
                tracing::error!(%file, error = error.render(&self.hint_scope), "cannot import sqloutbox rows");
                false
            }
        }
    }

    /// Until nothing is left, or the log is full; with the rows that are in the log now.
    async fn round(&self) -> Result<(BridgeRoundOutcome, u64), OutboxError> {
        let mut all = BridgeStepReport::default();
        loop {
            let began = clock::instant();
            let Some(step) = self.writer.call_as(SqliteLanes::import_sqloutbox_rows).await? else {
                return Ok((BridgeRoundOutcome::NoQueue, all.moved));
            };
            let held = began.elapsed();
            self.log_step(&step);
            all.moved += step.moved;
            all.leftovers += step.leftovers;
            all.dead += step.dead;
            all.receipts += step.receipts;
            if step.full || !step.more {
                let BridgeStepReport { moved, leftovers, dead, receipts, .. } = all;
                let file = self.path.display();
                if moved >= u64::from(ROWS) || leftovers + dead + receipts > 0 {
                    tracing::info!(%file, moved, leftovers, dead, receipts, "imported rows from sqloutbox");
                } else if moved > 0 {
                    tracing::debug!(%file, moved, "imported rows from sqloutbox");
                }
                return Ok((if step.full { BridgeRoundOutcome::Full } else { BridgeRoundOutcome::Empty }, moved));
            }
            // Producers write meanwhile: the file is theirs for as long as it was ours.
            tokio::time::sleep(held.min(REST)).await;
        }
    }

    fn log_step(&self, step: &BridgeStepReport) {
        let file = self.path.display();
        for finding in &step.findings {
            if finding.kind == ChainBreakKind::Missing {
                tracing::error!(
                    %file,
                    "{}", hint!("{finding}. The namespace is blocked; run `litepost import --from DIR --accept-missing` to resume \
                     after the gap").render(&self.hint_scope)
                );
            } else {
                tracing::warn!(%file, "{finding}");
            }
        }
    }
}
