//! `litepost run --watch`: requests a reload when the configuration, its `.env` or a handler's code has changed.
//!
//! It polls, which also works in a container's mounts and needs no watch for each directory. Invariant: only source files count, so
//! the databases, logs and other output of a handler cause no reload.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use litepost_relay::config::Config;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clock;
use crate::failure::CommandError;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Editors and `git checkout` write in several steps, so a reload waits until nothing has changed for this long.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(100);
/// In a large project, polling takes at most one part in this many of the time.
const IDLE_FACTOR: u32 = 10;
const SOURCE_EXTENSIONS: [&str; 9] = ["py", "js", "mjs", "cjs", "jsx", "ts", "mts", "cts", "tsx"];
const DEPENDENCY_DIRECTORIES: [&str; 3] = ["node_modules", "__pycache__", "site-packages"];
/// These mark a virtual environment, or a cache such as Cargo's `target`.
const SKIP_MARKER_FILES: [&str; 2] = ["pyvenv.cfg", "CACHEDIR.TAG"];

/// The time of modification and the size of each file.
type WatchedFileStamps = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;
/// The files of each watched path.
type WatchScan = BTreeMap<PathBuf, WatchedFileStamps>;

pub(super) struct CodeWatcher {
    state: Arc<CodeWatcherState>,
}

#[derive(Default)]
struct CodeWatcherState {
    paths: Mutex<BTreeSet<PathBuf>>,
    change_notifier: Notify,
}

impl CodeWatcher {
    /// Records the current state of the files, and polls them from now on. Unless `is_enabled`, it reports no change.
    pub(super) fn new(config: &Config, is_enabled: bool) -> Result<Self, CommandError> {
        let watcher = Self { state: Arc::default() };
        if is_enabled {
            watcher.watch_config(config);
            let first_scan = watcher.state.scan_files();
            let state = Arc::downgrade(&watcher.state);
            tracing::info!(
                files = first_scan.values().map(WatchedFileStamps::len).sum::<usize>(),
                "watching the configuration and code"
            );

            let spawn_result =
                std::thread::Builder::new().name("watch".into()).spawn(move || poll_for_changes(&state, first_scan));
            spawn_result.map_err(|error| {
                CommandError::unexpected(format!("cannot watch files: {error}"), "check the process limits")
            })?;
        }
        Ok(watcher)
    }

    /// Watches the files of this configuration instead of the previous one's.
    pub(super) fn watch_config(&self, config: &Config) {
        let destinations = config.apps.iter().flat_map(|app| &app.destinations);
        let code_directories = destinations.flat_map(|destination| destination.factory.capabilities().code.to_vec());
        // Without `.`, so that one directory is scanned once.
        let code_directories = code_directories.map(|directory| std::path::absolute(&directory).unwrap_or(directory));

        let paths = code_directories.chain(config.source.path.clone()).chain([config.folder.join(".env")]).collect();
        *self.state.paths.lock() = paths;
    }

    /// Completes when a file has changed since the last call.
    pub(super) async fn wait_for_change(&self) {
        self.state.change_notifier.notified().await;
    }
}

impl CodeWatcherState {
    fn scan_files(&self) -> WatchScan {
        let paths = self.paths.lock().clone();
        paths.into_iter().map(|path| (path.clone(), read_file_stamps(path))).collect()
    }
}

/// Scans the files until the watcher is dropped. Editors write in several steps, so a change is reported only when a
/// later scan finds no further one.
fn poll_for_changes(state: &Weak<CodeWatcherState>, mut previous_scan: WatchScan) {
    let mut interval = POLL_INTERVAL;
    let mut first_changed_file = None;
    loop {
        std::thread::sleep(interval);
        let Some(state) = state.upgrade() else { return };

        let scan_started_at = clock::start();
        let current_scan = state.scan_files();
        // A large project is scanned less often.
        interval = POLL_INTERVAL.max(scan_started_at.elapsed() * IDLE_FACTOR);

        let changed_paths = changed_files(&previous_scan, &current_scan);
        // Python could miss a quick edit and keep using its cached bytecode.
        for file in &changed_paths {
            remove_bytecode(file);
        }

        if let Some(file) = changed_paths.first() {
            first_changed_file.get_or_insert_with(|| file.display().to_string());
            interval = DEBOUNCE_INTERVAL;
        } else if let Some(file) = first_changed_file.take() {
            tracing::info!(file, "a watched file has changed; reloading");
            state.change_notifier.notify_one();
        }
        previous_scan = current_scan;
    }
}

