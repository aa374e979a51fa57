//! Keeps the reserve of an outbox's disk, and logs when that disk is full.
//!
//! Invariant: a failure here is retried, and never stops delivery.

use std::path::{Path, PathBuf};

use litepost::lanes::LaneStore;
use litepost::{location, platform};
use litepost_core::Millis;
use litepost_engine::explain;
use litepost_store::health::DISK_FULL_BELOW;

use crate::clock;

/// Between two warnings. A disk that drains is full again and again.
const WARN_EVERY_MS: i64 = 600_000;

pub(super) struct DiskMonitor {
    database: PathBuf,
    warn_at: Millis,
}

impl DiskMonitor {
    pub(super) fn new(database: &Path) -> Self {
        Self { database: database.to_owned(), warn_at: Millis(0) }
    }

    /// True if the disk has little free space.
    pub(super) fn keep_reserve(&mut self, store: &mut LaneStore) -> bool {
        let is_low = store.keep_reserve().unwrap_or_else(|error| {
            tracing::debug!(error = %explain(&error), "cannot keep disk space in reserve; retrying");
            true
        });
        let free = || platform::free_bytes(location::directory(&location::real(&self.database)));
        if is_low && clock::mono() >= self.warn_at && free().is_some_and(|free| free < DISK_FULL_BELOW) {
            self.warn_at = clock::mono().plus(WARN_EVERY_MS);
            let database = self.database.display();
            tracing::warn!(%database, "the disk is full; the application's writes fail until pruning or an operator frees space");
        }
        is_low
    }
}
