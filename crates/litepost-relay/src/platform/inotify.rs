//! The bell that watches the file system itself (inotify(7), eventfd(2)).

use std::ffi::OsString;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io;

use crate::clock;
use crate::relay::Heard;

/// A name is 255 bytes at most; enough for some events.
const BUFFER: usize = 4_096;
/// Whoever waits longer than this for a ring alone has the files watched no more: the system tells of each write in the
/// writer's own time, two or more to a commit.
const DEAF_AFTER: Duration = Duration::from_millis(5);

/// A watch of some files of one folder and an event to ring with.
pub(crate) struct Watching {
    watch: OwnedFd,
    event: Arc<OwnedFd>,
    folder: PathBuf,
    names: Vec<OsString>,
    /// The watches of the files; none while nobody listens.
    files: Vec<i32>,
    deaf: bool,
    /// Not every file that is there could be watched.
    missed: bool,
}

impl Watching {
    /// Watches for writes to `names` in `folder`. A write to another file there, be it the target's, wakes nobody:
    /// SQLite writes each page by itself, and each would be a wake-up. A watch does not open a file (closing it
    /// would drop SQLite's locks).
    pub(crate) fn new(folder: &Path, names: Vec<OsString>) -> io::Result<Self> {
        let watch = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        // Before the files: one that is made in between is heard of.
        inotify::add_watch(&watch, folder, WatchFlags::CREATE | WatchFlags::MOVE | WatchFlags::DELETE)?;
        let event = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?);
        let mut watching =
            Self { watch, event, folder: folder.to_owned(), names, files: Vec::new(), deaf: false, missed: false };
        watching.watch_all()?;
        Ok(watching)
    }

    /// Each of them, whatever becomes of the others.
    fn watch_all(&mut self) -> io::Result<()> {
        let mut watched = Ok(());
        for at in 0..self.names.len() {
            watched = watched.and(self.watch(at));
        }
        watched
    }

    /// Watches the file that has this name now, if any. Again and again, it is one watch.
    fn watch(&mut self, name: usize) -> io::Result<()> {
        match inotify::add_watch(&self.watch, self.folder.join(&self.names[name]), WatchFlags::MODIFY) {
            Ok(file) if !self.files.contains(&file) => self.files.push(file),
            Ok(_) | Err(io::Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn be_deaf(&mut self) {
        for file in self.files.drain(..) {
            // One whose file is gone is gone, too.
            let _ = inotify::remove_watch(&self.watch, file);
        }
        self.deaf = true;
    }

    /// There may have been a write. What is written from here on is heard.
    fn listen_anew(&mut self) -> Heard {
        // What is left of the watches that were; before there are others, so that nothing of theirs is lost.
        self.ours();
        self.deaf = false;
        self.complete();
        Heard::Written
    }

    /// The system may have had no watch left.
    fn complete(&mut self) {
        let watched = self.watch_all();
        if let Err(error) = &watched
            && !self.missed
        {
            tracing::warn!(%error, "cannot watch the outbox; polling for commits twice a second");
        }
        self.missed = watched.is_err();
    }

    pub(crate) fn ring(&self) -> Notifier {
        Notifier(Arc::clone(&self.event))
    }

    pub(crate) fn wait(&mut self, timeout: Duration) -> Heard {
        if self.deaf {
            return self.listen_anew();
        }
        let until = clock::instant() + timeout;
        loop {
            match self.poll(until) {
                Ok((false, false)) => {
                    if self.missed {
                        self.complete();
                    }
                    return Heard::Nothing;
                }
                Ok((true, _)) => {
                    // A counter that is read is zero again.
                    let _ = io::read(&*self.event, &mut [0_u8; 8]);
                    return Heard::Rung;
                }
                Ok((false, true)) if self.ours() => return Heard::Written,
                // Another file of the folder; or a signal.
                Ok((false, true)) | Err(io::Errno::INTR) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot wait for file system events");
                    std::thread::sleep(timeout);
                    return Heard::Nothing;
                }
            }
        }
    }

    pub(crate) fn wait_for_ring(&mut self, timeout: Duration) -> Heard {
        if self.deaf || timeout <= DEAF_AFTER {
            return self.ring_within(timeout);
        }
        if self.ring_within(DEAF_AFTER) == Heard::Rung {
            return Heard::Rung;
        }
        self.be_deaf();
        self.ring_within(timeout.saturating_sub(DEAF_AFTER))
    }

    fn ring_within(&self, timeout: Duration) -> Heard {
        let until = clock::instant() + timeout;
        loop {
            let mut fds = [PollFd::new(&*self.event, PollFlags::IN)];
            match poll(&mut fds, Some(&left(until))) {
                Ok(0) => return Heard::Nothing,
                Ok(_) => {
                    let _ = io::read(&*self.event, &mut [0_u8; 8]);
                    return Heard::Rung;
                }
                Err(io::Errno::INTR) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot wait for a notification");
                    std::thread::sleep(timeout);
                    return Heard::Nothing;
                }
            }
        }
    }

    /// Whether somebody has rung, and whether the watch has something to say.
    pub(crate) fn poll(&self, until: Instant) -> io::Result<(bool, bool)> {
        let mut fds = [PollFd::new(&*self.event, PollFlags::IN), PollFd::new(&self.watch, PollFlags::IN)];
        poll(&mut fds, Some(&left(until)))?;
        Ok((!fds[0].revents().is_empty(), !fds[1].revents().is_empty()))
    }

    /// Reads what the watch has to say; whether any of it is about our files, or may be.
    pub(crate) fn ours(&mut self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); BUFFER];
        let mut told = inotify::Reader::new(&self.watch, &mut buffer);
        let (mut ours, mut renamed) = (false, Vec::new());
        while let Ok(event) = told.next() {
            if event.events().contains(ReadFlags::IGNORED) {
                self.files.retain(|file| *file != event.wd());
            }
            // Without a name it is about one of our files, the folder itself, or the queue has run over.
            let Some(name) = event.file_name() else {
                ours = true;
                continue;
            };
            let Some(name) = self.names.iter().position(|one| one.as_bytes() == name.to_bytes()) else { continue };
            renamed.push(name);
        }
        // Another file has the name now. What was written before it is watched is found by looking.
        for name in renamed {
            ours = true;
            if let Err(error) = self.watch(name) {
                tracing::debug!(%error, "cannot watch a file");
            }
        }
        ours
    }
}

fn left(until: Instant) -> Timespec {
    let left = until.saturating_duration_since(clock::instant());
    Timespec { tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX), tv_nsec: left.subsec_nanos().into() }
}

/// Ends a wait from another thread.
#[derive(Clone)]
pub(crate) struct Notifier(Arc<OwnedFd>);

impl Notifier {
    pub(crate) fn notify(&self) {
        // Fails only when the counter is full, and then the wait ends anyway.
        let _ = io::write(&self.0, &1_u64.to_ne_bytes());
    }
}
