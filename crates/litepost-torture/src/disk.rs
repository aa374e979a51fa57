//! Disks that fail: what a disk refuses, and the file that tells a process so.
//!
//! Named by the plan. In builds with failpoints `litepost` calls [`obey`] first of all, and the file that `LITEPOST_DISK` names
//! says what its disk refuses at this moment. Invariant: it is SQLite's VFS that fails, so that SQLite and everything above it see
//! what they see on a real disk.

#[cfg(feature = "disk")]
mod file_controlled;
#[cfg(feature = "disk")]
mod vfs;

use serde::{Deserialize, Serialize};

#[cfg(feature = "disk")]
pub use file_controlled::{DiskFaultCounter, obey};
#[cfg(feature = "disk")]
pub use vfs::{DiskObserver, DiskOperation, install};

/// The operation that a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFaultKind {
    /// To a write (`SQLITE_IOERR_WRITE`).
    Write,
    /// To a sync (`SQLITE_IOERR_FSYNC`).
    Sync,
    /// To a write, since there is no room left (`SQLITE_FULL`).
    Full,
}

/// Which calls a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFault {
    /// How.
    pub refusal: DiskFaultKind,
    /// The number of the call among those that can be refused so, from 1, counted from when the disk began to fail.
    pub nth: u64,
    /// Every later one as well.
    pub from_then_on: bool,
}
