//! Keeps the writing connection of a recently active file between its turns, without a thread, a lease or a write.
//!
//! Invariants: the connection is closed as soon as the file is deleted, replaced or overwritten. It does not keep commits in the -wal
//! that closing would have moved into the database, because a new file of the same name would inherit them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost::lanes::CheckpointMode;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::closed::read_closed_file;
use super::turns::TurnPermit;
use crate::clock;
use crate::relay::connection::FileConnection;
use crate::relay::notifier::FileNotifier;
use crate::stores::stamps::{FileStamp, stamp};

/// How long a file stays warm after a turn with events.
pub(super) const WARM_MS: i64 = 60_000;
/// Between two checks without a notification.
const POLL_MS: i64 = 5_000;

/// A connection between two turns.
pub(super) struct IdleConnection {
    pub(super) connection: FileConnection,
    path: PathBuf,
    database: FileStamp,
    /// As last seen while the file had its name.
    wal: FileStamp,
    _place: TurnPermit,
}

impl IdleConnection {
    /// Does what closing would do. `None` if the connection cannot be kept. Blocks.
    pub(super) fn new(mut connection: FileConnection, path: &Path, place: TurnPermit) -> Option<Self> {
        connection.file.record_wal_ids();
        if connection.file.is_no_longer_at(path) {
            return None;
        }
        if connection.file.is_last_user_of_wal() {
            connection.store.checkpoint(CheckpointMode::Truncate).ok()?;
        }
        connection.store.reset().ok()?;
        let wal = connection.file.wal_path().and_then(stamp);
        Some(Self { connection, path: path.to_owned(), database: stamp(path), wal, _place: place })
    }

    /// The connection, if it is as good as a new one. Blocks.
    pub(super) fn reuse(mut self) -> Option<FileConnection> {
        self.is_reusable().then_some(self.connection)
    }

    /// Blocks.
    pub(super) fn is_reusable(&mut self) -> bool {
        self.is_intact() && self.connection.is_reusable()
    }

    /// False if the connection must be closed without being used again.
    fn is_intact(&mut self) -> bool {
        let file = &self.connection.file;
        file.record_wal_ids();
        let wal = file.wal_path().and_then(stamp);
        if file.is_no_longer_at(&self.path) {
            // A -wal that has changed since may belong to the new file, and an empty one does it no harm.
            if !self.path.exists() || (wal.is_some() && wal == self.wal) {
                file.is_replaced();
            }
            return false;
        }
        self.wal = wal;
        // In WAL mode only a checkpoint writes to the database, and SQLite does not notice any other write.
        let database = stamp(&self.path);
        database.is_some() && (file.wal_path().is_none() || database == self.database)
    }
}

/// Holds an [`IdleConnection`] until that expires or its file changes. Dropping it closes the connection.
pub(super) struct IdleConnectionGuard {
    slot: Arc<Mutex<Option<IdleConnection>>>,
    guard: JoinHandle<()>,
    close: DropGuard,
}

impl IdleConnectionGuard {
    pub(super) fn start(kept: IdleConnection, notifier: &Arc<FileNotifier>, until: tokio::time::Instant) -> Self {
        let (written, close) = (Arc::new(Notify::new()), CancellationToken::new());
        let hint = Arc::clone(&written);
        let subscription = notifier.watch(&kept.path, Arc::new(move || hint.notify_one()));
        // The file may have changed before the subscription.
        written.notify_one();
        let slot = Arc::new(Mutex::new(Some(kept)));
        let (guarded, closed) = (Arc::clone(&slot), close.clone());
        let guard = tokio::spawn(async move {
            let watching = tokio::time::timeout_at(until, watch(&guarded, &written));
            closed.run_until_cancelled(watching).await;
            let is_intact = guarded.lock().await.as_mut().map(IdleConnection::is_intact);
            let close = move || {
                // The lock is held until the connection is closed.
                let mut slot = guarded.blocking_lock();
                slot.take().as_mut().map(IdleConnection::is_intact);
            };
            match is_intact {
                Some(true) => drop(read_closed_file(close).await),
                Some(false) => drop(tokio::task::spawn_blocking(close).await),
                None => {}
            }
            drop(subscription);
        });
        Self { slot, guard, close: close.drop_guard() }
    }

    /// The connection, which is gone once it was closed.
    pub(super) fn slot(&self) -> Arc<Mutex<Option<IdleConnection>>> {
        Arc::clone(&self.slot)
    }

    /// Takes the connection for a turn.
    pub(super) async fn take(self) -> Option<IdleConnection> {
        self.slot.lock().await.take()
    }

    /// Closes the connection, and waits for that.
    pub(super) async fn close(self) {
        drop(self.close);
        let _ = self.guard.await;
    }
}

/// Returns when the connection is gone, or is to be closed.
async fn watch(slot: &Mutex<Option<IdleConnection>>, written: &Notify) {
    let mut polled: FileStamp = None;
    loop {
        // All files check at the same moments, which wakes the process once.
        let poll_at = clock::timer(clock::next_tick(clock::mono(), POLL_MS));
        let is_poll = tokio::time::timeout_at(poll_at, written.notified()).await.is_err();
        let mut slot = slot.lock().await;
        let Some(kept) = slot.as_mut() else { return };
        if !kept.is_intact() {
            return;
        }
        // The application may have closed the file since its last commit.
        if is_poll && std::mem::replace(&mut polled, kept.wal) == kept.wal && kept.connection.file.is_last_user_of_wal()
        {
            return;
        }
    }
}
