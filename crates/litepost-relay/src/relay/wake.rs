//! Wakes a reader when another process commits.
//!
//! Used by the reader threads. On Linux the first few of them watch for themselves; for the others one watch serves all
//! files, since a system has few watches (`fs.inotify.max_user_instances`). A watch is on the directory and never opens
//! the database, its -wal or its -shm (closing them would drop SQLite's locks). Invariant: a wake is only a hint; readers
//! look for themselves, and look again every [`SAFETY_POLL`] when no hint comes, so a file system without notifications
//! is slow, never stuck.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher, WatcherKind};

use super::bell::{Bell, Told};
pub(super) use crate::platform::SAFETY_POLL;
use crate::platform::Watching;

/// Readers that watch for themselves: a part of the 128 watches that a user has for everything.
const OWN_WATCHES: usize = 16;

/// A callback, for as long as its owner lives.
type Hint = (Weak<()>, Box<dyn Fn() + Send>);

#[derive(Default)]
struct Routes {
    /// By directory, then by file name: the database, its -wal and its -journal.
    directories: HashMap<PathBuf, HashMap<OsString, Vec<Hint>>>,
    /// The identity of each watched directory: one that is created again needs a new watch.
    marks: HashMap<PathBuf, Option<String>>,
}

/// The watches of one process.
pub(super) struct Wakes {
    routes: Arc<Mutex<Routes>>,
    /// The one for all; made when it is needed, and `None` inside where the system offers none.
    watcher: OnceLock<Mutex<Option<RecommendedWatcher>>>,
    /// One for each reader that watches for itself, as long as it lives.
    own: Mutex<Vec<Weak<()>>>,
    alive: Arc<()>,
}

impl Wakes {
    /// No watch yet.
    pub(super) fn new() -> Self {
        Self { routes: Arc::default(), watcher: OnceLock::new(), own: Mutex::default(), alive: Arc::default() }
    }

    /// The bell of a reader of the database at `path`, and what it has to keep as long.
    pub(super) fn bell(&self, path: &Path) -> (Bell, Arc<()>) {
        let alive = Arc::new(());
        if let Some(bell) = self.own_watch(path, &alive) {
            return (bell, alive);
        }
        let told = Arc::<Told>::default();
        let bell = Bell::Told(Arc::clone(&told));
        self.watch_while(path, &alive, move || told.written());
        (bell, alive)
    }

    fn own_watch(&self, path: &Path, alive: &Arc<()>) -> Option<Bell> {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        own.retain(|reader| reader.strong_count() > 0);
        if own.len() >= OWN_WATCHES {
            return None;
        }
        let (directory, names) = place(path)?;
        // The system may have no watch left: the one for all serves this reader, too.
        let watching = Watching::new(&directory, names.into()).ok()?;
        own.push(Arc::downgrade(alive));
        Some(Bell::Watching(watching))
    }

    /// Calls `hint` whenever the database at `path` may have been written to. `hint` must be quick.
    pub(super) fn watch(&self, path: &Path, hint: impl Fn() + Send + Clone + 'static) {
        self.watch_while(path, &self.alive, hint);
    }

    /// As [`Wakes::watch`], until `owner` is dropped.
    pub(super) fn watch_while(&self, path: &Path, owner: &Arc<()>, hint: impl Fn() + Send + Clone + 'static) {
        let Some((directory, names)) = place(path) else { return };
        let mark = litepost::incarnation::mark_of(&directory);
        let known = {
            let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
            let known = routes.marks.insert(directory.clone(), mark.clone()) == Some(mark);
            let files = routes.directories.entry(directory.clone()).or_default();
            for name in names {
                let hints = files.entry(name).or_default();
                hints.retain(|(owner, _)| owner.strong_count() > 0);
                hints.push((Arc::downgrade(owner), Box::new(hint.clone())));
            }
            known
        };
        if known {
            return;
        }
        let watcher = self.watcher.get_or_init(|| Mutex::new(start(Arc::clone(&self.routes))));
        if let Some(watcher) = watcher.lock().unwrap_or_else(PoisonError::into_inner).as_mut()
            && let Err(error) = watcher.watch(&directory, RecursiveMode::NonRecursive)
        {
            tracing::warn!(directory = %directory.display(), %error, "cannot watch the directory; polling for commits every {SAFETY_POLL:?}");
        }
    }
}

