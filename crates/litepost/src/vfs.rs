//! Inspects SQLite's locks through the handles that SQLite itself has open.
//!
//! Invariant: no file is opened or closed here, because closing one would release this process's locks on it. The locks and the
//! layout of the -shm are described in <https://sqlite.org/walformat.html>.
#![allow(unsafe_code, reason = "SQLite exposes its file handle and its shared memory as raw pointers")]

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};

use rusqlite::{Connection, TransactionState, ffi};

/// The size of a region of the -shm.
const REGION_BYTES: c_int = 32_768;
/// Positions in the -shm, in 32-bit words: the number of committed frames, of checkpointed frames, and the first read mark.
const COMMITTED_FRAMES_WORD: usize = 4;
const CHECKPOINTED_FRAMES_WORD: usize = 24;
const FIRST_READ_MARK_WORD: usize = 25;
/// The lock of each read mark. A read transaction holds one of them.
const READ_LOCKS: [c_int; 5] = [3, 4, 5, 6, 7];

/// SQLite's handle of the main database. It is valid while `connection` is borrowed.
fn main_file(connection: &Connection) -> *mut ffi::sqlite3_file {
    let mut file = ptr::null_mut::<ffi::sqlite3_file>();
    let out = ptr::from_mut(&mut file).cast::<c_void>();
    // SAFETY: the borrow keeps the connection open and other threads out. The operation writes one pointer to `out`.
    unsafe { ffi::sqlite3_file_control(connection.handle(), c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER, out) };
    file
}

/// Whether another connection, in any process, is reading the newest state of a database in WAL mode. Only such a
/// transaction can still become a write transaction. False if that cannot be determined.
pub(crate) fn has_current_reader(connection: &Connection) -> bool {
    // Testing a lock that this connection holds is not allowed.
    if !matches!(connection.transaction_state(Some("main")), Ok(TransactionState::None)) {
        return false;
    }

    let file = main_file(connection);
    // SAFETY: `file` is null or valid, and its methods are static.
    let methods = unsafe { file.as_ref().and_then(|file| file.pMethods.as_ref()) };
    // The methods for shared memory exist from version 2 on.
    let Some((shm_map, shm_lock)) =
        methods.filter(|methods| methods.iVersion >= 2).and_then(|methods| methods.xShmMap.zip(methods.xShmLock))
    else {
        return false;
    };

    let mut region = ptr::null_mut::<c_void>();
    let region_index = 0;
    let may_extend = 0;
    // SAFETY: returns the mapping that the connection already uses, or null. It does not extend the file.
    let code = unsafe { shm_map(file, region_index, REGION_BYTES, may_extend, &raw mut region) };
    if code != ffi::SQLITE_OK || region.is_null() {
        return false;
    }

    // SAFETY: the region is page-aligned and stays mapped while the connection is open. Other connections write to it.
    let read_word = |index| unsafe { AtomicU32::from_ptr(region.cast::<u32>().add(index)) }.load(Ordering::Relaxed);
    // SAFETY: the connection holds no lock on the -shm, and this one is released at once. A checkpoint tests it the same way.
    let is_lock_held = |slot| unsafe {
        let code = shm_lock(file, slot, 1, ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE);
        if code == ffi::SQLITE_OK {
            shm_lock(file, slot, 1, ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_EXCLUSIVE);
        }
        code == ffi::SQLITE_BUSY
    };

    // Each reader holds the lock of a read mark, which is the number of WAL frames that it sees.
    READ_LOCKS.into_iter().enumerate().any(|(mark_index, slot)| {
        // The first lock is for readers that ignore the WAL, because all of it was checkpointed.
        let visible_frames =
            read_word(if mark_index == 0 { CHECKPOINTED_FRAMES_WORD } else { FIRST_READ_MARK_WORD + mark_index });
        visible_frames == read_word(COMMITTED_FRAMES_WORD) && is_lock_held(slot)
    })
}

pub(crate) use descriptor::SqliteDescriptor;

#[cfg(target_os = "linux")]
mod descriptor {
    use std::ffi::{CStr, c_int, c_void};
    use std::os::fd::RawFd;
    use std::path::Path;
    use std::ptr;

    use rusqlite::{Connection, ffi};

    use crate::platform::{FileId, file_id};

    /// The start of SQLite's `unixFile`. It is private, so the descriptor is checked against the file before each use.
    #[repr(C)]
    struct UnixFile {
        pointers: [*const c_void; 3],
        descriptor: RawFd,
    }

    /// The bytes that readers lock in a database, and those that connections lock in a -shm: start and length.
    const SHARED_LOCK_RANGE: (i32, i32) = (0x4000_0002, 510);
    const SHM_LOCK_RANGE: (i32, i32) = (120, 9);

    /// The number of a descriptor that SQLite owns. Once that is closed, no locks are reported.
    #[derive(Clone, Copy, Debug)]
    pub(crate) struct SqliteDescriptor {
        number: RawFd,
        file: FileId,
    }

