//! `litepost run --watch`: requests a reload when the configuration, its `.env` or a handler's code has changed.
//!
//! It polls, which also works in a container's mounts and needs no watch for each directory. Invariant: only source files count, so
//! the databases, logs and other output of a handler cause no reload.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use litepost_relay::config::Config;
use tokio::sync::Notify;

use crate::clock;
use crate::failure::CommandError;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Editors and `git checkout` write in several steps, so a reload waits until nothing has changed for this long.
const QUIET: Duration = Duration::from_millis(100);
/// In a large project, polling takes at most one part in this many of the time.
const IDLE_FACTOR: u32 = 10;
const EXTENSIONS: [&str; 9] = ["py", "js", "mjs", "cjs", "jsx", "ts", "mts", "cts", "tsx"];
const SKIPPED: [&str; 3] = ["node_modules", "__pycache__", "site-packages"];
/// These mark a virtual environment, or a cache such as Cargo's `target`.
const SKIP_MARKERS: [&str; 2] = ["pyvenv.cfg", "CACHEDIR.TAG"];

/// The time of modification and the size of each file.
type WatchedFileStamps = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;
/// The files of each watched path.
type WatchScan = BTreeMap<PathBuf, WatchedFileStamps>;

pub(super) struct CodeWatcher {
    shared: Arc<CodeWatcherState>,
}

#[derive(Default)]
struct CodeWatcherState {
    paths: Mutex<BTreeSet<PathBuf>>,
    changed: Notify,
}

impl CodeWatcher {
    /// Records the current state of the files, and polls them from now on. Unless `is_enabled`, it reports no change.
    pub(super) fn new(config: &Config, is_enabled: bool) -> Result<Self, CommandError> {
        let watch = Self { shared: Arc::default() };
        if is_enabled {
            watch.follow(config);
            let (known, shared) = (watch.shared.scan(), Arc::downgrade(&watch.shared));
            tracing::info!(
                files = known.values().map(WatchedFileStamps::len).sum::<usize>(),
                "watching the configuration and code"
            );
            let started = std::thread::Builder::new().name("watch".into()).spawn(move || poll(&shared, known));
            started.map_err(|error| {
                CommandError::unexpected(format!("cannot watch files: {error}"), "check the process limits")
            })?;
        }
        Ok(watch)
    }

    /// Watches the files of this configuration instead of the previous one's.
    pub(super) fn follow(&self, config: &Config) {
        let destinations = config.apps.iter().flat_map(|app| &app.destinations);
        let code = destinations.flat_map(|destination| destination.factory.extra_settings().code.to_vec());
        // Without `.`, so that one directory is scanned once.
        let code = code.map(|directory| std::path::absolute(&directory).unwrap_or(directory));
        let paths = code.chain(config.source.path.clone()).chain([config.folder.join(".env")]).collect();
        *self.shared.paths.lock().unwrap_or_else(PoisonError::into_inner) = paths;
    }

    /// Completes when a file has changed since the last call.
    pub(super) async fn changed(&self) {
        self.shared.changed.notified().await;
    }
}

impl CodeWatcherState {
    fn scan(&self) -> WatchScan {
        let paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone();
        paths.into_iter().map(|path| (path.clone(), files_of(path))).collect()
    }
}

fn poll(shared: &Weak<CodeWatcherState>, mut known: WatchScan) {
    let (mut pause, mut first_change) = (POLL_INTERVAL, None);
    loop {
        std::thread::sleep(pause);
        let (Some(shared), began) = (shared.upgrade(), clock::start()) else { return };
        let found = shared.scan();
        pause = POLL_INTERVAL.max(began.elapsed() * IDLE_FACTOR);
        let changed = changes(&known, &found);
        for file in &changed {
            remove_bytecode(file);
        }
        if let Some(file) = changed.first() {
            first_change.get_or_insert_with(|| file.display().to_string());
            pause = QUIET;
        } else if let Some(file) = first_change.take() {
            tracing::info!(file, "a watched file has changed; reloading");
            shared.changed.notify_one();
        }
        known = found;
    }
}

/// The files that were written, added or removed. A path that a reload has just added has no changes.
fn changes<'a>(before: &'a WatchScan, after: &'a WatchScan) -> Vec<&'a PathBuf> {
    let pairs = after.iter().filter_map(|(path, new)| Some((before.get(path)?, new)));
    pairs.flat_map(|(old, new)| old.keys().chain(new.keys()).filter(|file| old.get(*file) != new.get(*file))).collect()
}

/// A file itself, or the source files below a directory.
fn files_of(path: PathBuf) -> WatchedFileStamps {
    let (mut files, mut pending, mut links) = (WatchedFileStamps::new(), vec![path], BTreeSet::new());
    while let Some(path) = pending.pop() {
        let Ok(metadata) = path.metadata() else { continue };
        if !metadata.is_dir() {
            files.insert(path, (metadata.modified().ok(), metadata.len()));
            continue;
        }
        for entry in path.read_dir().into_iter().flatten().flatten() {
            let (Ok(kind), path) = (entry.file_type(), entry.path()) else { continue };
            let is_directory = kind.is_dir() || (kind.is_symlink() && path.is_dir());
            let is_wanted = if entry.file_name().as_encoded_bytes().starts_with(b".") {
                false
            } else if is_directory {
                // Links can form a cycle, so each target is entered once.
                has_own_code(&path) && (kind.is_dir() || path.canonicalize().is_ok_and(|target| links.insert(target)))
            } else {
                path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
            };
            pending.extend(is_wanted.then_some(path));
        }
    }
    files
}

fn has_own_code(directory: &Path) -> bool {
    !SKIPPED.iter().any(|name| directory.ends_with(name))
        && !SKIP_MARKERS.iter().any(|marker| directory.join(marker).exists())
}

/// Python compares a file with its cached bytecode by size and whole seconds, so it can miss a quick edit.
fn remove_bytecode(file: &Path) {
    let Some(name) = file.file_name().and_then(|name| name.to_str()?.strip_suffix(".py")) else { return };
    let prefix = format!("{name}.");
    for cached in file.with_file_name("__pycache__").read_dir().into_iter().flatten().flatten() {
        if cached.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()) {
            // If it stays, Python's own comparison applies.
            let _ = std::fs::remove_file(cached.path());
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
        let found: Vec<PathBuf> = files_of(project.path().into()).into_keys().collect();
        assert_eq!(found, watched.map(|name| project.path().join(name)));
        #[cfg(unix)]
        {
            std::os::unix::fs::symlink(project.path(), project.path().join("cycle")).unwrap();
            assert_eq!(files_of(project.path().into()).len(), 2 * watched.len());
        }
    }
}
