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
    database_stamp: FileStamp,
    /// As last seen while the file had its name.
    wal_stamp: FileStamp,
    _permit: TurnPermit,
}

impl IdleConnection {
    /// Prepares `connection` for idling: checkpoints the WAL if closing would have, and frees its caches. `None` if the
    /// connection cannot be kept. Blocks.
    pub(super) fn new(mut connection: FileConnection, path: &Path, permit: TurnPermit) -> Option<Self> {
        // If the database is replaced, these file ids tell its -wal and -shm from those of the new one.
        connection.file.record_wal_ids();
        if connection.file.is_no_longer_at(path) {
            return None;
        }

        if connection.file.is_last_user_of_wal() {
            connection.store.checkpoint(CheckpointMode::Truncate).ok()?;
        }
        connection.store.reset().ok()?;

        let wal_stamp = connection.file.wal_path().and_then(stamp);
        Some(Self { connection, path: path.to_owned(), database_stamp: stamp(path), wal_stamp, _permit: permit })
    }

    /// The connection, if it is as good as a new one. Blocks.
    pub(super) fn reuse(mut self) -> Option<FileConnection> {
        self.is_reusable().then_some(self.connection)
    }

    /// Whether the connection is as good as a new one. Blocks.
    pub(super) fn is_reusable(&mut self) -> bool {
        self.check_file_intact() && self.connection.is_reusable()
    }

    /// Returns false if the file may have been deleted, replaced or overwritten, so that the connection must be closed
    /// without being used again. The -wal of a deleted or replaced file is cleared where that is safe.
    fn check_file_intact(&mut self) -> bool {
        let file = &self.connection.file;
        // The -wal may have been created since the last check.
        file.record_wal_ids();
        let wal_stamp = file.wal_path().and_then(stamp);

        if file.is_no_longer_at(&self.path) {
            // A -wal that has changed since the last check may belong to the new file, and an empty one is harmless.
            let has_unchanged_wal = wal_stamp.is_some() && wal_stamp == self.wal_stamp;
            if !self.path.exists() || has_unchanged_wal {
                // Called for its side effect of clearing the -wal.
                file.is_replaced();
            }
            return false;
        }
        self.wal_stamp = wal_stamp;

        // In WAL mode, commits leave the database file alone, and SQLite would not notice that it was overwritten. So
        // any change to it counts, although it may only be a checkpoint.
        let database_stamp = stamp(&self.path);
        database_stamp.is_some() && (file.wal_path().is_none() || database_stamp == self.database_stamp)
    }
}

/// Holds an [`IdleConnection`] until that expires or its file changes. Dropping it closes the connection.
pub(super) struct IdleConnectionGuard {
    slot: Arc<Mutex<Option<IdleConnection>>>,
    watch_task: JoinHandle<()>,
    close_on_drop: DropGuard,
}

impl IdleConnectionGuard {
    /// Spawns a task that closes `connection` at `expires_at`, when its file changes, or when the guard is dropped.
    pub(super) fn start(
        connection: IdleConnection,
        notifier: &Arc<FileNotifier>,
        expires_at: tokio::time::Instant,
    ) -> Self {
        let write_signal = Arc::new(Notify::new());
        let close_token = CancellationToken::new();
        let signal_sender = Arc::clone(&write_signal);
        let subscription = notifier.watch(&connection.path, Arc::new(move || signal_sender.notify_one()));
        // The file may have changed before the subscription.
        write_signal.notify_one();

        let slot = Arc::new(Mutex::new(Some(connection)));
        let task_slot = Arc::clone(&slot);
        let task_close_token = close_token.clone();
        let watch_task = tokio::spawn(async move {
            let stale_or_expired = tokio::time::timeout_at(expires_at, wait_until_stale(&task_slot, &write_signal));
            task_close_token.run_until_cancelled(stale_or_expired).await;

            let is_intact = task_slot.lock().await.as_mut().map(IdleConnection::check_file_intact);
            let close_connection = move || {
                // The lock is held until the connection is closed.
                let mut slot = task_slot.blocking_lock();
                // A last check clears the -wal if the file was replaced meanwhile.
                slot.take().as_mut().map(IdleConnection::check_file_intact);
            };

            // `read_closed_file` queues behind the work on other closed files. A changed file must be closed at once.
            match is_intact {
                Some(true) => drop(read_closed_file(close_connection).await),
                Some(false) => drop(tokio::task::spawn_blocking(close_connection).await),
                None => {}
            }
            drop(subscription);
        });

        Self { slot, watch_task, close_on_drop: close_token.drop_guard() }
    }

    /// The shared slot that holds the connection. It is empty once the connection is closed.
    pub(super) fn slot(&self) -> Arc<Mutex<Option<IdleConnection>>> {
        Arc::clone(&self.slot)
    }

    /// Takes the connection for a turn.
    pub(super) async fn take(self) -> Option<IdleConnection> {
        self.slot.lock().await.take()
    }

    /// Closes the connection, and waits for that.
    pub(super) async fn close(self) {
        drop(self.close_on_drop);
        let _ = self.watch_task.await;
    }
}

/// Checks the file after each write and periodically. Returns when the connection is gone, or must be closed.
async fn wait_until_stale(slot: &Mutex<Option<IdleConnection>>, write_signal: &Notify) {
    let mut wal_at_last_poll: FileStamp = None;
    loop {
        // All files check at the same moments, which wakes the process once.
        let poll_at = clock::timer(clock::next_tick(clock::mono(), POLL_MS));
        let is_poll = tokio::time::timeout_at(poll_at, write_signal.notified()).await.is_err();

        let mut slot = slot.lock().await;
        let Some(idle_connection) = slot.as_mut() else { return };
        if !idle_connection.check_file_intact() {
            return;
        }

        // Once the application has closed the file, only this connection keeps its last commits in the -wal.
        // Closing the connection checkpoints them.
        if is_poll {
            let is_wal_unchanged = idle_connection.wal_stamp == wal_at_last_poll;
            wal_at_last_poll = idle_connection.wal_stamp;
            if is_wal_unchanged && idle_connection.connection.file.is_last_user_of_wal() {
                return;
            }
        }
    }
}
