//! sqloutbox's lock file: one daemon drains a folder.
//!
//! sqloutbox takes `flock(LOCK_EX)` on `.sqloutbox.lock` of its first app's folder. A litepost relay takes the shared lock:
//! that keeps sqloutbox's daemon out, is refused while one runs, and still lets a second relay stand by. The offline
//! import takes the exclusive one. Invariant: the file is never deleted and never written, since its inode is the lock.
//! Its modification time is the last start of sqloutbox's daemon, which truncates it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::error::StoreError;
use crate::platform;

/// The lock's file name.
pub const LOCK_FILE: &str = ".sqloutbox.lock";

/// The modification time of a lock file that litepost creates: the year 2000, before any queue.
#[expect(clippy::duration_suboptimal_units, reason = "it is a Unix time")]
const NEVER_STARTED: Duration = Duration::from_secs(946_684_800);

type TryLockFn = fn(&File) -> Result<(), TryLockError>;

/// A lock on a sqloutbox folder, held until it is dropped.
#[derive(Debug)]
pub struct DrainLock {
    file: File,
    path: PathBuf,
}

impl DrainLock {
    /// Keeps sqloutbox's daemon and the import out of `folder`; other litepost relays may come in.
    pub fn shared(folder: &Path) -> Result<Self, StoreError> {
        Self::take(folder, platform::try_lock_shared)
    }

    /// Keeps every daemon out of `folder`.
    pub fn exclusive(folder: &Path) -> Result<Self, StoreError> {
        Self::take(folder, platform::try_lock)
    }

    /// Downgrades an exclusive lock, which only one of several concurrent callers gets, to admit other relays but no sqloutbox daemon.
    pub fn into_shared(self) -> Result<Self, StoreError> {
        self.apply(platform::downgrade_lock)
    }

    fn take(folder: &Path, how: TryLockFn) -> Result<Self, StoreError> {
        let path = folder.join(LOCK_FILE);
        let refused = |error: io::Error| StoreError::CannotOpen { path: path.clone(), reason: error.to_string() };
        let file = match File::create_new(&path) {
            Ok(file) => {
                platform::inherit_owner(&path);
                file.set_modified(UNIX_EPOCH + NEVER_STARTED).map(|()| file)
            }
            Err(_) => OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path),
        };
        let file = file.map_err(refused)?;
        Self { file, path }.apply(how)
    }

    fn apply(self, how: TryLockFn) -> Result<Self, StoreError> {
        match how(&self.file) {
            Ok(()) => Ok(self),
            Err(TryLockError::WouldBlock) => Err(held(self.path, &self.file)),
            Err(TryLockError::Error(error)) => {
                Err(StoreError::CannotOpen { path: self.path, reason: error.to_string() })
            }
        }
    }
}

/// Whether sqloutbox's daemon is known to have started since `database` was created.
pub(super) fn daemon_has_run(database: &Path) -> bool {
    let created = database.metadata().and_then(|file| file.created());
    let started = database.with_file_name(LOCK_FILE).metadata().and_then(|lock| lock.modified());
    matches!((created, started), (Ok(created), Ok(started)) if UNIX_EPOCH + NEVER_STARTED < created && created <= started)
}

fn held(path: PathBuf, file: &File) -> StoreError {
    let holder = holder(file).unwrap_or_else(|| "an unknown process".into());
    StoreError::DrainHeld { path, holder }
}

/// Which process holds the lock, as the kernel's list says: `process 4711 (python -m sqloutbox runservice)`.
fn holder(file: &File) -> Option<String> {
    let inode = platform::open_file_id(file).ok()?.inode;
    let pid = platform::held_locks().iter().find(|lock| lock.is_flock && lock.inode == inode)?.pid?;
    let command = std::fs::read(PathBuf::from("/proc").join(pid.to_string()).join("cmdline")).unwrap_or_default();
    let words: Vec<String> =
        command.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    // A command line may hold secrets further on; its first words say what it is.
    let shown = words.iter().take(4).map(String::as_str).collect::<Vec<_>>().join(" ");
    Some(if shown.trim().is_empty() { format!("process {pid}") } else { format!("process {pid} ({})", shown.trim()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relays_share_it_and_an_import_is_alone() {
        let folder = tempfile::tempdir().unwrap();
        let first = DrainLock::shared(folder.path()).unwrap();
        let second = DrainLock::shared(folder.path()).unwrap();
        let refused = DrainLock::exclusive(folder.path()).unwrap_err();
        assert!(refused.to_string().contains(&format!("process {}", std::process::id())), "{refused}");
        drop((first, second));
        let alone = DrainLock::exclusive(folder.path()).unwrap();
        assert!(matches!(DrainLock::shared(folder.path()), Err(StoreError::DrainHeld { .. })));
        let one_of_many = alone.into_shared().unwrap();
        assert!(DrainLock::exclusive(folder.path()).is_err());
        drop((DrainLock::shared(folder.path()).unwrap(), one_of_many));
        assert!(folder.path().join(LOCK_FILE).exists());
    }
}
