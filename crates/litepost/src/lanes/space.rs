//! Divides the last space of a disk between the [`DiskReserve`], the WAL and the application.
//!
//! Pruning frees pages inside the database, but the application also needs room for a journal to use them. So the reserve lends
//! it some. Invariant: the loan is at most half of the free pages. Until the next check, new events then fill those and
//! not the loan.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::prune::TRUNCATE_PATIENCE_MS;
use super::{CheckpointResult, LaneStore};
use crate::cached::CachedStatements as _;
use crate::connection::{self, set_patience};
use crate::error::{ErrorContext as _, StoreError};
use crate::reserve::{DiskReserve, ReserveSize};
use crate::{clock, location, platform};

const DOING: &str = "keeping disk space in reserve";

/// A disk with more free space gets no reserve.
const LOW_BELOW: u64 = 1 << 30;
/// The reserve must hold the new pages of a whole WAL. That has 4 MiB with SQLite's settings, and 16 MiB with our producers'.
const RESERVE_MAX: u64 = 32 << 20;
/// It takes at most one such part of the space that is left.
const PARTS: u64 = 4;
/// This much is never lent: enough for a lease, a settlement and a small step of pruning.
const RESERVE_MIN: u64 = 256 << 10;
/// The loan for a rollback journal, which holds no new pages.
const JOURNAL_BYTES: u64 = 512 << 10;
/// How long a checkpoint waits for readers when the reserve depends on it. If it gave up, the application would get the WAL.
const SHORT_OF_SPACE_TIMEOUT_MS: u32 = 1_024;
/// After the WAL could not be truncated. Each attempt holds the write lock.
const TRUNCATE_AGAIN: Duration = Duration::from_secs(1);

/// For each database, the most that its pages and the reserve's space have had together. It outlasts a closed file.
static ROOM: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

/// Sizes in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct DiskSpace {
    free: u64,
    reserved: u64,
    wal: u64,
    /// The size of the database after a checkpoint.
    pages: u64,
    /// How much a checkpoint adds to it.
    growth: u64,
    free_pages: u64,
    is_wal: bool,
    is_drained: bool,
}

impl DiskSpace {
    /// The size for the reserve, whose full size has been `full` so far. Updates `room`, see [`ROOM`].
    fn size(self, full: u64, room: &mut u64) -> ReserveSize {
        let unreserved = (self.free + self.wal).saturating_sub(self.growth);
        let found = self.reserved + unreserved;
        let full = full.max(self.reserved).max((found / PARTS).min(RESERVE_MAX));
        // A loan that the database has not used is not repeated. Another program may have taken it, or the file system may not
        // count it as free, like the blocks that ext4 keeps for root.
        *room = (self.pages + found.min(full)).max(*room);
        let all = found.max((*room - self.pages).min(full));
        let wanted = match (self.is_wal, self.is_drained) {
            (true, _) => u64::MAX,
            (false, true) => JOURNAL_BYTES,
            // Without a WAL, a fast producer can turn a loan into pages before the next check, so it gets one per backlog.
            (false, false) => JOURNAL_BYTES.min(all - self.reserved),
        };
        let loan = wanted.min(self.free_pages / 2).min(all / 2).min(all.saturating_sub(RESERVE_MIN));
        let target = full.min(all - loan);
        ReserveSize { full, target, floor: target.min(found) / 2 }
    }
}

impl LaneStore {
    /// Keeps the reserve that lets this store write on a full disk, and frees the WAL's space when that is needed. False if the
    /// disk has plenty of space, and nothing was done.
    #[doc(hidden)]
    pub fn keep_reserve(&mut self) -> Result<bool, StoreError> {
        let Some(database) = self.connection.path().map(PathBuf::from) else { return Ok(false) };
        let reserve = DiskReserve::beside(&database);
        let Some(space) = self.space(&database, &reserve)? else { return Ok(false) };
        let full = reserve.full_bytes();
        let size =
            space.size(full, ROOM.lock().unwrap_or_else(PoisonError::into_inner).entry(database.clone()).or_default());
        reserve.resize(size, &database);
        let available = space.free + space.reserved;
        let free = available.saturating_sub(reserve.bytes());
        let is_short = space.growth > free || reserve.bytes() < size.target;
        // A checkpoint that cannot finish would use up the reserve for nothing.
        if free < space.wal && space.growth <= available && self.truncate_at.is_none_or(|at| clock::mono() >= at) {
            let result =
                self.truncate_under_lock(if is_short { SHORT_OF_SPACE_TIMEOUT_MS } else { TRUNCATE_PATIENCE_MS });
            let is_done = result.as_ref().is_ok_and(|result| !result.busy);
            self.truncate_at = (!is_done).then(|| clock::mono() + TRUNCATE_AGAIN);
            result?;
        }
        Ok(true)
    }

