//! Tells subscribers when a database's files are written to.
//!
//! One watcher serves all databases, since a user has few of them (`fs.inotify.max_user_instances`). It watches directories and
//! never opens a database, its -wal or its -shm, because closing them would drop SQLite's locks. Invariant: a notification is
//! only a hint; subscribers also poll, so a file system without notifications is slow but never stuck.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use litepost_engine::{HintSubscription, IDLE_POLL, WriteHint};
use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher, WatcherKind};

/// The subscribers by directory, then by file name.
#[derive(Default)]
struct WatchSubscribers(HashMap<PathBuf, HashMap<OsString, Vec<WriteHint>>>);

#[derive(Default)]
pub(super) struct FileNotifier {
    routes: Arc<Mutex<WatchSubscribers>>,
    watcher: OnceLock<Mutex<Option<RecommendedWatcher>>>,
    /// The identity of each watched directory: one that is created again needs a new watch. Locked for a whole change of the
    /// watches; `routes` is not, since the watcher's thread needs it to answer.
    watched: Mutex<HashMap<PathBuf, Option<String>>>,
    warned: OnceLock<()>,
}

struct FileWatch {
    notifier: Arc<FileNotifier>,
    directory: PathBuf,
    names: [OsString; 3],
    hint: WriteHint,
}

impl FileNotifier {
    /// Calls `hint` whenever the database at `path` may have been written to.
    pub(super) fn watch(self: &Arc<Self>, path: &Path, hint: WriteHint) -> HintSubscription {
        let Some((directory, names)) = place(path) else { return Box::new(()) };
        let mut watched = lock(&self.watched);
        for name in &names {
            let mut routes = lock(&self.routes);
            routes.0.entry(directory.clone()).or_default().entry(name.clone()).or_default().push(Arc::clone(&hint));
        }
        let mark = litepost::incarnation::mark_of(&directory);
        if watched.insert(directory.clone(), mark.clone()) != Some(mark)
            && let Some(watcher) = self.watcher().as_mut()
            && let Err(error) = watcher.watch(&directory, RecursiveMode::NonRecursive)
            && self.warned.set(()).is_ok()
        {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "cannot watch the directory; polling for commits every {IDLE_POLL:?}");
        }
        Box::new(FileWatch { notifier: Arc::clone(self), directory, names, hint })
    }

    /// Whether every write has a notification, so that polling is only a precaution.
    pub(super) fn is_reliable(&self) -> bool {
        cfg!(target_os = "linux") && self.warned.get().is_none() && self.watcher().is_some()
    }

    fn watcher(&self) -> MutexGuard<'_, Option<RecommendedWatcher>> {
        lock(self.watcher.get_or_init(|| Mutex::new(start(Arc::clone(&self.routes)))))
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        let mut watched = lock(&self.notifier.watched);
        if lock(&self.notifier.routes).remove(&self.directory, &self.names, &self.hint) {
            watched.remove(&self.directory);
            if let Some(watcher) = self.notifier.watcher().as_mut() {
                // The directory may be gone.
                let _ = watcher.unwatch(&self.directory);
            }
        }
    }
}

impl WatchSubscribers {
    /// True if the directory has no subscriber left.
    fn remove(&mut self, directory: &Path, names: &[OsString], hint: &WriteHint) -> bool {
        let Some(files) = self.0.get_mut(directory) else { return false };
        for name in names {
            let Some(hints) = files.get_mut(name) else { continue };
            hints.retain(|other| !Arc::ptr_eq(other, hint));
            if hints.is_empty() {
                files.remove(name);
            }
        }
        files.is_empty() && self.0.remove(directory).is_some()
    }

    fn route(&self, event: &Event) {
        // Reading the file must not wake its reader again.
        if matches!(event.kind, EventKind::Access(_)) {
            return;
        }
        // The system's queue has overflowed.
        if event.need_rescan() {
            return self.0.values().flat_map(HashMap::values).flatten().for_each(|hint| hint());
        }
        let hints = |path: &PathBuf| self.0.get(path.parent()?)?.get(path.file_name()?);
        event.paths.iter().filter_map(hints).flatten().for_each(|hint| hint());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where the system offers no watcher, subscribers only poll.
fn start(routes: Arc<Mutex<WatchSubscribers>>) -> Option<RecommendedWatcher> {
    // kqueue opens the files that it watches. Another crate in the same program can select it on macOS.
    if RecommendedWatcher::kind() == WatcherKind::Kqueue {
        return None;
    }
    let watcher = notify::recommended_watcher(move |event: notify::Result<Event>| {
        if let Ok(event) = event {
            lock(&routes).route(&event);
        }
    });
    watcher
        .inspect_err(|error| {
            tracing::warn!(%error, "file system notifications are unavailable; polling for commits every {IDLE_POLL:?}");
        })
        .ok()
}

/// Where SQLite writes for the database at `path`: the folder, and the names of the database, its -wal and its -journal.
fn place(path: &Path) -> Option<(PathBuf, [OsString; 3])> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // Symbolic links: SQLite writes beside the file they lead to.
    let real = std::fs::canonicalize(&absolute).unwrap_or(absolute);
    let name = real.file_name()?;
    Some((
        real.parent()?.to_owned(),
        ["", "-wal", "-journal"].map(|suffix| litepost::location::beside(name.as_ref(), suffix).into()),
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_write_reaches_the_subscribers_of_its_database_until_they_unsubscribe() {
        let folder = tempfile::tempdir().unwrap();
        let (notifier, (send, hints)) = (Arc::<FileNotifier>::default(), mpsc::channel());
        let subscribe = |name: &'static str| {
            let send = send.clone();
            notifier.watch(&folder.path().join(name), Arc::new(move || send.send(name).unwrap_or_default()))
        };
        let write = |name| std::fs::write(folder.path().join(name), "x").unwrap();
        let (first, second) = (subscribe("a.db"), subscribe("b.db"));
        drop(first);
        ["other.log", "a.db-wal", "b.db-wal"].into_iter().for_each(write);
        assert_eq!(hints.recv_timeout(Duration::from_secs(60)), Ok("b.db"));
        drop(second);
        assert!(lock(&notifier.watched).is_empty() && lock(&notifier.routes).0.is_empty());

        let _again = subscribe("a.db");
        write("a.db-wal");
        while hints.recv_timeout(Duration::from_secs(60)).unwrap() != "a.db" {}
    }
}
