//! Files and locks on Linux and macOS. The standard library's syncs use `F_FULLFSYNC` on macOS.

use std::fs::{self, File, Metadata, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown, lchown};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::process::{getegid, geteuid, getgroups};

use super::{FileId, SharedAccess};

/// The identity of the file at `path`, without opening it.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|found| id_of(&found))
}

/// The identity of an open file.
pub fn open_file_id(file: &File) -> io::Result<FileId> {
    file.metadata().map(|found| id_of(&found))
}

fn id_of(metadata: &Metadata) -> FileId {
    FileId { device: metadata.dev(), inode: metadata.ino() }
}

/// Inode and creation time, because inode numbers are reused. Device numbers are left out: they can change at a reboot.
pub(crate) fn file_mark(path: &Path) -> Option<String> {
    let found = fs::metadata(path).ok()?;
    let created = found.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(0, |at| at.as_nanos());
    Some(format!("{}:{created}", found.ino()))
}

/// Takes an exclusive lock that lasts until the file is closed and does not block readers.
pub fn try_lock(file: &File) -> Result<(), TryLockError> {
    file.try_lock()
}

pub(crate) fn try_lock_shared(file: &File) -> Result<(), TryLockError> {
    file.try_lock_shared()
}

/// Turns an exclusive lock into a shared one, as a second `flock` call does.
pub(crate) fn downgrade_lock(file: &File) -> Result<(), TryLockError> {
    file.try_lock_shared()
}

pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the creation, renaming and removal of the directory's files durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Fails unless this process may write to the file or directory.
pub fn check_writable(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

/// Lets the owner write.
pub(crate) fn make_writable(permissions: &mut Permissions) {
    permissions.set_mode(permissions.mode() | 0o200);
}

pub(crate) fn copy_owner(from: &Path, to: &Path) -> io::Result<()> {
    let owner = |path: &Path| fs::metadata(path).map(|found| (found.uid(), found.gid()));
    let (user, group) = owner(from)?;
    if owner(to)? == (user, group) { Ok(()) } else { chown(to, Some(user), Some(group)) }
}

/// Opens an existing file for writing, but not through a symbolic link.
pub(crate) fn open_unless_link(path: &Path) -> io::Result<File> {
    File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// Gives `file` the mode of `other`, and its group and owner as far as this user may.
pub(crate) fn share_like(file: &File, other: &Metadata) -> io::Result<()> {
    let _ = fchown(file, geteuid().is_root().then(|| other.uid()), Some(other.gid()));
    file.set_permissions(Permissions::from_mode(other.mode() & 0o666))
}

/// `None` if files that SQLite creates beside the database need no attention.
pub(crate) fn shared_access(database: &Path) -> Option<SharedAccess> {
    let found = fs::metadata(database).ok().filter(|_| !geteuid().is_root())?;
    let (is_owner, group_writes) = (found.uid() == geteuid().as_raw(), found.mode() & 0o020 != 0);
    let is_primary_group = found.gid() == getegid().as_raw();
    if found.mode() & 0o002 != 0 || (is_owner && (is_primary_group || !group_writes)) {
        return None;
    }
    let is_member = is_primary_group || getgroups().is_ok_and(|all| all.iter().any(|id| id.as_raw() == found.gid()));
    Some(SharedAccess { owner: found.uid(), owner_can_write: is_owner || (group_writes && is_member) })
}

/// Gives `to` the group of `from`, if this user may.
pub(crate) fn copy_group(from: &Path, to: &Path) {
    let _ = fs::metadata(from).and_then(|found| lchown(to, None, Some(found.gid())));
}

/// Gives a file or directory that root has just created to the owner of its directory.
pub(crate) fn inherit_owner(path: &Path) {
    if let Ok(above) = fs::metadata(crate::location::directory(path))
        && geteuid().is_root()
        && above.uid() != 0
    {
        let _ = lchown(path, Some(above.uid()), Some(above.gid()));
    }
}

/// A handle for [`is_deleted`]. Only Linux has one that can be closed without releasing SQLite's locks.
pub fn pin(path: &Path) -> Option<File> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{Mode, OFlags, open};
        open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok().map(File::from)
    }
    #[cfg(not(target_os = "linux"))]
    {
        let _ = path;
        None
    }
}

/// How many descriptors this process may have open.
pub fn descriptor_limit() -> Option<u64> {
    Some(rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX))
}

/// Whether the file has no name any more.
pub fn is_deleted(file: &File) -> bool {
    file.metadata().is_ok_and(|found| found.nlink() == 0)
}

/// The space available to this user; `None` when the file system reports no size.
#[cfg(not(target_os = "macos"))]
pub fn free_bytes(directory: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The space available to this user; `None` when the file system reports no size.
#[cfg(target_os = "macos")]
pub fn free_bytes(directory: &Path) -> Option<u64> {
    // `statvfs` counts blocks in 32 bits here.
    let disk = rustix::fs::statfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_bsize.into()))
}
