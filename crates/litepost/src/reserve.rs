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

use parking_lot::{Mutex, MutexGuard};

use crate::platform;

/// The leading dot hides it from a `database` pattern.
const FILE_NAME: &str = ".litepost-reserve";
/// The file grows and shrinks by this many bytes at a time.
const STEP_BYTES: u64 = 64 << 10;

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
pub(crate) struct DiskReserve {
    path: PathBuf,
}

impl DiskReserve {
    pub(crate) fn beside(file: &Path) -> Self {
        Self { path: file.with_file_name(FILE_NAME) }
    }

    /// The space that it holds now.
    pub(crate) fn bytes(&self) -> u64 {
        self.path.symlink_metadata().map_or(0, |metadata| metadata.len())
    }

    /// The last [`ReserveSize::full`] that this process has set.
    pub(crate) fn full_bytes(&self) -> u64 {
        lock_sizes_by_path().get(&self.path).map_or(0, |size| size.full)
    }

    /// Records `size`, and shrinks or grows the reserve file to `size.target` bytes, as far as the disk allows. A new
    /// file gets the permissions of `database`.
    pub(crate) fn resize(&self, size: ReserveSize, database: &Path) {
        let mut sizes = lock_sizes_by_path();
        sizes.insert(self.path.clone(), size);

        // Errors are ignored: the file holds no data, so a failure only loses the reserve.
        let previous_bytes = self.bytes();
        if previous_bytes == 0 && size.target > 0 {
            let _ = self.create(database);
        }
        if previous_bytes > size.target {
            let _ = self.open().and_then(|file| file.set_len(size.target));
        } else {
            let _ = self.grow(size.target);
        }
        drop(sizes);

        if self.bytes() > previous_bytes {
            let _ = self.sync();
        }
    }

    /// Without this, a power cut can leave the file empty, or without its name.
    fn sync(&self) -> io::Result<()> {
        self.open()?.sync_all()?;
        File::open(crate::location::directory(&self.path))?.sync_all()
    }

    /// Shrinks the file by one step, to free space for a write. False if there is no more for this purpose.
    fn release_step(&self, purpose: ReservePurpose) -> bool {
        let mut sizes = lock_sizes_by_path();
        let current_bytes @ 1.. = self.bytes() else { return false };
        // If this process has not chosen a size yet, the file's present size counts as its full size.
        let size = sizes.entry(self.path.clone()).or_insert(ReserveSize {
            full: current_bytes,
            target: current_bytes,
            floor: current_bytes / 2,
        });

        // A journal must leave some, because its pages may need as much again in the database.
        let min_bytes = if purpose == ReservePurpose::Journal { size.floor } else { 0 };
        let new_bytes = current_bytes.saturating_sub(STEP_BYTES).max(min_bytes);
        current_bytes > min_bytes && self.open().and_then(|file| file.set_len(new_bytes)).is_ok()
    }

    /// Takes back as much of the borrowed space as is free.
    fn refill(&self) {
        if let Some(size) = lock_sizes_by_path().get(&self.path) {
            let _ = self.grow(size.target);
        }
    }

    /// Extends the file to `target_bytes` with random data. Zeros would take no space on a compressing file system.
    fn grow(&self, target_bytes: u64) -> io::Result<()> {
        if self.bytes() >= target_bytes {
            return Ok(());
        }

        let mut file = self.open()?;
        let current_bytes = file.seek(SeekFrom::End(0))?;
        let mut missing_bytes = target_bytes.saturating_sub(current_bytes);
        while missing_bytes > 0 {
            let step_bytes = missing_bytes.min(STEP_BYTES);
            file.write_all(&random_bytes(step_bytes))?;
            missing_bytes -= step_bytes;
        }
        Ok(())
    }

    /// Creates the empty file with the database's mode, and with its owner and group as far as this user may.
    fn create(&self, database: &Path) -> io::Result<()> {
        let file = File::create_new(&self.path)?;
        platform::share_like(&file, &database.metadata()?)
    }

    /// Refuses a symbolic link, through which the directory's owner could have root truncate any file.
    fn open(&self) -> io::Result<File> {
        platform::open_unless_link(&self.path)
    }
}

fn lock_sizes_by_path() -> MutexGuard<'static, BTreeMap<PathBuf, ReserveSize>> {
    SIZES.lock()
}

/// Zeros would take no space on a file system that compresses.
fn random_bytes(length: u64) -> Vec<u8> {
    let hasher = RandomState::new();
    let mut buffer = vec![0; usize::try_from(length).unwrap_or(0)];
    for (index, word) in buffer.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        word.copy_from_slice(&hasher.hash_one(index).to_le_bytes());
    }
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: ReserveSize = ReserveSize { full: 5 * STEP_BYTES, target: 5 * STEP_BYTES, floor: 5 * STEP_BYTES / 2 };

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
        assert!(!reserve.release_step(ReservePurpose::Database), "there is no reserve yet");
        reserve.resize(SIZE, &database);
        for (purpose, left) in [(ReservePurpose::Journal, SIZE.floor), (ReservePurpose::Database, 0)] {
            while reserve.release_step(purpose) {}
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
        std::os::unix::fs::symlink(&database, &reserve.path).unwrap();
        reserve.resize(SIZE, &database);
        assert!(!reserve.release_step(ReservePurpose::Database));
        assert_eq!(std::fs::read_to_string(&database).unwrap(), "data");
    }
}
