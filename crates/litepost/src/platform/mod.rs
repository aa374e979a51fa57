//! Operating system calls for files and locks, with one implementation per platform.
//!
//! Shared with litepost's other crates; not a stable API. Invariant: only `sync_file`, `create_private` and `open_unless_link` open a file's contents, and
//! they are never given a database in use, its -wal or its -shm.

mod locks;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as files;
#[cfg(windows)]
use windows as files;

pub use files::{
    check_writable, descriptor_limit, file_id, free_bytes, is_deleted, open_file_id, pin, sync_directory, try_lock,
};
pub(crate) use files::{
    copy_group, copy_owner, create_private, downgrade_lock, file_mark, inherit_owner, make_writable, open_unless_link,
    share_like, shared_access, sync_file, try_lock_shared,
};
pub use locks::{HeldLock, held_locks};

/// Identifies a file among those that exist now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The device or volume.
    pub device: u64,
    /// The inode number or file index.
    pub inode: u64,
}

/// How a database is shared between this user and others.
pub(crate) struct SharedAccess {
    pub(crate) owner: u32,
    /// Whether the owner can write a file that this user creates with the database's mode and group.
    pub(crate) owner_can_write: bool,
}

/// Makes the connection's syncs flush the drive's cache. Only macOS needs this: its plain `fsync` does not.
pub fn use_full_sync(connection: &rusqlite::Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "fullfsync", true)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File, TryLockError};

    use super::*;
    use crate::connection::{AccessMode, ConnectionOptions};

    #[test]
    fn identity_survives_a_rename_and_not_a_copy() {
        let directory = tempfile::tempdir().unwrap();
        let [first, renamed, copy] = ["first", "renamed", "copy"].map(|name| directory.path().join(name));
        let file = File::create(&first).unwrap();
        let before = (open_file_id(&file).unwrap(), file_mark(&first).unwrap());
        fs::rename(&first, &renamed).unwrap();
        fs::copy(&renamed, &copy).unwrap();
        assert_eq!((file_id(&renamed).unwrap(), file_mark(&renamed).unwrap()), before);
        assert_ne!(file_id(&copy).unwrap(), before.0);
        assert_ne!(file_mark(&copy).unwrap(), before.1);
        assert_eq!(file_mark(&first), None);
    }

    #[test]
    fn a_lock_excludes_other_locks_but_not_readers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("events");
        fs::write(&path, "line\n").unwrap();
        let [first, second] = [(); 2].map(|()| File::open(&path).unwrap());
        try_lock(&first).unwrap();
        assert!(matches!(try_lock_shared(&second), Err(TryLockError::WouldBlock)));
        assert_eq!(fs::read_to_string(&path).unwrap(), "line\n");
        downgrade_lock(&first).unwrap();
        assert!(matches!(try_lock(&second), Err(TryLockError::WouldBlock)));
        try_lock_shared(&second).unwrap();
    }

    #[test]
    fn connections_use_full_sync() {
        let directory = tempfile::tempdir().unwrap();
        let connection =
            ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(directory.path().join("shop.db")).unwrap();
        assert!(connection.pragma_query_value(None, "fullfsync", |row| row.get::<_, bool>(0)).unwrap());
    }
}