    impl SqliteDescriptor {
        /// The file descriptor of the connection's main database, read from SQLite's private file handle, whose start
        /// `UnixFile` mirrors. `None` if the file is not open, or its VFS may have another layout.
        pub(crate) fn of(connection: &Connection) -> Option<Self> {
            let file = super::main_file(connection);
            let mut vfs = ptr::null_mut::<ffi::sqlite3_vfs>();

            // SAFETY: the operation writes one pointer to a registered VFS, which has a name. SQLite allocates `szOsFile` bytes
            // for the handle, and the VFS named "unix" initialises them when it opens the file, also for the reserve's VFS.
            let number = unsafe {
                let out = ptr::from_mut(&mut vfs).cast::<c_void>();
                ffi::sqlite3_file_control(connection.handle(), c"main".as_ptr(), ffi::SQLITE_FCNTL_VFS_POINTER, out);
                let vfs = vfs
                    .as_ref()
                    .filter(|vfs| [c"unix", crate::reserve::vfs::NAME].contains(&CStr::from_ptr(vfs.zName)))?;
                if usize::try_from(vfs.szOsFile).ok()? < size_of::<UnixFile>() || file.as_ref()?.pMethods.is_null() {
                    return None;
                }
                (*file.cast::<UnixFile>()).descriptor
            };

            Some(Self { number, file: file_id(Path::new(connection.path()?)).ok()? })
        }

        /// The descriptor of this database's -shm, if this process has it open.
        pub(crate) fn find_shm(self, path: &Path) -> Option<Self> {
            let file = file_id(path).ok()?;
            let if_same_file = |number| Some(Self { number, file }).filter(|descriptor| descriptor.is_open());

            // It is usually opened right after the database, which saves listing all descriptors.
            let mut nearby_numbers = self.number..self.number.saturating_add(8);
            nearby_numbers.find_map(if_same_file).or_else(|| {
                let entries = std::fs::read_dir("/proc/self/fd").ok()?.flatten();
                entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find_map(if_same_file)
            })
        }

        /// Whether the number still refers to the file.
        pub(crate) fn is_open(self) -> bool {
            // SAFETY: `stat64` is plain data, which the call fills in. A number that is not open causes an error.
            let (code, stat) = unsafe {
                let mut stat: libc::stat64 = std::mem::zeroed();
                (libc::fstat64(self.number, &raw mut stat), stat)
            };
            code == 0 && FileId { device: stat.st_dev, inode: stat.st_ino } == self.file
        }

        /// Whether another process has a shared lock on this database. In WAL mode, every connection that has read keeps one.
        pub(crate) fn has_other_reader(self) -> bool {
            self.other_reader_pid().is_some()
        }

        /// The id of one such process. It is not positive if this process cannot see the holder.
        pub(crate) fn other_reader_pid(self) -> Option<i32> {
            self.find_other_process_lock(SHARED_LOCK_RANGE)
                .filter(|(lock_type, _)| *lock_type == libc::F_RDLCK)
                .map(|(_, holder_pid)| holder_pid)
        }

        /// Whether `path` leads to the open file.
        pub(crate) fn is_at(self, path: &Path) -> bool {
            file_id(path).is_ok_and(|id| id == self.file)
        }

        /// Whether another process is connected to this -shm.
        pub(crate) fn has_other_user(self) -> bool {
            self.find_other_process_lock(SHM_LOCK_RANGE).is_some_and(|(lock_type, _)| lock_type != libc::F_UNLCK)
        }

        /// The type and holder of another process's lock on a range of bytes. The type is `F_UNLCK` if there is none.
        /// Unlike `/proc/locks`, this also finds processes in other containers.
        fn find_other_process_lock(self, (start, length): (i32, i32)) -> Option<(c_int, libc::pid_t)> {
            // SAFETY: `flock` is plain data. `F_GETLK` only fills it in, and changes no lock.
            let mut lock: libc::flock = unsafe { std::mem::zeroed() };
            // A write lock conflicts with every other lock, so asking about one finds them all.
            lock.l_type = libc::F_WRLCK.try_into().ok()?;
            lock.l_start = start.into();
            lock.l_len = length.into();

            // SAFETY: as above.
            let code = unsafe { libc::fcntl(self.number, libc::F_GETLK, &raw mut lock) };
            // SQLite may have closed the descriptor, and its number may belong to another file by now.
            (code == 0 && self.is_open()).then_some((lock.l_type.into(), lock.l_pid))
        }
    }
}

/// Other systems do not report the locks of other processes here.
#[cfg(not(target_os = "linux"))]
mod descriptor {
    #[derive(Clone, Copy, Debug)]
    pub(crate) enum SqliteDescriptor {}

    impl SqliteDescriptor {
        pub(crate) fn of(_: &rusqlite::Connection) -> Option<Self> {
            None
        }

        pub(crate) fn find_shm(self, _: &std::path::Path) -> Option<Self> {
            match self {}
        }

        pub(crate) fn is_open(self) -> bool {
            match self {}
        }

        pub(crate) fn has_other_reader(self) -> bool {
            match self {}
        }

        pub(crate) fn other_reader_pid(self) -> Option<i32> {
            match self {}
        }

        pub(crate) fn is_at(self, _: &std::path::Path) -> bool {
            match self {}
        }

        pub(crate) fn has_other_user(self) -> bool {
            match self {}
        }
    }
}