/// The files that were written, added or removed. A path that a reload has just added has no changes.
fn changed_files<'a>(before: &'a WatchScan, after: &'a WatchScan) -> Vec<&'a PathBuf> {
    let stamp_pairs = after.iter().filter_map(|(path, new_stamps)| Some((before.get(path)?, new_stamps)));
    stamp_pairs
        .flat_map(|(old_stamps, new_stamps)| {
            old_stamps.keys().chain(new_stamps.keys()).filter(|file| old_stamps.get(*file) != new_stamps.get(*file))
        })
        .collect()
}

/// The modification time and size of the file at `path`, or of each source file below that directory.
fn read_file_stamps(path: PathBuf) -> WatchedFileStamps {
    let mut stamps = WatchedFileStamps::new();
    let mut pending_paths = vec![path];
    let mut visited_link_targets = BTreeSet::new();

    while let Some(path) = pending_paths.pop() {
        let Ok(metadata) = path.metadata() else { continue };
        if !metadata.is_dir() {
            stamps.insert(path, (metadata.modified().ok(), metadata.len()));
            continue;
        }

        for entry in path.read_dir().into_iter().flatten().flatten() {
            let Ok(file_type) = entry.file_type() else { continue };
            let path = entry.path();
            let is_directory = file_type.is_dir() || (file_type.is_symlink() && path.is_dir());
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            let should_visit = if is_hidden {
                false
            } else if is_directory {
                // Links can form a cycle, so each target is entered once.
                has_own_code(&path)
                    && (file_type.is_dir()
                        || path.canonicalize().is_ok_and(|target| visited_link_targets.insert(target)))
            } else {
                path.extension().is_some_and(|extension| {
                    SOURCE_EXTENSIONS.iter().any(|source_extension| extension == *source_extension)
                })
            };
            pending_paths.extend(should_visit.then_some(path));
        }
    }
    stamps
}

/// False for a directory of dependencies, a virtual environment or a cache.
fn has_own_code(directory: &Path) -> bool {
    !DEPENDENCY_DIRECTORIES.iter().any(|name| directory.ends_with(name))
        && !SKIP_MARKER_FILES.iter().any(|marker| directory.join(marker).exists())
}

/// Deletes the cached bytecode of a Python file. Python compares the two by size and whole seconds, so it can miss a
/// quick edit.
fn remove_bytecode(file: &Path) {
    let Some(name) = file.file_name().and_then(|name| name.to_str()?.strip_suffix(".py")) else { return };
    let prefix = format!("{name}.");
    for cache_entry in file.with_file_name("__pycache__").read_dir().into_iter().flatten().flatten() {
        if cache_entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()) {
            // If it stays, Python's own comparison applies.
            let _ = std::fs::remove_file(cache_entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_projects_own_source_files_are_watched() {
        let project = tempfile::tempdir().unwrap();
        let watched = ["mail.py", "shop/tasks/__init__.py", "src/mail.ts"];
        let others =
            ["shop.db", "out.json", ".#mail.py", ".git/a.py", "node_modules/a.js", "env/pyvenv.cfg", "env/a.py"];
        for path in watched.iter().chain(&others).map(|name| project.path().join(name)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let found: Vec<PathBuf> = read_file_stamps(project.path().into()).into_keys().collect();
        assert_eq!(found, watched.map(|name| project.path().join(name)));
        #[cfg(unix)]
        {
            std::os::unix::fs::symlink(project.path(), project.path().join("cycle")).unwrap();
            assert_eq!(read_file_stamps(project.path().into()).len(), 2 * watched.len());
        }
    }
}
