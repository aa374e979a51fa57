//! SQLite's VFS with somebody before it, who hears what is asked of the disk and may refuse it.
//!
//! Called by a process whose disk fails, and by the test kit's recorder. Installed as SQLite's default VFS: a copy of the system's,
//! whose files ask first and hand on what is not refused. Invariant: nothing is kept of what was asked.
//!
//! Nothing here sees writes through shared memory, which is the whole -shm.
#![allow(unsafe_code, reason = "SQLite's VFS is a table of C functions; only in tests and in builds with failpoints")]

use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr;
use std::sync::OnceLock;

use parking_lot::Mutex;
use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};

use super::DiskFaultKind;

/// An operation of SQLite on an open file.
#[derive(Debug)]
pub enum DiskOperation<'a> {
    /// Bytes at a place.
    Write(u64, &'a [u8]),
    /// A new length.
    Truncate(u64),
    /// That what was written so far is safe.
    Sync,
}

/// Called for each disk operation, from any thread.
pub trait DiskObserver: Sync {
    /// Called before the operation. A refused operation is skipped, and SQLite gets an error.
    fn asked(&self, path: &Path, ask: &DiskOperation<'_>) -> Result<(), DiskFaultKind>;

    /// A journal or a WAL was opened, made if need be; the system's VFS syncs its directory with its first sync.
    fn opened(&self, _: &Path) {}

    /// The file is gone; `synced`: in its directory as well.
    fn deleted(&self, _: &Path, _synced: bool) {}
}

type VfsOpenFn = unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, *mut sqlite3_file, c_int, *mut c_int) -> c_int;
type VfsDeleteFn = unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, c_int) -> c_int;

/// The methods that SQLite calls, followed by the system's, so that a pointer to the first also reaches the second.
#[repr(C)]
struct WrappedIoMethods {
    ours: sqlite3_io_methods,
    theirs: &'static sqlite3_io_methods,
}

struct ObservedVfs {
    watcher: &'static dyn DiskObserver,
    /// The system's.
    open: VfsOpenFn,
    delete: VfsDeleteFn,
    /// The offset of the name's pointer in a file object, after the system's own data.
    name_at: usize,
    /// One for each kind of file that the system has. Leaked: SQLite keeps pointers to them.
    methods: Mutex<Vec<&'static WrappedIoMethods>>,
}

static DISK: OnceLock<ObservedVfs> = OnceLock::new();

impl DiskFaultKind {
    const fn code(self) -> c_int {
        match self {
            Self::Write => ffi::SQLITE_IOERR_WRITE,
            Self::Sync => ffi::SQLITE_IOERR_FSYNC,
            Self::Full => ffi::SQLITE_FULL,
        }
    }
}

/// Puts `watcher` before the disk of every connection that this process opens from now on. The first one stays.
///
/// # Panics
/// When SQLite has no VFS to copy.
pub fn install(watcher: &'static dyn DiskObserver) {
    // SAFETY: asks for the default VFS, which lives as long as the process.
    let system = unsafe { ffi::sqlite3_vfs_find(ptr::null()).as_ref() }.expect("SQLite has a default VFS");
    let (open_theirs, delete_theirs) = system.xOpen.zip(system.xDelete).expect("the VFS opens and deletes");
    let room = usize::try_from(system.szOsFile).expect("a file has a size").next_multiple_of(align_of::<usize>());
    let methods = Mutex::default();
    let disk = ObservedVfs { watcher, open: open_theirs, delete: delete_theirs, name_at: room, methods };
    if DISK.set(disk).is_err() {
        return;
    }
    let ours = sqlite3_vfs {
        szOsFile: c_int::try_from(room + size_of::<*const c_char>()).expect("a file is small"),
        zName: c"litepost-disk".as_ptr(),
        pNext: ptr::null_mut(),
        xOpen: Some(open),
        xDelete: Some(delete),
        ..*system
    };
    // SAFETY: the VFS is leaked, so it lives as long as the process.
    let code = unsafe { ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 1) };
    assert_eq!(code, ffi::SQLITE_OK, "the VFS could not be registered");
}

