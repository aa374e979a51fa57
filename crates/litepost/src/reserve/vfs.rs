//! SQLite's own VFS, except that a write which finds the disk full borrows from the [`DiskReserve`] and is repeated.
//!
//! An application that keeps trying would take any space that is simply released. Invariant: space is borrowed under the
//! database's write lock, and what is free again is taken back before that lock is released. Only a VFS runs at that moment.
//! The -shm is the exception: it is extended without the lock, and never holds the application's data.
#![allow(unsafe_code, reason = "a VFS is a table of C functions")]

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::Path;
use std::ptr;
use std::sync::Once;

use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};

use super::{DiskReserve, ReservePurpose};

pub(crate) const NAME: &CStr = c"litepost-reserve";
const SYSTEM_NAME: &CStr = if cfg!(windows) { c"win32" } else { c"unix" };
/// The position of the write lock among the locks of the -shm.
const WAL_WRITE_LOCK: c_int = 0;

/// Registers the VFS and returns its name. `None` if the program has its own default VFS, which must not be bypassed.
pub(crate) fn register() -> Option<&'static CStr> {
    static REGISTERED: Once = Once::new();
    let system_vfs = find_system_vfs();
    // SAFETY: a null name asks for the default VFS.
    if system_vfs.is_null() || system_vfs != unsafe { ffi::sqlite3_vfs_find(ptr::null()) } {
        return None;
    }

    // SAFETY: SQLite's own VFS is static, and its other methods work with a copy. That is leaked, as registration requires.
    REGISTERED.call_once(|| unsafe {
        let vfs = sqlite3_vfs { zName: NAME.as_ptr(), pNext: ptr::null_mut(), xOpen: Some(open), ..*system_vfs };
        let make_default = 0;
        ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), make_default);
    });
    Some(NAME)
}

fn find_system_vfs() -> *mut sqlite3_vfs {
    // SAFETY: the name is a C string.
    unsafe { ffi::sqlite3_vfs_find(SYSTEM_NAME.as_ptr()) }
}

/// What an open file's `pMethods` points to. The file itself stays as the system's VFS has made it.
#[repr(C)]
struct FileHooks {
    /// Must be first.
    methods: sqlite3_io_methods,
    system_methods: &'static sqlite3_io_methods,
    reserve: DiskReserve,
    purpose: ReservePurpose,
    /// Only a database has locks. Its journal is written under them.
    has_write_lock: Cell<bool>,
}

impl FileHooks {
    /// # Safety
    /// [`open`] has installed the methods of `file`, which stays open meanwhile. SQLite uses a file on one thread at a time.
    unsafe fn of<'a>(file: *mut sqlite3_file) -> &'a Self {
        // SAFETY: see above.
        unsafe { &*(*file).pMethods.cast() }
    }

    /// If the write lock is about to be released, takes borrowed space back before the application can use it.
    fn refill_before_unlock(&self) {
        if self.has_write_lock.replace(false) {
            self.reserve.refill();
        }
    }
}

/// Calls a method of the system's VFS.
macro_rules! forward {
    ($method:expr, $($argument:expr),+) => {
        match $method {
            // SAFETY: the arguments are those that SQLite has passed for this method.
            Some(method) => unsafe { method($($argument),+) },
            None => ffi::SQLITE_MISUSE,
        }
    };
}

/// `xOpen`: opens the file through the system's VFS. A database, journal or WAL then gets methods that can borrow from
/// the disk reserve.
unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    name: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let vfs = find_system_vfs();
    // SAFETY: `register` has found this VFS.
    let system_open = unsafe { (*vfs).xOpen };
    let code = forward!(system_open, vfs, name, file, flags, out_flags);
    let hooked_file_kinds = ffi::SQLITE_OPEN_MAIN_DB | ffi::SQLITE_OPEN_MAIN_JOURNAL | ffi::SQLITE_OPEN_WAL;
    if code != ffi::SQLITE_OK || name.is_null() || flags & hooked_file_kinds == 0 {
        return code;
    }

    // SAFETY: the name is a C string, and the file is open. The methods of the system's VFS are static.
    let (Ok(path), Some(system_methods)) = (unsafe { (CStr::from_ptr(name).to_str(), (*file).pMethods.as_ref()) })
    else {
        return code;
    };
    let mut methods = sqlite3_io_methods {
        xClose: Some(close),
        xWrite: Some(write),
        xLock: Some(lock),
        xUnlock: Some(unlock),
        ..*system_methods
    };
    if system_methods.xShmMap.is_some() {
        methods.xShmMap = Some(shm_map);
        methods.xShmLock = Some(shm_lock);
    }

    let purpose =
        if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 { ReservePurpose::Journal } else { ReservePurpose::Database };
    let hooks = FileHooks {
        methods,
        system_methods,
        reserve: DiskReserve::beside(Path::new(path)),
        purpose,
        has_write_lock: false.into(),
    };
    // SAFETY: the file is open, and `close` frees the hooks.
    unsafe { (*file).pMethods = Box::into_raw(Box::new(hooks)).cast() };
    code
}

