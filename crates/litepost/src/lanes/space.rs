//! Divides the last space of a disk between the [`DiskReserve`], the WAL and the application.
//!
//! Pruning frees pages inside the database, but the application also needs room for a journal to use them. So the reserve lends
//! it some. Invariant: the loan is at most half of the free pages. Until the next check, new events then fill those and
//! not the loan.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::prune::TRUNCATE_PATIENCE_MS;
use super::{CheckpointResult, LaneStore};
use crate::cached::CachedStatements as _;
use crate::connection::{self, set_patience};
use crate::error::{ErrorContext as _, StoreError};
use crate::reserve::{DiskReserve, ReserveSize};
use crate::{clock, location, platform};

const DOING: &str = "keeping disk space in reserve";

/// A disk with more free space gets no reserve.
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// The reserve must hold the new pages of a whole WAL. That has 4 MiB with SQLite's settings, and 16 MiB with our producers'.
const MAX_RESERVE_BYTES: u64 = 32 << 20;
/// The reserve takes at most the remaining space divided by this.
const RESERVE_SHARE_DIVISOR: u64 = 4;
/// This much is never lent: enough for a lease, a settlement and a small step of pruning.
const MIN_RESERVE_BYTES: u64 = 256 << 10;
/// The loan for a rollback journal, which holds no new pages.
const JOURNAL_LOAN_BYTES: u64 = 512 << 10;
/// How long a checkpoint waits for readers when the reserve depends on it. If it gave up, the application would get the WAL.
const SHORT_OF_SPACE_TIMEOUT_MS: u32 = 1_024;
/// After the WAL could not be truncated. Each attempt holds the write lock.
const TRUNCATE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// For each database, the most that its pages and the reserve's space have had together. It outlasts a closed file.
static PEAK_FOOTPRINT_BYTES: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

/// Sizes in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct DiskSpace {
    free_bytes: u64,
    reserved_bytes: u64,
    wal_bytes: u64,
    /// The size of the database after a checkpoint.
    database_bytes: u64,
    /// How much a checkpoint adds to it.
    checkpoint_growth_bytes: u64,
    free_page_bytes: u64,
    is_wal: bool,
    is_drained: bool,
}

impl DiskSpace {
    /// Chooses the size of the reserve, the file that holds disk space back for the relay. That is its full size less a
    /// loan: space left free so that the application can write a journal, and so reuse the database's free pages.
    ///
    /// Updates `peak_footprint_bytes`, the highest sum so far of the database's size and the space for the reserve.
    fn reserve_size(self, previous_full_bytes: u64, peak_footprint_bytes: &mut u64) -> ReserveSize {
        // Count the space as it would be after a checkpoint that truncates the WAL. The full size never shrinks.
        let unreserved_bytes = (self.free_bytes + self.wal_bytes).saturating_sub(self.checkpoint_growth_bytes);
        let available_bytes = self.reserved_bytes + unreserved_bytes;
        let share_bytes = (available_bytes / RESERVE_SHARE_DIVISOR).min(MAX_RESERVE_BYTES);
        let full_bytes = previous_full_bytes.max(self.reserved_bytes).max(share_bytes);

        // A loan that the database has not used still counts, so it is not repeated. Another program may have taken it,
        // or the file system may not count it as free, like the blocks that ext4 keeps for root.
        let footprint_bytes = self.database_bytes + available_bytes.min(full_bytes);
        *peak_footprint_bytes = footprint_bytes.max(*peak_footprint_bytes);
        let expected_bytes = (*peak_footprint_bytes - self.database_bytes).min(full_bytes);
        let total_bytes = available_bytes.max(expected_bytes);

        let desired_loan_bytes = match (self.is_wal, self.is_drained) {
            (true, _) => u64::MAX,
            (false, true) => JOURNAL_LOAN_BYTES,
            // Without a WAL, a fast producer can turn a loan into pages before the next check, so it gets one per backlog.
            (false, false) => JOURNAL_LOAN_BYTES.min(total_bytes - self.reserved_bytes),
        };
        // Lend at most half of the free pages, so that new events fill those and not the loan.
        let loan_bytes = desired_loan_bytes
            .min(self.free_page_bytes / 2)
            .min(total_bytes / 2)
            .min(total_bytes.saturating_sub(MIN_RESERVE_BYTES));

        let target_bytes = full_bytes.min(total_bytes - loan_bytes);
        // The relay's own journal may borrow down to the floor. Its pages may need the other half in the database.
        ReserveSize { full: full_bytes, target: target_bytes, floor: target_bytes.min(available_bytes) / 2 }
    }
}

