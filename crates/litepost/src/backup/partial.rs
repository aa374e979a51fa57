//! The file that a backup or a restore writes before it gets its name, and the removal of those that a killed process left.
//!
//! Invariant: a copy is removed only by its writer, or when nobody holds its lock. The lock is on a file of its own, because
//! on NFS and macOS one on the copy would exclude SQLite's.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};

use crate::error::StoreError;
use crate::location::{beside, directory};
use crate::platform;

/// Both names end in `.part`, so that no pattern of databases matches them.
const COPY_SUFFIX: &str = ".part";
const LOCK_SUFFIX: &str = ".lock.part";
/// What follows `TARGET.ID` in the names of a copy's files. The lock is removed last.
const SUFFIXES: [&str; 5] = [COPY_SUFFIX, ".part-wal", ".part-shm", ".part-journal", LOCK_SUFFIX];
/// The number of hexadecimal digits in `ID`.
const ID_DIGITS: usize = 32;

/// The stems, `TARGET.ID`, of the copies that this process is writing.
static OWN_STEMS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// An unfinished copy. Dropping it removes the files that have not been renamed.
pub(super) struct PartialCopy {
    stem: PathBuf,
    path: PathBuf,
    _lock: File,
}

impl PartialCopy {
    /// Removes the abandoned copies for `target`, and creates an empty one that only its owner can read.
    pub(super) fn create_beside(target: &Path) -> Result<Self, StoreError> {
        remove_abandoned_copies(target);

        let copy = Self::lock_new_name(target)?;
        platform::create_private(&copy.path).map_err(|error| super::io(target, &error))?;
        Ok(copy)
    }

    fn lock_new_name(target: &Path) -> Result<Self, StoreError> {
        let mut own_stems = own_stems();
        loop {
            let stem = beside(target, &format!(".{}", crate::ids::random_identity()));
            let lock_path = beside(&stem, LOCK_SUFFIX);
            let lock = platform::create_private(&lock_path).map_err(|error| super::io(target, &error))?;

            // Another backup may have taken the file for abandoned before it was locked, and then removes it.
            // A file system without locks does not prevent a backup.
            let is_taken = matches!(platform::try_lock(&lock), Err(TryLockError::WouldBlock));
            if !is_taken && lock_path.exists() {
                own_stems.insert(stem.clone());
                return Ok(Self { path: beside(&stem, COPY_SUFFIX), stem, _lock: lock });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for PartialCopy {
    fn drop(&mut self) {
        remove_files(&self.stem);
        own_stems().remove(&self.stem);
    }
}

/// Removes the copies that this process is writing. For a program that is about to end, because their backups then fail.
pub fn remove_own_partial_copies() {
    for stem in own_stems().iter() {
        remove_files(stem);
    }
}

fn own_stems() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    OWN_STEMS.lock()
}

fn remove_files(stem: &Path) {
    for suffix in SUFFIXES {
        // The next backup removes what is left.
        let _ = fs::remove_file(beside(stem, suffix));
    }
}

fn remove_abandoned_copies(target: &Path) {
    let Some(target_name) = target.file_name() else { return };
    let Ok(entries) = fs::read_dir(directory(target)) else { return };

    let files = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    let stems: BTreeSet<PathBuf> = files
        .filter_map(|file| copy_id(file.file_name().as_encoded_bytes(), target_name.as_encoded_bytes()))
        .map(|id| beside(target, &format!(".{id}")))
        .collect();
    for stem in &stems {
        remove_if_abandoned(stem);
    }
}

/// The `ID` of a file that belongs to a copy for the target.
fn copy_id(file_name: &[u8], target_name: &[u8]) -> Option<String> {
    let rest = std::str::from_utf8(file_name.strip_prefix(target_name)?).ok()?;
    let (id, suffix) = rest.strip_prefix('.')?.split_at_checked(ID_DIGITS)?;
    (id.bytes().all(|byte| byte.is_ascii_hexdigit()) && SUFFIXES.contains(&suffix)).then(|| id.to_owned())
}

fn remove_if_abandoned(stem: &Path) {
    match platform::open_unless_link(&beside(stem, LOCK_SUFFIX)) {
        Ok(lock) if platform::try_lock(&lock).is_ok() => remove_files(stem),
        // Releases before 0.1.7 have no lock file, but SQLite locks the copy while they write it.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let is_written = matches!(super::alone(&beside(stem, COPY_SUFFIX)), Err(StoreError::Refused { .. }));
            if !is_written {
                remove_files(stem);
            }
        }
        // It is being written, or belongs to another user.
        Ok(_) | Err(_) => {}
    }
}
