//! What Linux reports about a mounted file and its users.
//!
//! Invariant: no file is opened, so a process that is refused never looks like a user of the -shm.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// Every connection holds a read lock on this byte of its -shm.
const CONNECTED_BYTE: &str = "128";
/// The list of locks can omit a line while it changes.
const MAX_READ_ATTEMPTS: usize = 3;

/// Whether the file is a mount point, and the mounted file was not deleted. Linux reports that from version 5.8.
pub(super) fn is_mount(path: &Path) -> bool {
    statx(CWD, path, AtFlags::empty(), StatxFlags::NLINK)
        .is_ok_and(|metadata| metadata.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) && metadata.stx_nlink > 0)
}

/// Whether the file has no other hard link.
pub(super) fn has_one_link(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.nlink() == 1)
}

/// Whether a process in this container is connected to the -shm.
pub(super) fn is_in_use(shm: &Path) -> bool {
    let Ok(inode_suffix) = shm.metadata().map(|metadata| format!(":{}", metadata.ino())) else { return false };

    // Every SQLite connection holds a read lock on one byte of its -shm.
    // For example `1: POSIX  ADVISORY  READ 5546 fe:00:10896646 128 128`. An overlay's device differs from that of `stat`.
    let is_connection_lock = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        matches!(words[..], [.., "READ", _, file, _, CONNECTED_BYTE] if file.ends_with(&inode_suffix))
    };

    // The list of locks can omit a line while it changes, so it is read several times.
    (0..MAX_READ_ATTEMPTS)
        .any(|_| std::fs::read_to_string("/proc/locks").is_ok_and(|locks| locks.lines().any(is_connection_lock)))
}
