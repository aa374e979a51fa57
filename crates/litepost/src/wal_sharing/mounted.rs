//! Notices brief connections to a database that is mounted without its directory.
//!
//! Their locks are gone before anybody checks, but inotify reports the closing of the file from any container. A connection
//! that shares our -shm closes that just before the database.

use std::ffi::OsString;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// Whether the file is a mount point. Linux reports that from version 5.8.
pub(super) fn is_mount(path: &Path) -> bool {
    statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Follows the closing of a database and its -shm. This process causes none: SQLite keeps both open while it has a connection.
#[derive(Debug)]
pub(super) struct Closes {
    inotify: OwnedFd,
    database_watch: i32,
    shm_name: OsString,
    /// The -shm was closed, and the database not yet.
    is_closing: bool,
    /// A writing program has shared the -shm. It may also open the database without a query, which looks like an outsider.
    is_shared: bool,
}

impl Closes {
    pub(super) fn watch(database: &Path, shm: &Path) -> Option<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        let database_watch = inotify::add_watch(&inotify, database, WatchFlags::CLOSE).ok()?;
        // The -shm may not exist yet.
        inotify::add_watch(&inotify, shm.parent()?, WatchFlags::CLOSE_WRITE).ok()?;
        let shm_name = shm.file_name()?.to_owned();
        Some(Self { inotify, database_watch, shm_name, is_closing: false, is_shared: false })
    }

    /// Whether, since the last call, a process that could write has closed the database and none has closed the -shm.
    pub(super) fn has_outsider(&mut self) -> bool {
        if self.is_shared {
            return false;
        }
        let (mut closed_database, mut closed_shm) = (false, self.is_closing);
        let mut buffer = [MaybeUninit::uninit(); 4_096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            if event.wd() == self.database_watch {
                let could_write = event.events().contains(ReadFlags::CLOSE_WRITE);
                self.is_shared |= std::mem::take(&mut self.is_closing) && could_write;
                closed_database |= could_write;
            } else if event.file_name().is_some_and(|name| name.to_bytes() == self.shm_name.as_bytes()) {
                (self.is_closing, closed_shm) = (true, true);
            }
        }
        closed_database && !closed_shm
    }
}