impl LaneStore {
    /// As [`LaneStore::keep_reserve`], for a file that is not open. It is opened only if its disk is short of space.
    #[doc(hidden)]
    pub fn keep_reserve_of(path: &Path) -> Result<bool, StoreError> {
        let free_bytes = platform::free_bytes(location::directory(&location::real(path)));
        if free_bytes.is_some_and(|bytes| bytes < LOW_SPACE_BYTES) {
            Self::open(path)?.keep_reserve()
        } else {
            Ok(false)
        }
    }

    /// Keeps the reserve that lets this store write on a full disk, and frees the WAL's space when that is needed. False if the
    /// disk has plenty of space, and nothing was done.
    #[doc(hidden)]
    pub fn keep_reserve(&mut self) -> Result<bool, StoreError> {
        let Some(database) = self.connection.path().map(PathBuf::from) else { return Ok(false) };
        let reserve = DiskReserve::beside(&database);
        let Some(space) = self.measure_low_space(&database, &reserve)? else { return Ok(false) };

        let previous_full_bytes = reserve.full_bytes();
        let size = {
            let mut peak_footprints = PEAK_FOOTPRINT_BYTES.lock();
            let peak_footprint_bytes = peak_footprints.entry(database.clone()).or_default();
            space.reserve_size(previous_full_bytes, peak_footprint_bytes)
        };
        reserve.resize(size, &database);

        let available_bytes = space.free_bytes + space.reserved_bytes;
        let free_bytes = available_bytes.saturating_sub(reserve.bytes());
        let is_short_of_space = space.checkpoint_growth_bytes > free_bytes || reserve.bytes() < size.target;
        let needs_wal_space = free_bytes < space.wal_bytes;
        // A checkpoint that cannot finish would use up the reserve for nothing.
        let can_finish_checkpoint = space.checkpoint_growth_bytes <= available_bytes;

        if needs_wal_space && can_finish_checkpoint && self.truncate_at.is_none_or(|retry_at| clock::mono() >= retry_at)
        {
            // How long the checkpoint waits for readers before it gives up.
            let timeout_ms = if is_short_of_space { SHORT_OF_SPACE_TIMEOUT_MS } else { TRUNCATE_PATIENCE_MS };
            let result = self.truncate_under_lock(timeout_ms);
            let is_truncated = result.as_ref().is_ok_and(|checkpoint| !checkpoint.busy);
            // Each attempt holds the write lock, so a failed one is repeated only after a delay.
            self.truncate_at = (!is_truncated).then(|| clock::mono() + TRUNCATE_RETRY_DELAY);
            result?;
        }
        Ok(true)
    }

