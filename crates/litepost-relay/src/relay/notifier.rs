//! Tells subscribers when a database's files are written to.
//!
//! One watcher serves all databases, since a user has few of them (`fs.inotify.max_user_instances`). It watches directories and
//! never opens a database, its -wal or its -shm, because closing them would drop SQLite's locks. Invariant: a notification is
//! only a hint; subscribers also poll, so a file system without notifications is slow but never stuck.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use litepost_engine::{HintSubscription, IDLE_POLL, WriteHint};
use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher, WatcherKind};
use parking_lot::{Mutex, MutexGuard};

/// The subscribers by directory, then by file name.
#[derive(Default)]
struct WatchSubscribers(HashMap<PathBuf, HashMap<OsString, Vec<WriteHint>>>);

#[derive(Default)]
pub(super) struct FileNotifier {
    subscribers: Arc<Mutex<WatchSubscribers>>,
    watcher: OnceLock<Mutex<Option<RecommendedWatcher>>>,
    /// The identity of each watched directory: one that is created again needs a new watch. Locked for a whole
    /// change of the watches; `subscribers` is not, since the watcher's thread needs it to answer.
    watched_directories: Mutex<HashMap<PathBuf, Option<String>>>,
    watch_failure_logged: OnceLock<()>,
}

struct FileWatch {
    notifier: Arc<FileNotifier>,
    directory: PathBuf,
    file_names: [OsString; 3],
    hint: WriteHint,
}

impl FileNotifier {
    /// Calls `hint` whenever the database at `path` may have been written to, until the subscription is dropped. A path
    /// without a file name gets an empty subscription.
    pub(super) fn watch(self: &Arc<Self>, path: &Path, hint: WriteHint) -> HintSubscription {
        let Some((directory, file_names)) = locate_database_files(path) else { return Box::new(()) };

        let mut watched_directories = self.watched_directories.lock();
        for name in &file_names {
            let mut subscribers = self.subscribers.lock();
            let hints_by_file = subscribers.0.entry(directory.clone()).or_default();
            hints_by_file.entry(name.clone()).or_default().push(Arc::clone(&hint));
        }

        // A directory that was deleted and created again has another identity, and needs a new watch.
        let identity = litepost::incarnation::mark_of(&directory);
        let previous_identity = watched_directories.insert(directory.clone(), identity.clone());
        if previous_identity != Some(identity)
            && let Some(watcher) = self.watcher().as_mut()
            && let Err(error) = watcher.watch(&directory, RecursiveMode::NonRecursive)
            && self.watch_failure_logged.set(()).is_ok()
        {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "cannot watch the directory; polling for commits every {IDLE_POLL:?}");
        }

        Box::new(FileWatch { notifier: Arc::clone(self), directory, file_names, hint })
    }

    /// Whether every write has a notification, so that polling is only a precaution.
    pub(super) fn is_reliable(&self) -> bool {
        cfg!(target_os = "linux") && self.watch_failure_logged.get().is_none() && self.watcher().is_some()
    }

    fn watcher(&self) -> MutexGuard<'_, Option<RecommendedWatcher>> {
        self.watcher.get_or_init(|| Mutex::new(start_watcher(Arc::clone(&self.subscribers)))).lock()
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        let mut watched_directories = self.notifier.watched_directories.lock();
        let was_last_subscriber =
            self.notifier.subscribers.lock().remove(&self.directory, &self.file_names, &self.hint);

        if was_last_subscriber {
            watched_directories.remove(&self.directory);
            if let Some(watcher) = self.notifier.watcher().as_mut() {
                // The directory may be gone.
                let _ = watcher.unwatch(&self.directory);
            }
        }
    }
}

impl WatchSubscribers {
    /// Unsubscribes `hint` from these files. Returns true if the directory has no subscriber left.
    fn remove(&mut self, directory: &Path, file_names: &[OsString], hint: &WriteHint) -> bool {
        let Some(hints_by_file) = self.0.get_mut(directory) else { return false };
        for name in file_names {
            let Some(hints) = hints_by_file.get_mut(name) else { continue };
            hints.retain(|other_hint| !Arc::ptr_eq(other_hint, hint));
            if hints.is_empty() {
                hints_by_file.remove(name);
            }
        }

        hints_by_file.is_empty() && self.0.remove(directory).is_some()
    }

    /// Calls the subscribers of the files that `event` concerns.
    fn notify_of(&self, event: &Event) {
        // Reading the file must not wake its reader again.
        if matches!(event.kind, EventKind::Access(_)) {
            return;
        }

        // The system's queue has overflowed, so any file may have changed.
        if event.need_rescan() {
            return self.0.values().flat_map(HashMap::values).flatten().for_each(|hint| hint());
        }

        let hints_for_path = |path: &PathBuf| self.0.get(path.parent()?)?.get(path.file_name()?);
        event.paths.iter().filter_map(hints_for_path).flatten().for_each(|hint| hint());
    }
}

/// Starts the file system watcher. Returns `None` if the system has no usable one; subscribers then only poll.
fn start_watcher(subscribers: Arc<Mutex<WatchSubscribers>>) -> Option<RecommendedWatcher> {
    // kqueue opens the files that it watches. Another crate in the same program can select it on macOS.
    if RecommendedWatcher::kind() == WatcherKind::Kqueue {
        return None;
    }

    let watcher = notify::recommended_watcher(move |event: notify::Result<Event>| {
        if let Ok(event) = event {
            subscribers.lock().notify_of(&event);
        }
    });
    watcher
        .inspect_err(|error| {
            tracing::warn!(%error, "file system notifications are unavailable; polling for commits every {IDLE_POLL:?}");
        })
        .ok()
}

/// The directory in which SQLite writes the database at `path`, and the names of the database, its -wal and -journal.
fn locate_database_files(path: &Path) -> Option<(PathBuf, [OsString; 3])> {
    let absolute_path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // SQLite writes beside the target of a symbolic link.
    let real_path = std::fs::canonicalize(&absolute_path).unwrap_or(absolute_path);

    let database_name = real_path.file_name()?;
    let directory = real_path.parent()?.to_owned();
    let with_suffix = |suffix| litepost::location::beside(database_name.as_ref(), suffix).into();
    Some((directory, ["", "-wal", "-journal"].map(with_suffix)))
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
        assert!(notifier.watched_directories.lock().is_empty() && notifier.subscribers.lock().0.is_empty());

        let _again = subscribe("a.db");
        write("a.db-wal");
        while hints.recv_timeout(Duration::from_secs(60)).unwrap() != "a.db" {}
    }
}
