//! Who reads a database without a pause, and so keeps its WAL from being reset.
//!
//! SQLite's readers hold a lock on one of the bytes 123 to 127 of the -shm file (<https://sqlite.org/walformat.html>, 2.3.1).
//! Linux tells a process's locks on a file it has open in `/proc/PID/fdinfo/FD`, whole at every look, to whoever may look
//! into the process; of the others it tells in `/proc/locks`, where a busy machine's list can lack a line at some look and
//! where inodes are those below an overlay.
//!
//! Asked by `litepost doctor` and by `/metrics`. Invariants: only a process seen at every look counts, and never this one;
//! the -shm is not opened, since closing it would drop the locks that SQLite holds on it for this process.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost::platform::{FileId, HeldLock, file_id, held_locks};

/// Looks while watching.
const LOOKS: u32 = 20;
/// The bytes of the readers' locks.
const READ_LOCKS: std::ops::RangeInclusive<u64> = 123..=127;
/// The byte of the write lock.
const WRITE_LOCK: u64 = 120;
/// Longer than an ordinary commit.
const WRITE_LOCK_WATCHED: Duration = Duration::from_millis(100);

/// A process that reads the database.
#[derive(Clone, Debug)]
pub struct ReaderProcess {
    /// Its number.
    pub pid: u32,
    /// Its command, when it may be known.
    pub name: String,
}

/// The readers that were there at every look within `watch`.
#[must_use]
pub fn long(files: &[PathBuf], watch: Duration) -> Vec<(PathBuf, ReaderProcess)> {
    let shms: Vec<(usize, FileId)> = files
        .iter()
        .enumerate()
        .filter_map(|(at, path)| Some((at, file_id(&litepost::location::beside(path, "-shm")).ok()?)))
        .collect();
    if shms.is_empty() {
        return Vec::new();
    }
    let (mut always, closed) = scan_processes(&shms);
    for _ in 1..LOOKS {
        if always.is_empty() {
            return Vec::new();
        }
        std::thread::sleep(watch / LOOKS);
        let listed = listed(&shms, reader);
        always.retain(|&(at, pid)| {
            if closed.contains(&pid) {
                listed.contains(&(at, pid))
            } else {
                locked_files(pid, &shms, reader).contains(&at)
            }
        });
    }
    let name = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().to_owned();
    always.into_iter().map(|(at, pid)| (files[at].clone(), ReaderProcess { pid, name: name(pid) })).collect()
}

/// Whether the process keeps the write lock of `database`. A writer also has a reader's lock, so [`long`] returns it too.
#[must_use]
pub fn holds_write_lock(database: &Path, pid: u32) -> bool {
    let Ok(shm) = file_id(&litepost::location::beside(database, "-shm")) else { return false };
    let shms = [(0, shm)];

    // A process with a long reader may also commit through another connection.
    (0..LOOKS).all(|_| {
        std::thread::sleep(WRITE_LOCK_WATCHED / LOOKS);
        !locked_files(pid, &shms, writer).is_empty() || listed(&shms, writer).contains(&(0, pid))
    })
}

/// Selects the locks of one kind.
type LockFilter = fn(&HeldLock) -> bool;

/// The readers of each file, and the processes that cannot be inspected.
fn scan_processes(shms: &[(usize, FileId)]) -> (BTreeSet<(usize, u32)>, BTreeSet<u32>) {
    let (mut found, mut closed) = (BTreeSet::new(), BTreeSet::new());
    let Ok(processes) = std::fs::read_dir("/proc") else { return (found, closed) };
    for pid in processes.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        if pid == std::process::id() {
            continue;
        }
        if std::fs::read_dir(format!("/proc/{pid}/fd")).is_err() {
            closed.insert(pid);
        }
        found.extend(locked_files(pid, shms, reader).into_iter().map(|at| (at, pid)));
    }
    found.extend(listed(shms, reader).into_iter().filter(|(_, pid)| closed.contains(pid)));
    (found, closed)
}

/// The files of which a process holds a lock that `is_selected` accepts, as far as it may be looked into.
fn locked_files(pid: u32, shms: &[(usize, FileId)], is_selected: LockFilter) -> BTreeSet<usize> {
    let process = Path::new("/proc").join(pid.to_string());
    let open = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let of = |fd: std::fs::DirEntry| {
        let opened = file_id(&fd.path()).ok()?;
        let (at, _) = shms.iter().find(|(_, shm)| *shm == opened)?;
        let told = std::fs::read_to_string(process.join("fdinfo").join(fd.file_name())).ok()?;
        told.lines().filter_map(|line| HeldLock::parse(line.strip_prefix("lock:")?)).find(is_selected).map(|_| *at)
    };
    open.filter_map(of).collect()
}

/// Who has such a lock on which file, by the system's list of locks.
fn listed(shms: &[(usize, FileId)], is_selected: LockFilter) -> BTreeSet<(usize, u32)> {
    let file = |inode| shms.iter().find(|(_, shm)| shm.inode == inode).map(|(at, _)| *at);
    held_locks().into_iter().filter(is_selected).filter_map(|lock| Some((file(lock.inode)?, lock.pid?))).collect()
}

fn reader(lock: &HeldLock) -> bool {
    !lock.is_exclusive
        && READ_LOCKS.contains(&lock.first_byte)
        && lock.last_byte.is_some_and(|last| READ_LOCKS.contains(&last))
}

/// The kernel merges the write lock with the locks on the following bytes.
fn writer(lock: &HeldLock) -> bool {
    lock.is_exclusive && lock.first_byte == WRITE_LOCK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_readers_locks_count() {
        let is_reader = |line| HeldLock::parse(line).as_ref().is_some_and(reader);
        assert!(is_reader("1: POSIX  ADVISORY  READ 5546 fe:00:10896646 124 124"));
        for other in [
            "1: POSIX  ADVISORY  READ 5546 fe:00:10896646 128 128",
            "1: POSIX  ADVISORY  WRITE 5546 fe:00:10896646 124 124",
            "3: FLOCK  ADVISORY  WRITE 4452 fe:00:7504277 0 EOF",
            "1: -> POSIX  ADVISORY  READ 5546 fe:00:10896646 124 124",
            "",
        ] {
            assert!(!is_reader(other), "{other}");
        }
    }
}
