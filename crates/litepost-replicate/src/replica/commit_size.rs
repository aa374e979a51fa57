//! Sizes the commits of a first copy, so that it gets through a link that keeps dropping.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::rows::MAX_READ_BYTES;

const BYTES_AFTER_CONNECTION_LOSS: usize = 64 << 10;

/// The most bytes of rows in one commit. It has no limit of its own until a connection is lost.
#[derive(Debug)]
pub(super) struct CommitSize(AtomicUsize);

impl Default for CommitSize {
    fn default() -> Self {
        Self(AtomicUsize::new(usize::MAX))
    }
}

impl CommitSize {
    /// The bytes of one read, and the reads of one commit, which are at most `max_reads`.
    pub(super) fn split_into_reads(&self, max_reads: usize) -> (usize, usize) {
        let commit_bytes = self.0.load(Ordering::Relaxed);
        let bytes_per_read = commit_bytes.min(MAX_READ_BYTES);
        let reads_per_commit = (commit_bytes / MAX_READ_BYTES).max(1).min(max_reads);
        (bytes_per_read, reads_per_commit)
    }

    pub(super) fn shrink(&self) {
        self.0.store(BYTES_AFTER_CONNECTION_LOSS, Ordering::Relaxed);
    }

    pub(super) fn grow(&self) {
        self.0.store(self.0.load(Ordering::Relaxed).saturating_mul(2), Ordering::Relaxed);
    }
}
