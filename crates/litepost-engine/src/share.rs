//! Divides the memory budget of a relay's readers among its files.
//!
//! Each file gets its share before it is opened. Invariant: a relay with sixty files caches no more of their logs than one with
//! two. The unsettled events that lanes hold have a separate limit (`max_in_flight_bytes`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The total size of all readers' chunk caches, which serve destinations that lag a little.
const CACHES_BYTES: usize = 16 << 20;
/// The minimum and maximum cache size of one file. A chunk may take half of its cache.
const CACHE_BYTES: (usize, usize) = (256 << 10, 8 << 20);
/// The page cache of a connection in KiB: the minimum, for one of very many files, and the maximum, which is SQLite's default.
const PAGES_KIB: (usize, usize) = (256, 2_000);

/// Counts the files that share the budget.
#[derive(Debug, Default)]
pub struct SharedBudget(AtomicUsize);

/// One file's share. Dropping it increases the others.
#[derive(Clone, Debug)]
pub struct BudgetShare(Arc<ShareRegistration>);

#[derive(Debug)]
struct ShareRegistration(Arc<SharedBudget>);

impl SharedBudget {
    /// Adds a file, and returns its share.
    pub fn one_more(self: &Arc<Self>) -> BudgetShare {
        self.0.fetch_add(1, Ordering::Relaxed);
        BudgetShare(Arc::new(ShareRegistration(Arc::clone(self))))
    }
}

impl Drop for ShareRegistration {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BudgetShare {
    /// The size limit of the file's chunk cache.
    pub(crate) fn cache_bytes(&self) -> usize {
        (CACHES_BYTES / self.files()).clamp(CACHE_BYTES.0, CACHE_BYTES.1)
    }

    /// The approximate size limit of a chunk.
    pub(crate) fn chunk_bytes(&self) -> usize {
        self.cache_bytes() / 2
    }

    /// The page cache size of each of the file's connections, in KiB.
    pub fn pages_kib(&self) -> usize {
        (CACHES_BYTES / 2 / 1_024 / self.files()).clamp(PAGES_KIB.0, PAGES_KIB.1)
    }

    fn files(&self) -> usize {
        self.0.0.0.load(Ordering::Relaxed).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_files_keep_together_what_few_may_keep_and_more_room_comes_back() {
        let all = Arc::new(SharedBudget::default());
        let first = all.one_more();
        assert_eq!((first.cache_bytes(), first.chunk_bytes(), first.pages_kib()), (8 << 20, 4 << 20, 2_000));
        let others: Vec<BudgetShare> = (1..200).map(|_| all.one_more()).collect();
        assert!(first.cache_bytes() * 200 <= 72 << 20, "{}", first.cache_bytes());
        assert_eq!(first.pages_kib(), 256);
        drop(others);
        assert_eq!(first.cache_bytes(), 8 << 20);
    }
}