impl Routes {
    fn route(&self, event: &Event) {
        // Reading the file ourselves must not wake us again.
        if matches!(event.kind, EventKind::Access(_)) {
            return;
        }
        for path in &event.paths {
            let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { continue };
            if let Some(hints) = self.directories.get(directory).and_then(|files| files.get(name)) {
                for (_, hint) in hints.iter().filter(|(owner, _)| owner.strong_count() > 0) {
                    hint();
                }
            }
        }
    }
}

/// Starts the watch for all. Where the system offers none, the safety poll is all there is, and a warning says so.
fn start(routes: Arc<Mutex<Routes>>) -> Option<RecommendedWatcher> {
    // kqueue opens the files that it watches. Another crate in the same program can select it on macOS.
    if RecommendedWatcher::kind() == WatcherKind::Kqueue {
        return None;
    }
    let watcher = notify::recommended_watcher(move |event: notify::Result<Event>| {
        if let Ok(event) = event {
            routes.lock().unwrap_or_else(PoisonError::into_inner).route(&event);
        }
    });
    watcher
        .inspect_err(|error| {
            tracing::warn!(%error, "file system notifications are unavailable; polling for commits every {SAFETY_POLL:?}");
        })
        .ok()
}

/// Where SQLite writes for the database at `path`: the folder, and the names of the database, its -wal and its -journal.
fn place(path: &Path) -> Option<(PathBuf, [OsString; 3])> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // Symbolic links: SQLite writes beside the file they lead to.
    let real = std::fs::canonicalize(&absolute).unwrap_or(absolute);
    let name = real.file_name()?;
    Some((real.parent()?.to_owned(), ["", "-wal", "-journal"].map(|suffix| with_suffix(name, suffix))))
}

fn with_suffix(name: &OsStr, suffix: &str) -> OsString {
    let mut name = name.to_owned();
    name.push(suffix);
    name
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::super::bell::Heard;
    use super::*;

    #[test]
    fn a_write_beside_the_database_is_a_hint_and_one_elsewhere_is_none() {
        let folder = tempfile::tempdir().unwrap();
        let (send, hints) = mpsc::channel();
        let wakes = Wakes::new();
        wakes.watch(&folder.path().join("shop.db"), move || {
            let _ = send.send(());
        });
        std::fs::write(folder.path().join("other.log"), "x").unwrap();
        assert!(hints.recv_timeout(Duration::from_millis(200)).is_err(), "another file is none of our business");
        std::fs::write(folder.path().join("shop.db-wal"), "x").unwrap();
        hints.recv_timeout(Duration::from_secs(10)).unwrap();
    }
    #[test]
    fn only_some_readers_watch_for_themselves_and_every_one_hears_of_a_write() {
        let folder = tempfile::tempdir().unwrap();
        let wakes = Wakes::new();
        let readers = OWN_WATCHES + 2;
        let mut bells: Vec<_> = (0..readers).map(|n| wakes.bell(&folder.path().join(format!("{n}.db")))).collect();
        let own = |bells: &[(Bell, Arc<()>)]| bells.iter().filter(|(bell, _)| !matches!(bell, Bell::Told(_))).count();
        if cfg!(target_os = "linux") {
            assert_eq!(own(&bells), OWN_WATCHES);
        }
        for (n, (bell, _)) in bells.iter_mut().enumerate() {
            std::fs::write(folder.path().join(format!("{n}.db-wal")), "x").unwrap();
            assert_eq!(bell.wait(Duration::from_secs(10)), Heard::Written, "{n}");
        }
        // A reader that has ended makes room for another.
        bells.remove(0);
        bells.push(wakes.bell(&folder.path().join("more.db")));
        if cfg!(target_os = "linux") {
            assert_eq!(own(&bells), OWN_WATCHES);
        }
    }
}