/// `xClose`: restores the system's methods, frees the hooks and closes the file.
unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: `open` has leaked this box, and SQLite closes a file once. The file does not point to it afterwards.
    let hooks = unsafe {
        let hooks = Box::from_raw((*file).pMethods.cast::<FileHooks>().cast_mut());
        (*file).pMethods = hooks.system_methods;
        hooks
    };

    hooks.refill_before_unlock();
    forward!(hooks.system_methods.xClose, file)
}

/// `xWrite`: while the disk is full, releases space from the reserve and repeats the write.
unsafe extern "C" fn write(file: *mut sqlite3_file, data: *const c_void, length: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite has found this function in the methods of `file`.
    let hooks = unsafe { FileHooks::of(file) };
    // A passive checkpoint has no write lock. It would spend the reserve on emptying the WAL for the application.
    let may_borrow = hooks.purpose == ReservePurpose::Journal || hooks.has_write_lock.get();

    loop {
        let code = forward!(hooks.system_methods.xWrite, file, data, length, offset);
        if code != ffi::SQLITE_FULL || !may_borrow || !hooks.reserve.release_step(hooks.purpose) {
            return code;
        }
    }
}

/// `xLock`: records when the connection gains the database's write lock.
unsafe extern "C" fn lock(file: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: as in `write`.
    let hooks = unsafe { FileHooks::of(file) };
    let code = forward!(hooks.system_methods.xLock, file, level);
    if code == ffi::SQLITE_OK && level >= ffi::SQLITE_LOCK_RESERVED {
        hooks.has_write_lock.set(true);
    }
    code
}

/// `xUnlock`: refills the reserve before the database's write lock is released.
unsafe extern "C" fn unlock(file: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: as in `write`.
    let hooks = unsafe { FileHooks::of(file) };
    hooks.refill_before_unlock();
    forward!(hooks.system_methods.xUnlock, file, level)
}

/// `xShmLock`: records when the WAL's write lock is gained, and refills the reserve before it is released.
unsafe extern "C" fn shm_lock(file: *mut sqlite3_file, first_slot: c_int, slot_count: c_int, flags: c_int) -> c_int {
    // SAFETY: as in `write`.
    let hooks = unsafe { FileHooks::of(file) };
    if first_slot == WAL_WRITE_LOCK && flags & ffi::SQLITE_SHM_UNLOCK != 0 {
        hooks.refill_before_unlock();
    }

    let code = forward!(hooks.system_methods.xShmLock, file, first_slot, slot_count, flags);
    let requests_write_lock = first_slot == WAL_WRITE_LOCK && flags == ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
    if code == ffi::SQLITE_OK && requests_write_lock {
        hooks.has_write_lock.set(true);
    }
    code
}

/// `xShmMap`: if the -shm cannot grow, releases space from the reserve and tries once more.
unsafe extern "C" fn shm_map(
    file: *mut sqlite3_file,
    region: c_int,
    region_bytes: c_int,
    may_extend: c_int,
    address: *mut *mut c_void,
) -> c_int {
    // SAFETY: as in `write`.
    let hooks = unsafe { FileHooks::of(file) };
    let map_region = || forward!(hooks.system_methods.xShmMap, file, region, region_bytes, may_extend, address);

    let mut code = map_region();
    if code == ffi::SQLITE_IOERR_SHMSIZE && hooks.reserve.release_step(ReservePurpose::Database) {
        code = map_region();
        hooks.reserve.refill();
    }
    code
}
