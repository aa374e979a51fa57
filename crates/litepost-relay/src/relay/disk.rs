//! Keeps the reserve of an outbox's disk, and logs when that disk is full.
//!
//! Invariant: a failure here is retried, and never stops delivery.

use std::path::{Path, PathBuf};

use litepost::lanes::LaneStore;
use litepost::{location, platform};
use litepost_core::Millis;
use litepost_store::health::DISK_FULL_BELOW;

use crate::clock;

/// Warnings are spaced out, because a disk fills up repeatedly while its backlog drains.
const WARNING_INTERVAL_MS: i64 = 600_000;

pub(super) struct DiskMonitor {
    database: PathBuf,
    next_warning_at: Millis,
}

impl DiskMonitor {
    pub(super) fn new(database: &Path) -> Self {
        Self { database: database.to_owned(), next_warning_at: Millis(0) }
    }

    /// Maintains the space that is reserved for the relay, and warns if the disk is full. Returns true if free space is
    /// low, or the reserve could not be maintained.
    pub(super) fn keep_reserve(&mut self, store: &mut LaneStore) -> bool {
        let is_space_low = store.keep_reserve().unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot keep disk space in reserve; retrying");
            true
        });

        let free_bytes = || platform::free_bytes(location::directory(&location::real(&self.database)));
        let is_disk_full = || free_bytes().is_some_and(|bytes| bytes < DISK_FULL_BELOW);
        if is_space_low && clock::mono() >= self.next_warning_at && is_disk_full() {
            self.next_warning_at = clock::mono().plus(WARNING_INTERVAL_MS);
            let database = self.database.display();
            tracing::warn!(%database, "the disk is full; the application's writes fail until pruning or an operator frees space");
        }
        is_space_low
    }
}