impl ObservedVfs {
    fn methods(&self, theirs: &'static sqlite3_io_methods) -> &'static WrappedIoMethods {
        let mut known = self.methods.lock();
        if let Some(methods) = known.iter().find(|methods| ptr::eq(methods.theirs, theirs)) {
            return methods;
        }
        let ours = sqlite3_io_methods { xWrite: Some(write), xTruncate: Some(truncate), xSync: Some(sync), ..*theirs };
        let methods: &'static _ = Box::leak(Box::new(WrappedIoMethods { ours, theirs }));
        known.push(methods);
        methods
    }
}

/// SAFETY: `name` ends with NUL and lives as long as what is returned.
unsafe fn path<'a>(name: *const c_char) -> &'a Path {
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

/// The system's methods for the file, unless the watcher refuses.
///
/// SAFETY: `file` was opened by [`open`], which gave it a name and methods of ours; SQLite keeps the name until it is closed.
unsafe fn ask(file: *mut sqlite3_file, ask: &DiskOperation<'_>) -> Result<&'static sqlite3_io_methods, c_int> {
    let disk = DISK.get().ok_or(ffi::SQLITE_IOERR)?;
    unsafe {
        let name = file.byte_add(disk.name_at).cast::<*const c_char>().read();
        disk.watcher.asked(path(name), ask).map_err(DiskFaultKind::code)?;
        Ok((*(*file).pMethods.cast::<WrappedIoMethods>()).theirs)
    }
}

/// SAFETY: called by SQLite with its own arguments; `file` has the room that our VFS asks for. The system's file object is opened
/// in it, whose first field then is the table of its methods.
unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    name: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out: *mut c_int,
) -> c_int {
    let Some(disk) = DISK.get() else { return ffi::SQLITE_CANTOPEN };
    unsafe {
        let code = (disk.open)(vfs, name, file, flags, out);
        // What has no name is temporary, and stays the system's.
        if code == ffi::SQLITE_OK
            && !name.is_null()
            && let Some(theirs) = (*file).pMethods.as_ref()
        {
            file.byte_add(disk.name_at).cast::<*const c_char>().write(name);
            (*file).pMethods = ptr::from_ref(disk.methods(theirs)).cast();
            if flags & (ffi::SQLITE_OPEN_WAL | ffi::SQLITE_OPEN_MAIN_JOURNAL) != 0 {
                disk.watcher.opened(path(name));
            }
        }
        code
    }
}

/// SAFETY: an open file of ours; `bytes` points to `count` bytes, says SQLite.
unsafe extern "C" fn write(file: *mut sqlite3_file, bytes: *const c_void, count: c_int, at: i64) -> c_int {
    unsafe {
        let all = std::slice::from_raw_parts(bytes.cast::<u8>(), usize::try_from(count).unwrap_or(0));
        match ask(file, &DiskOperation::Write(u64::try_from(at).unwrap_or(0), all)) {
            Ok(theirs) => theirs.xWrite.map_or(ffi::SQLITE_IOERR, |write| write(file, bytes, count, at)),
            Err(code) => code,
        }
    }
}

/// SAFETY: an open file of ours.
unsafe extern "C" fn truncate(file: *mut sqlite3_file, len: i64) -> c_int {
    unsafe {
        match ask(file, &DiskOperation::Truncate(u64::try_from(len).unwrap_or(0))) {
            Ok(theirs) => theirs.xTruncate.map_or(ffi::SQLITE_IOERR, |truncate| truncate(file, len)),
            Err(code) => code,
        }
    }
}

/// SAFETY: an open file of ours.
unsafe extern "C" fn sync(file: *mut sqlite3_file, flags: c_int) -> c_int {
    unsafe {
        match ask(file, &DiskOperation::Sync) {
            Ok(theirs) => theirs.xSync.map_or(ffi::SQLITE_IOERR, |sync| sync(file, flags)),
            Err(code) => code,
        }
    }
}

/// SAFETY: `name` is a path that ends with NUL, says SQLite.
unsafe extern "C" fn delete(vfs: *mut sqlite3_vfs, name: *const c_char, sync_directory: c_int) -> c_int {
    let Some(disk) = DISK.get() else { return ffi::SQLITE_IOERR_DELETE };
    unsafe {
        let code = (disk.delete)(vfs, name, sync_directory);
        if code == ffi::SQLITE_OK {
            disk.watcher.deleted(path(name), sync_directory != 0);
        }
        code
    }
}
