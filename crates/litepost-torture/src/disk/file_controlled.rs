//! The disk of a process that is told by a file what it refuses.
//!
//! Called by the command in builds with failpoints; the test kit's recorder counts with the same [`DiskFaultCounter`]. Invariant: a disk that
//! is told nothing refuses nothing.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{DiskFault, DiskFaultKind, DiskObserver, DiskOperation, install};

/// Counts the calls that a fault applies to.
#[derive(Debug, Default)]
pub struct DiskFaultCounter {
    failure: Option<DiskFault>,
    calls: u64,
}

impl DiskFaultCounter {
    /// Begins to count; without a failure nothing is refused.
    pub const fn new(failure: Option<DiskFault>) -> Self {
        Self { failure, calls: 0 }
    }

    /// How many there were.
    pub const fn calls(&self) -> u64 {
        self.calls
    }

    /// Whether this one is refused.
    pub fn count(&mut self, ask: &DiskOperation<'_>) -> Result<(), DiskFaultKind> {
        let Some(DiskFault { refusal, nth, from_then_on }) = self.failure else { return Ok(()) };
        match (refusal, ask) {
            (DiskFaultKind::Write | DiskFaultKind::Full, DiskOperation::Write(..))
            | (DiskFaultKind::Sync, DiskOperation::Sync) => self.calls += 1,
            _ => return Ok(()),
        }
        if self.calls == nth || (from_then_on && self.calls > nth) { Err(refusal) } else { Ok(()) }
    }
}

/// A disk whose fault is read from a file. Without the file it works normally.
struct FileControlledDisk {
    file: PathBuf,
    /// The file that was read last, and what has become of it.
    now: Mutex<(ControlFileStamp, DiskFaultCounter)>,
}

/// The file's identity and time, because the same fault may be requested twice.
type ControlFileStamp = (u64, i64, i64);

impl DiskObserver for FileControlledDisk {
    fn asked(&self, _: &Path, ask: &DiskOperation<'_>) -> Result<(), DiskFaultKind> {
        let Ok(meta) = std::fs::metadata(&self.file) else { return Ok(()) };
        let version = (meta.ino(), meta.ctime(), meta.ctime_nsec());
        let mut now = self.now.lock();
        if now.0 != version {
            *now = (version, DiskFaultCounter::new(read(&self.file)));
        }
        now.1.count(ask)
    }
}

fn read(file: &Path) -> Option<DiskFault> {
    let text = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        text => text.unwrap_or_else(|error| panic!("LITEPOST_DISK: {error}")),
    };
    // What cannot be read would refuse nothing, and its test would pass for nothing.
    Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("LITEPOST_DISK: {error}: {text}")))
}

/// From now on the disk of this process refuses what the file that `LITEPOST_DISK` names says; nothing where that is not set.
pub fn obey() {
    if let Some(file) = std::env::var_os("LITEPOST_DISK") {
        install(Box::leak(Box::new(FileControlledDisk { file: file.into(), now: Mutex::default() })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reap::write_whole;

    #[test]
    fn a_disk_refuses_what_it_is_told_until_it_is_told_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("disk");
        let disk = FileControlledDisk { file: file.clone(), now: Mutex::default() };
        let ask = |ask: DiskOperation<'_>| disk.asked(Path::new("outbox.db"), &ask);
        let write = || ask(DiskOperation::Write(0, b"x"));
        let tell = |refusal, from_then_on| {
            let text = serde_json::to_string(&DiskFault { refusal, nth: 2, from_then_on }).unwrap();
            write_whole(&file, &text).unwrap();
        };
        assert_eq!((write(), ask(DiskOperation::Sync)), (Ok(()), Ok(())), "there is no file");
        for refusal in [DiskFaultKind::Write, DiskFaultKind::Full] {
            tell(refusal, false);
            assert_eq!(
                [write(), ask(DiskOperation::Sync), write(), write()],
                [Ok(()), Ok(()), Err(refusal), Ok(())],
                "once"
            );
        }
        tell(DiskFaultKind::Sync, true);
        let all = [ask(DiskOperation::Sync), write(), ask(DiskOperation::Sync), ask(DiskOperation::Sync)];
        assert_eq!(all, [Ok(()), Ok(()), Err(DiskFaultKind::Sync), Err(DiskFaultKind::Sync)], "from then on");
        std::fs::remove_file(&file).unwrap();
        assert_eq!(ask(DiskOperation::Sync), Ok(()), "it is well again");
    }
}
