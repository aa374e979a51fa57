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
const NO_ACCESS: u32 = 0;
/// A lock is shared unless a flag makes it exclusive.
const SHARED_LOCK_FLAGS: u32 = 0;

/// Opens a file or a directory with exactly these access rights.
fn open_with_access(path: &Path, access: u32) -> io::Result<File> {
    OpenOptions::new().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

fn has_error_code(error: &io::Error, code: u32) -> bool {
    error.raw_os_error() == Some(code.cast_signed())
}

/// The identity of the file at `path`, without access to its contents.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    open_file_id(&open_with_access(path, NO_ACCESS)?)
}

/// The identity of an open file.
pub fn open_file_id(file: &File) -> io::Result<FileId> {
    let info = winapi_util::file::information(file)?;
    Ok(FileId { device: info.volume_serial_number(), inode: info.file_index() })
}

/// Volume serial number and file id; `None` on FAT, which has no lasting ids. The creation time is left out: a file that
/// is renamed over another inherits it, and NTFS ids already include a reuse counter.
pub(crate) fn file_mark(path: &Path) -> Option<String> {
    let file = open_with_access(path, NO_ACCESS).ok()?;
    let mut info = FILE_ID_INFO::default();
    let size = u32::try_from(size_of::<FILE_ID_INFO>()).ok()?;
    // SAFETY: the handle is open, and the call writes at most `size` bytes to `info`.
    let status =
        unsafe { GetFileInformationByHandleEx(file.as_raw_handle(), FileIdInfo, (&raw mut info).cast(), size) };

    let id = u128::from_le_bytes(info.FileId.Identifier);
    (status != 0 && id != 0).then(|| format!("{:x}:{id:x}", info.VolumeSerialNumber))
}

/// Takes an exclusive lock that lasts until the file is closed and does not block readers.
pub fn try_lock(file: &File) -> Result<(), TryLockError> {
    try_lock_byte(file, LOCKFILE_EXCLUSIVE_LOCK)
}

pub(crate) fn try_lock_shared(file: &File) -> Result<(), TryLockError> {
    try_lock_byte(file, SHARED_LOCK_FLAGS)
}

/// Turns an exclusive lock into a shared one. A handle may hold both, and the first unlock releases the exclusive lock.
pub(crate) fn downgrade_lock(file: &File) -> Result<(), TryLockError> {
    try_lock_shared(file)?;
    // SAFETY: the handle is open; the other arguments are integers.
    let status = unsafe { UnlockFile(file.as_raw_handle(), 0, LOCK_OFFSET_HIGH, 1, 0) };
    if status == 0 { Err(TryLockError::Error(io::Error::last_os_error())) } else { Ok(()) }
}

/// Locks one byte beyond any file's end, without waiting. Windows locks block reads of the bytes that they cover.
fn try_lock_byte(file: &File, flags: u32) -> Result<(), TryLockError> {
    // `range` gives the offset. The arguments `0, 1, 0` are a reserved value, and the length's low and high halves.
    let mut range = OVERLAPPED::default();
    range.Anonymous.Anonymous.OffsetHigh = LOCK_OFFSET_HIGH;
    // SAFETY: the handle is open and synchronous, so `range` is not used after the call returns.
    if unsafe { LockFileEx(file.as_raw_handle(), flags | LOCKFILE_FAIL_IMMEDIATELY, 0, 1, 0, &raw mut range) } != 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    Err(if has_error_code(&error, ERROR_LOCK_VIOLATION) {
        TryLockError::WouldBlock
    } else {
        TryLockError::Error(error)
    })
}

/// Creates a new file. It inherits its directory's access control list.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).open(path)
}

/// Flushing needs write access.
pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.sync_all()
}

/// Makes the creation, renaming and removal of the directory's files durable, on file systems that can flush a directory.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match open_with_access(path, FILE_ADD_FILE)?.sync_all() {
        Err(error) if has_error_code(&error, ERROR_INVALID_FUNCTION) => Ok(()),
        other => other,
    }
}

/// Fails for a directory that this process may not add files to, and for a read-only file. A file's access control list
/// is not checked, because that means opening it.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        open_with_access(path, FILE_ADD_FILE).map(drop)
    } else if metadata.permissions().readonly() {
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
    let wide_path: Vec<u16> = directory.join("").as_os_str().encode_wide().chain([0]).collect();
    let mut available_bytes = 0;
    // SAFETY: `wide_path` ends with NUL, `available_bytes` is writable, and the other two results are optional.
    let status =
        unsafe { GetDiskFreeSpaceExW(wide_path.as_ptr(), &raw mut available_bytes, ptr::null_mut(), ptr::null_mut()) };
    (status != 0).then_some(available_bytes)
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
