//! Sizes the commits of a first copy, so that it gets through a link that keeps dropping.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::rows::BYTES_MAX;

const AFTER_LOSS_BYTES: usize = 64 << 10;

/// The most bytes of rows in one commit. It has no limit of its own until a connection is lost.
#[derive(Debug)]
pub(super) struct CommitSize(AtomicUsize);

impl Default for CommitSize {
    fn default() -> Self {
        Self(AtomicUsize::new(usize::MAX))
    }
}

impl CommitSize {
    /// The bytes of one read, and the reads of one commit, which are at most `reads_max`.
    pub(super) fn split(&self, reads_max: usize) -> (usize, usize) {
        let bytes = self.0.load(Ordering::Relaxed);
        (bytes.min(BYTES_MAX), (bytes / BYTES_MAX).max(1).min(reads_max))
    }

    pub(super) fn shrink(&self) {
        self.0.store(AFTER_LOSS_BYTES, Ordering::Relaxed);
    }

    pub(super) fn grow(&self) {
        self.0.store(self.0.load(Ordering::Relaxed).saturating_mul(2), Ordering::Relaxed);
    }
}
