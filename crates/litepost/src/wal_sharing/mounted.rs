//! What Linux reports about a mounted file and its users.
//!
//! Invariant: no file is opened, so a process that is refused never looks like a user of the -shm.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::platform::{HeldLock, held_locks};

/// Every connection holds a read lock on this byte of its -shm.
const CONNECTED_BYTE: u64 = 128;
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
    let Ok(metadata) = shm.metadata() else { return false };
    let is_connection_lock =
        |lock: &HeldLock| !lock.is_exclusive && lock.inode == metadata.ino() && lock.last_byte == Some(CONNECTED_BYTE);

    (0..MAX_READ_ATTEMPTS).any(|_| held_locks().iter().any(is_connection_lock))
}
