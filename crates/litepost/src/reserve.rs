//! A file that holds disk space back, so that a relay can deliver and prune when the application has filled the disk.
//!
//! The outboxes of one directory share it. [`LaneStore::keep_reserve`](crate::lanes::LaneStore::keep_reserve) chooses its size,
//! and [`vfs`] borrows from it. Invariant: it holds no data, so a failure here, or deleting it, only loses the reserve.

pub(crate) mod vfs;

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::platform;

/// The leading dot hides it from a `database` pattern.
const NAME: &str = ".litepost-reserve";
/// The file grows and shrinks by this many bytes at a time.
const STEP: u64 = 64 << 10;

/// The reserves that this process has used. It is locked while one of them is changed.
static SIZES: Mutex<BTreeMap<PathBuf, ReserveSize>> = Mutex::new(BTreeMap::new());

/// Sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReserveSize {
    /// When nothing is lent to the application.
    pub(crate) full: u64,
    /// Now. Borrowed space is returned up to this size.
    pub(crate) target: u64,
    /// What a journal must leave.
    pub(crate) floor: u64,
}

/// What space is borrowed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReservePurpose {
    /// A WAL or a rollback journal. It gets only half, because its pages may need as much again in the database.
    Journal,
    Database,
}

/// The reserve of one directory, which need not exist.
#[derive(Debug)]
pub(crate) struct DiskReserve(PathBuf);

impl DiskReserve {
    pub(crate) fn beside(file: &Path) -> Self {
        Self(file.with_file_name(NAME))
    }

    /// The space that it holds now.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.symlink_metadata().map_or(0, |found| found.len())
    }

    /// The last [`ReserveSize::full`] that this process has set.
    pub(crate) fn full_bytes(&self) -> u64 {
        sizes().get(&self.0).map_or(0, |size| size.full)
    }

    /// Creates the file for the users of `database`, and makes it as large as `size` and the disk allow.
    pub(crate) fn resize(&self, size: ReserveSize, database: &Path) {
        let mut sizes = sizes();
        sizes.insert(self.0.clone(), size);
        let bytes = self.bytes();
        if bytes == 0 && size.target > 0 {
            let _ = self.create(database);
        }
        if bytes > size.target {
            let _ = self.open().and_then(|file| file.set_len(size.target));
        } else {
            let _ = self.grow(size.target);
        }
        drop(sizes);
        if self.bytes() > bytes {
            let _ = self.sync();
        }
    }

    /// Without this, a power cut can leave the file empty, or without its name.
    fn sync(&self) -> io::Result<()> {
        self.open()?.sync_all()?;
        File::open(crate::location::directory(&self.0))?.sync_all()
    }

    /// Releases one step. False if there is no more for this purpose.
    fn borrow(&self, purpose: ReservePurpose) -> bool {
        let mut sizes = sizes();
        let bytes @ 1.. = self.bytes() else { return false };
        let size = sizes.entry(self.0.clone()).or_insert(ReserveSize { full: bytes, target: bytes, floor: bytes / 2 });
        let least = if purpose == ReservePurpose::Journal { size.floor } else { 0 };
        bytes > least && self.open().and_then(|file| file.set_len(bytes.saturating_sub(STEP).max(least))).is_ok()
    }

    /// Takes back as much of the borrowed space as is free.
    fn refill(&self) {
        if let Some(size) = sizes().get(&self.0) {
            let _ = self.grow(size.target);
        }
    }

    fn grow(&self, target: u64) -> io::Result<()> {
        if self.bytes() >= target {
            return Ok(());
        }
        let mut file = self.open()?;
        let mut missing = target.saturating_sub(file.seek(SeekFrom::End(0))?);
        while missing > 0 {
            let step = missing.min(STEP);
            file.write_all(&noise(step))?;
            missing -= step;
        }
        Ok(())
    }

    fn create(&self, database: &Path) -> io::Result<()> {
        let file = File::create_new(&self.0)?;
        platform::share_like(&file, &database.metadata()?)
    }

    /// Refuses a symbolic link, through which the directory's owner could have root truncate any file.
    fn open(&self) -> io::Result<File> {
        platform::open_unless_link(&self.0)
    }
}

fn sizes() -> MutexGuard<'static, BTreeMap<PathBuf, ReserveSize>> {
    SIZES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Zeros would take no space on a file system that compresses.
fn noise(bytes: u64) -> Vec<u8> {
    let hasher = RandomState::new();
    let mut noise = vec![0; usize::try_from(bytes).unwrap_or(0)];
    for (index, word) in noise.chunks_exact_mut(8).enumerate() {
        word.copy_from_slice(&hasher.hash_one(index).to_le_bytes());
    }
    noise
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: ReserveSize = ReserveSize { full: 5 * STEP, target: 5 * STEP, floor: 5 * STEP / 2 };

    fn database(directory: &tempfile::TempDir) -> PathBuf {
        let path = directory.path().join("shop.db");
        std::fs::write(&path, "data").unwrap();
        path
    }

    #[test]
    fn a_journal_gets_half_and_the_database_the_rest() {
        let directory = tempfile::tempdir().unwrap();
        let database = database(&directory);
        let reserve = DiskReserve::beside(&database);
        assert!(!reserve.borrow(ReservePurpose::Database), "there is no reserve yet");
        reserve.resize(SIZE, &database);
        for (purpose, left) in [(ReservePurpose::Journal, SIZE.floor), (ReservePurpose::Database, 0)] {
            while reserve.borrow(purpose) {}
            assert_eq!(reserve.bytes(), left);
        }
        reserve.refill();
        assert_eq!(reserve.bytes(), SIZE.target);
    }

    #[cfg(unix)]
    #[test]
    fn a_link_in_its_place_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let database = database(&directory);
        let reserve = DiskReserve::beside(&database);
        std::os::unix::fs::symlink(&database, &reserve.0).unwrap();
        reserve.resize(SIZE, &database);
        assert!(!reserve.borrow(ReservePurpose::Database));
        assert_eq!(std::fs::read_to_string(&database).unwrap(), "data");
    }
}
