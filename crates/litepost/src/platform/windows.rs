//! Files, locks and disks on Windows.
//!
//! A file's identity is read through a handle without access to its contents, as `std::fs::metadata` does. Windows locks
//! belong to the handle that took them, so closing this one leaves SQLite's locks in place.
#![allow(unsafe_code, reason = "the standard library has no file ids, byte-range locks or disk space")]

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::windows::ffi::OsStrExt as _;
use std::os::windows::fs::OpenOptionsExt as _;
use std::os::windows::io::AsRawHandle as _;
use std::path::Path;
use std::ptr;

use windows_sys::Win32::Foundation::{ERROR_INVALID_FUNCTION, ERROR_LOCK_VIOLATION};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_ADD_FILE, FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, FILE_ID_INFO, FileIdInfo,
    GetDiskFreeSpaceExW, GetFileInformationByHandleEx, LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx,
    UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use super::FileId;

/// The upper half of the locked byte's offset. Windows locks block reads, so the byte lies beyond any file's end.
const LOCK_OFFSET_HIGH: u32 = 0x7fff_ffff;

/// Opens a file or a directory with exactly these access rights.
fn handle(path: &Path, access: u32) -> io::Result<File> {
    OpenOptions::new().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

fn is(error: &io::Error, code: u32) -> bool {
    error.raw_os_error() == Some(code.cast_signed())
}

/// The identity of the file at `path`, without access to its contents.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    open_file_id(&handle(path, 0)?)
}

/// The identity of an open file.
pub fn open_file_id(file: &File) -> io::Result<FileId> {
    let found = winapi_util::file::information(file)?;
    Ok(FileId { device: found.volume_serial_number(), inode: found.file_index() })
}

/// Volume serial number and file id; `None` on FAT, which has no lasting ids. The creation time is left out: a file that
/// is renamed over another inherits it, and NTFS ids already include a reuse counter.
pub(crate) fn file_mark(path: &Path) -> Option<String> {
    let file = handle(path, 0).ok()?;
    let (mut info, size) = (FILE_ID_INFO::default(), u32::try_from(size_of::<FILE_ID_INFO>()).ok()?);
    // SAFETY: the handle is open, and the call writes at most `size` bytes to `info`.
    let done = unsafe { GetFileInformationByHandleEx(file.as_raw_handle(), FileIdInfo, (&raw mut info).cast(), size) };
    let id = u128::from_le_bytes(info.FileId.Identifier);
    (done != 0 && id != 0).then(|| format!("{:x}:{id:x}", info.VolumeSerialNumber))
}

/// Takes an exclusive lock that lasts until the file is closed and does not block readers.
pub fn try_lock(file: &File) -> Result<(), TryLockError> {
    lock(file, LOCKFILE_EXCLUSIVE_LOCK)
}

pub(crate) fn try_lock_shared(file: &File) -> Result<(), TryLockError> {
    lock(file, 0)
}

/// Turns an exclusive lock into a shared one. A handle may hold both, and the first unlock releases the exclusive lock.
pub(crate) fn downgrade_lock(file: &File) -> Result<(), TryLockError> {
    try_lock_shared(file)?;
    // SAFETY: the handle is open; the other arguments are integers.
    let done = unsafe { UnlockFile(file.as_raw_handle(), 0, LOCK_OFFSET_HIGH, 1, 0) };
    if done == 0 { Err(TryLockError::Error(io::Error::last_os_error())) } else { Ok(()) }
}

fn lock(file: &File, flags: u32) -> Result<(), TryLockError> {
    let mut range = OVERLAPPED::default();
    range.Anonymous.Anonymous.OffsetHigh = LOCK_OFFSET_HIGH;
    // SAFETY: the handle is open and synchronous, so `range` is not used after the call returns.
    if unsafe { LockFileEx(file.as_raw_handle(), flags | LOCKFILE_FAIL_IMMEDIATELY, 0, 1, 0, &raw mut range) } != 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    Err(if is(&error, ERROR_LOCK_VIOLATION) { TryLockError::WouldBlock } else { TryLockError::Error(error) })
}

/// Flushing needs write access.
pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.sync_all()
}

/// Makes the creation, renaming and removal of the directory's files durable, on file systems that can flush a directory.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match handle(path, FILE_ADD_FILE)?.sync_all() {
        Err(error) if is(&error, ERROR_INVALID_FUNCTION) => Ok(()),
        other => other,
    }
}

/// Fails for a directory that this process may not add files to, and for a read-only file. A file's access control list
/// is not checked, because that means opening it.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let found = fs::metadata(path)?;
    if found.is_dir() {
        handle(path, FILE_ADD_FILE).map(drop)
    } else if found.permissions().readonly() {
        Err(io::ErrorKind::PermissionDenied.into())
    } else {
        Ok(())
    }
}

#[allow(clippy::permissions_set_readonly_false, reason = "on Windows this clears one attribute and grants nothing")]
pub(crate) fn make_writable(permissions: &mut Permissions) {
    permissions.set_readonly(false);
}

/// A new file inherits its directory's access control list, which decides who may use it.
#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn copy_owner(_from: &Path, _to: &Path) -> io::Result<()> {
    Ok(())
}

/// The space available to this user.
pub fn free_bytes(directory: &Path) -> Option<u64> {
    // A network path must end with a separator.
    let name: Vec<u16> = directory.join("").as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    // SAFETY: `name` ends with NUL, `free` is writable, and the other two results are optional.
    let done = unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &raw mut free, ptr::null_mut(), ptr::null_mut()) };
    (done != 0).then_some(free)
}

/// New files inherit their directory's permissions on Windows.
pub(crate) fn shared_access(_: &Path) -> Option<super::SharedAccess> {
    None
}

/// Opens an existing file for writing, but not through a symbolic link.
pub(crate) fn open_unless_link(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(FILE_FLAG_OPEN_REPARSE_POINT).open(path)
}

#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn share_like(_: &File, _: &fs::Metadata) -> io::Result<()> {
    Ok(())
}

pub(crate) fn copy_group(_: &Path, _: &Path) {}

pub(crate) fn inherit_owner(_: &Path) {}

/// An open database cannot be deleted on Windows.
pub fn pin(_: &Path) -> Option<File> {
    None
}

/// Windows has no such limit.
pub fn descriptor_limit() -> Option<u64> {
    None
}

/// See [`pin`].
pub fn is_deleted(_: &File) -> bool {
    false
}
