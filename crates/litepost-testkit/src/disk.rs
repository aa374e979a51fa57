//! A disk that loses power, or fails: records what SQLite writes and syncs, makes the files that a cut would have left, and
//! refuses a write or a sync.
//!
//! Called by the tests of power cuts and of failing disks, each in a process of its own. Stands before SQLite's default VFS, as
//! [`litepost_torture::disk`] puts it there. Invariant: an image holds of each file what stood
//! there at its last sync before the cut, and of what came later only what the caller lets survive.
//!
//! A file that was synced is taken to be in its directory as well. The -shm is no part of an image, as it is no part of what
//! SQLite recovers from.
#![allow(clippy::missing_panics_doc, reason = "test code says no by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub use litepost_torture::disk::{DiskFault, DiskFaultKind};
use litepost_torture::disk::{DiskFaultCounter, DiskObserver, DiskOperation};
use parking_lot::{Mutex, MutexGuard};

/// What was asked of the disk, in order; and what the test says in between.
#[derive(Clone, Debug)]
pub enum Op {
    /// The file was opened, made if need be; the system's VFS syncs its directory with its first sync.
    Open(PathBuf),
    /// Bytes at a place of a file.
    Write(PathBuf, u64, Vec<u8>),
    /// A new length.
    Truncate(PathBuf, u64),
    /// What was written to the file so far is safe.
    Sync(PathBuf),
    /// The file is gone; `true`: its directory was synced as well.
    Delete(PathBuf, bool),
    /// The test's own word.
    Mark(String),
}

struct Recorder(Mutex<(Vec<Op>, DiskFaultCounter)>);

static RECORDER: Recorder = Recorder(Mutex::new((Vec::new(), DiskFaultCounter::new(None))));

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, (Vec<Op>, DiskFaultCounter)> {
        self.0.lock()
    }
}

impl DiskObserver for Recorder {
    fn asked(&self, path: &Path, ask: &DiskOperation<'_>) -> Result<(), DiskFaultKind> {
        let (ops, counter) = &mut *self.lock();
        counter.count(ask)?;
        let path = path.to_owned();
        // Noted before it can be seen by others, who might act on it. What is written while the system syncs may be safe or
        // not; counted is what came before.
        ops.push(match *ask {
            DiskOperation::Write(at, bytes) => Op::Write(path, at, bytes.to_vec()),
            DiskOperation::Truncate(len) => Op::Truncate(path, len),
            DiskOperation::Sync => Op::Sync(path),
        });
        Ok(())
    }

    fn opened(&self, path: &Path) {
        self.lock().0.push(Op::Open(path.to_owned()));
    }

    fn deleted(&self, path: &Path, synced: bool) {
        self.lock().0.push(Op::Delete(path.to_owned(), synced));
    }
}

/// Records for every connection that this process opens from now on.
pub fn install() {
    litepost_torture::disk::install(&RECORDER);
}

/// Notes the test's own word among the operations.
pub fn mark(word: impl Into<String>) {
    RECORDER.lock().0.push(Op::Mark(word.into()));
}

/// Everything so far; the record begins anew.
pub fn take() -> Vec<Op> {
    std::mem::take(&mut RECORDER.lock().0)
}

/// From now on this fails; `None`: nothing does.
pub fn fail(failure: Option<DiskFault>) {
    RECORDER.lock().1 = DiskFaultCounter::new(failure);
}

/// How many calls that it is about came since the failure was set.
pub fn calls() -> u64 {
    RECORDER.lock().1.calls()
}

/// Writes into `folder` the files that a power cut after `ops` leaves. `survives` is asked for each write that was not
/// synced.
pub fn image(ops: &[Op], folder: &Path, mut survives: impl FnMut() -> bool) {
    let mut safe: BTreeMap<&Path, Vec<u8>> = BTreeMap::new();
    let mut pending: BTreeMap<&Path, Vec<&Op>> = BTreeMap::new();
    let mut new = BTreeSet::new();
    for op in ops {
        match op {
            Op::Write(path, ..) | Op::Truncate(path, _) | Op::Delete(path, false) => {
                pending.entry(path).or_default().push(op);
            }
            Op::Open(path) => drop(new.insert(path.as_path())),
            Op::Sync(path) => {
                if new.remove(path.as_path()) {
                    forget_deleted(&mut safe, &mut pending);
                }
                for op in pending.remove(path.as_path()).unwrap_or_default() {
                    apply(&mut safe, op);
                }
                safe.entry(path).or_default();
            }
            Op::Delete(path, true) => {
                pending.remove(path.as_path());
                safe.remove(path.as_path());
            }
            Op::Mark(_) => {}
        }
    }
    for op in pending.into_values().flatten().filter(|_| survives()) {
        apply(&mut safe, op);
    }
    for (path, bytes) in safe {
        std::fs::write(folder.join(path.file_name().expect("a file has a name")), bytes).expect("the image is written");
    }
}

/// The directory was synced: what was deleted stays deleted.
fn forget_deleted<'a>(safe: &mut BTreeMap<&'a Path, Vec<u8>>, pending: &mut BTreeMap<&'a Path, Vec<&'a Op>>) {
    for (path, ops) in pending {
        if let Some(at) = ops.iter().rposition(|op| matches!(op, Op::Delete(..))) {
            ops.drain(..=at);
            safe.remove(path);
        }
    }
}

fn apply<'a>(files: &mut BTreeMap<&'a Path, Vec<u8>>, op: &'a Op) {
    let index = |n: u64| usize::try_from(n).expect("files of the test are small");
    match op {
        Op::Write(path, at, bytes) => {
            let file = files.entry(path).or_default();
            let end = index(*at) + bytes.len();
            file.resize(file.len().max(end), 0);
            file[index(*at)..end].copy_from_slice(bytes);
        }
        Op::Truncate(path, len) => files.entry(path).or_default().resize(index(*len), 0),
        Op::Delete(path, _) => drop(files.remove(path.as_path())),
        Op::Open(_) | Op::Sync(_) | Op::Mark(_) => {}
    }
}