    /// Repeats `write` once if it has failed for lack of space, which the WAL may hold.
    pub(super) fn with_space<T>(
        &mut self,
        write: impl Fn(&mut Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match write(self) {
            Err(StoreError::DiskFull { .. }) if self.keep_reserve().unwrap_or(false) => write(self),
            result => result,
        }
    }

    /// Unlike [`super::CheckpointMode::Truncate`], this copies everything under the write lock. Only then can it borrow, and can the
    /// application not reuse the emptied WAL.
    fn truncate_under_lock(&mut self, timeout_ms: u32) -> Result<CheckpointResult, StoreError> {
        crate::write_lock::wait_for_readers(&self.connection).doing(DOING)?;
        set_patience(&mut self.connection, timeout_ms).doing(DOING)?;
        let result = self.connection.query_row("PRAGMA main.wal_checkpoint(TRUNCATE)", [], CheckpointResult::of);
        set_patience(&mut self.connection, self.busy_timeout_ms).doing(DOING)?;
        result.doing(DOING)
    }

    /// `None` unless space is low.
    fn space(&self, database: &Path, reserve: &DiskReserve) -> Result<Option<DiskSpace>, StoreError> {
        let free = || platform::free_bytes(location::directory(database)).filter(|free| *free < LOW_BELOW);
        if free().is_none() {
            return Ok(None);
        }
        let page = connection::page_bytes(&self.connection)?;
        let bytes = |sql| self.connection.value(DOING, sql, []).map(|pages: i64| (pages * page).unsigned_abs());
        let (pages, free_pages) = (bytes("PRAGMA main.page_count")?, bytes("PRAGMA main.freelist_count")?);
        let is_wal = connection::journal_mode(&self.connection)? == "wal";
        let is_drained =
            "SELECT (SELECT min(acked) FROM main.litepost_cursor) IS (SELECT max(seq) FROM main.litepost_outbox)";
        let is_drained = self.connection.value(DOING, is_drained, [])?;
        // The queries may have waited for a lock, so the files are measured after them.
        let length = |path: &Path| path.metadata().map_or(0, |found| found.len());
        let (wal, growth) = (length(&location::beside(database, "-wal")), pages.saturating_sub(length(database)));
        Ok(free().map(|free| DiskSpace {
            free,
            reserved: reserve.bytes(),
            wal,
            pages,
            growth,
            free_pages,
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
            [free, reserved, wal, growth, free_pages, full] in prop::array::uniform6(prop_oneof![Just(0), 0..RESERVE_MAX]),
            (is_wal, is_drained) in any::<(bool, bool)>(),
        ) {
            let space = DiskSpace { free, reserved, wal, pages: growth + free_pages, growth, free_pages, is_wal, is_drained };
            let mut room = 0;
            let ReserveSize { full, target, .. } = space.size(full, &mut room);
            let lent = reserved.saturating_sub(target);
            prop_assert!(lent <= free_pages && lent <= reserved / 2 && target >= reserved.min(RESERVE_MIN));
            prop_assert!(lent == 0 || is_wal || is_drained);
            let mut emptied = DiskSpace { free: 0, wal: 0, ..space };
            for _ in 0..4 {
                emptied.reserved = emptied.reserved.min(emptied.size(full, &mut room).target);
            }
            prop_assert!(emptied.reserved >= reserved / 2, "a loan that vanished was repeated");
            let first = DiskSpace { reserved: 0, ..space }.size(0, &mut 0).target;
            prop_assert!(first <= (free + wal) / PARTS);
        }
    }
}