    /// Repeats `write` once if it has failed for lack of space, which the WAL may hold.
    pub(super) fn retry_if_disk_full<T>(
        &mut self,
        write: impl Fn(&mut Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match write(self) {
            Err(StoreError::DiskFull { .. }) if self.keep_reserve().unwrap_or(false) => write(self),
            result => result,
        }
    }

    /// Checkpoints and truncates the WAL. Unlike [`super::CheckpointMode::Truncate`], this copies everything under the
    /// write lock. That lets it borrow from the reserve, and keeps the application from reusing the emptied WAL.
    fn truncate_under_lock(&mut self, timeout_ms: u32) -> Result<CheckpointResult, StoreError> {
        crate::write_lock::wait_for_readers(&self.connection).doing(DOING)?;

        // Change the connection's busy timeout for this statement only.
        set_patience(&mut self.connection, timeout_ms).doing(DOING)?;
        let result = self.connection.query_row("PRAGMA main.wal_checkpoint(TRUNCATE)", [], CheckpointResult::of);
        set_patience(&mut self.connection, self.busy_timeout_ms).doing(DOING)?;
        result.doing(DOING)
    }

    /// Measures the disk and the database's files. `None` unless space is low.
    fn measure_low_space(&self, database: &Path, reserve: &DiskReserve) -> Result<Option<DiskSpace>, StoreError> {
        let free_bytes_if_low =
            || platform::free_bytes(location::directory(database)).filter(|bytes| *bytes < LOW_SPACE_BYTES);
        if free_bytes_if_low().is_none() {
            return Ok(None);
        }

        let page_bytes = connection::page_bytes(&self.connection)?;
        let pages_as_bytes =
            |sql| self.connection.value(DOING, sql, []).map(|pages: i64| (pages * page_bytes).unsigned_abs());
        let database_bytes = pages_as_bytes("PRAGMA main.page_count")?;
        let free_page_bytes = pages_as_bytes("PRAGMA main.freelist_count")?;
        let is_wal = connection::journal_mode(&self.connection)? == "wal";
        let is_drained_sql =
            "SELECT (SELECT min(acked) FROM main.litepost_cursor) IS (SELECT max(seq) FROM main.litepost_outbox)";
        let is_drained = self.connection.value(DOING, is_drained_sql, [])?;

        // The queries may have waited for a lock, so the files are measured after them.
        let file_bytes = |path: &Path| path.metadata().map_or(0, |metadata| metadata.len());
        let wal_bytes = file_bytes(&location::beside(database, "-wal"));
        let checkpoint_growth_bytes = database_bytes.saturating_sub(file_bytes(database));
        Ok(free_bytes_if_low().map(|free_bytes| DiskSpace {
            free_bytes,
            reserved_bytes: reserve.bytes(),
            wal_bytes,
            database_bytes,
            checkpoint_growth_bytes,
            free_page_bytes,
            is_wal,
            is_drained,
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_reserve_starts_small_and_shrinks_only_for_free_pages(
            [free, reserved, wal, growth, free_pages, full] in prop::array::uniform6(prop_oneof![Just(0), 0..MAX_RESERVE_BYTES]),
            (is_wal, is_drained) in any::<(bool, bool)>(),
        ) {
            let space = DiskSpace {
                free_bytes: free,
                reserved_bytes: reserved,
                wal_bytes: wal,
                database_bytes: growth + free_pages,
                checkpoint_growth_bytes: growth,
                free_page_bytes: free_pages,
                is_wal,
                is_drained,
            };
            let mut room = 0;
            let ReserveSize { full, target, .. } = space.reserve_size(full, &mut room);
            let lent = reserved.saturating_sub(target);
            prop_assert!(lent <= free_pages && lent <= reserved / 2 && target >= reserved.min(MIN_RESERVE_BYTES));
            prop_assert!(lent == 0 || is_wal || is_drained);
            let mut emptied = DiskSpace { free_bytes: 0, wal_bytes: 0, ..space };
            for _ in 0..4 {
                emptied.reserved_bytes = emptied.reserved_bytes.min(emptied.reserve_size(full, &mut room).target);
            }
            prop_assert!(emptied.reserved_bytes >= reserved / 2, "a loan that vanished was repeated");
            let first = DiskSpace { reserved_bytes: 0, ..space }.reserve_size(0, &mut 0).target;
            prop_assert!(first <= (free + wal) / RESERVE_SHARE_DIVISOR);
        }
    }
}
