//! Files and locks on Linux and macOS. The standard library's syncs use `F_FULLFSYNC` on macOS.

use std::fs::{self, File, Metadata, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown, lchown};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::process::{getegid, geteuid, getgroups};

use super::{FileId, SharedAccess};

const OWNER_WRITE_BIT: u32 = 0o200;
const GROUP_WRITE_BIT: u32 = 0o020;
const OTHERS_WRITE_BIT: u32 = 0o002;
const READ_WRITE_BITS: u32 = 0o666;
const OWNER_ONLY_MODE: u32 = 0o600;

/// The identity of the file at `path`, without opening it.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|metadata| id_of(&metadata))
}

/// The identity of an open file.
pub fn open_file_id(file: &File) -> io::Result<FileId> {
    file.metadata().map(|metadata| id_of(&metadata))
}

fn id_of(metadata: &Metadata) -> FileId {
    FileId { device: metadata.dev(), inode: metadata.ino() }
}

/// Inode and creation time, because inode numbers are reused. Device numbers are left out: they can change at a reboot.
pub(crate) fn file_mark(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    let since_epoch = metadata.created().ok().and_then(|created_at| created_at.duration_since(UNIX_EPOCH).ok());
    let created_ns = since_epoch.map_or(0, |duration| duration.as_nanos());
    Some(format!("{}:{created_ns}", metadata.ino()))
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
    permissions.set_mode(permissions.mode() | OWNER_WRITE_BIT);
}

pub(crate) fn copy_owner(from: &Path, to: &Path) -> io::Result<()> {
    let owner_of = |path: &Path| fs::metadata(path).map(|metadata| (metadata.uid(), metadata.gid()));
    let (user, group) = owner_of(from)?;
    if owner_of(to)? == (user, group) { Ok(()) } else { chown(to, Some(user), Some(group)) }
}

/// Creates a new file that only its owner may use.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(OWNER_ONLY_MODE).open(path)
}

/// Opens an existing file for writing, but not through a symbolic link.
pub(crate) fn open_unless_link(path: &Path) -> io::Result<File> {
    File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// Gives `file` the mode of `other`, and its group and owner as far as this user may.
pub(crate) fn share_like(file: &File, other: &Metadata) -> io::Result<()> {
    let _ = fchown(file, geteuid().is_root().then(|| other.uid()), Some(other.gid()));
    file.set_permissions(Permissions::from_mode(other.mode() & READ_WRITE_BITS))
}

/// The database's owner, and whether that user could write the files that SQLite creates beside it for this process.
/// `None` if those files need no attention.
pub(crate) fn shared_access(database: &Path) -> Option<SharedAccess> {
    // SQLite gives root's files to the database's owner.
    let metadata = fs::metadata(database).ok().filter(|_| !geteuid().is_root())?;
    let is_owner = metadata.uid() == geteuid().as_raw();
    let is_group_writable = metadata.mode() & GROUP_WRITE_BIT != 0;
    let is_world_writable = metadata.mode() & OTHERS_WRITE_BIT != 0;
    let is_primary_group = metadata.gid() == getegid().as_raw();
    if is_world_writable || (is_owner && (is_primary_group || !is_group_writable)) {
        return None;
    }

    let is_group_member =
        is_primary_group || getgroups().is_ok_and(|groups| groups.iter().any(|group| group.as_raw() == metadata.gid()));
    Some(SharedAccess { owner: metadata.uid(), owner_can_write: is_owner || (is_group_writable && is_group_member) })
}

/// Gives `to` the group of `from`, if this user may.
pub(crate) fn copy_group(from: &Path, to: &Path) {
    let _ = fs::metadata(from).and_then(|metadata| lchown(to, None, Some(metadata.gid())));
}

/// Gives a file or directory that root has just created to the owner of its directory.
pub(crate) fn inherit_owner(path: &Path) {
    if let Ok(directory) = fs::metadata(crate::location::directory(path))
        && geteuid().is_root()
        && directory.uid() != 0
    {
        let _ = lchown(path, Some(directory.uid()), Some(directory.gid()));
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
    file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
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
