//! Notices that an open database was deleted or replaced, and keeps its -wal and -shm from the new file.
//!
//! SQLite finds a journal by name, so a connection to the old file could write to the new file's journal. The reader and the
//! writer therefore ask before they use theirs. Closing is safe: SQLite neither checkpoints nor deletes for a file that has
//! moved. The same question ends the use of a database that another process has opened with a different -wal and -shm.
//! Invariant: only a -wal and -shm that belong to the old file are touched.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use litepost::ownership::wal_files;
use litepost::platform::{self, FileId, file_id};
use litepost::wal_sharing::{self, WalConflictWatch};
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use crate::stores::stamps::{FileStamp, stamp};

/// How long a name must stay vacant before its -wal is set aside, so that `mv acme.db* archive/` can finish.
const VACANT_FOR: Duration = Duration::from_secs(2);
const VACANCY_CHECKS: u32 = 20;
/// Relays notice a move at the same moment. Each waits for a random part of this, so that one finds itself alone.
const STAGGER_MAX: Duration = Duration::from_millis(250);

/// The threads of [`OpenFile::clear_wal_if_vacant`]. They outlive the task of a file that has left its pattern.
static WAL_CLEANUP_THREADS: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Waits for the threads that set aside the -wal files of moved databases. Blocks.
pub(super) fn join_wal_cleanup_threads() {
    let threads = std::mem::take(&mut *WAL_CLEANUP_THREADS.lock());
    for thread in threads {
        let _ = thread.join();
    }
}

/// The database that a relay has open.
pub(super) struct OpenFile {
    /// Without symbolic links.
    path: PathBuf,
    id: Option<FileId>,
    /// Tells a deleted file from a renamed one, where the system can.
    pinned_handle: Option<File>,
    wal_files: [PathBuf; 2],
    wal_ids: OnceLock<[FileId; 2]>,
    conflict_watch: Mutex<Option<WalConflictWatch>>,
    /// Its lock is held while the old -wal and -shm are removed.
    is_wal_cleared: Mutex<bool>,
    /// Cancelled when the file is found to be replaced.
    session_stop: Mutex<CancellationToken>,
}

impl OpenFile {
    /// Records the identity of the file at `path`. Call this before the database is opened.
    pub(super) fn new(path: &Path) -> Self {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        Self {
            id: file_id(&path).ok(),
            // A handle to the file can later tell a deletion from a rename.
            pinned_handle: platform::pin(&path),
            wal_files: wal_files(&path),
            path,
            wal_ids: OnceLock::new(),
            conflict_watch: Mutex::default(),
            is_wal_cleared: Mutex::default(),
            session_stop: Mutex::default(),
        }
    }

    /// To be called as soon as the database is open.
    pub(super) fn set_conflict_watch(&self, watch: WalConflictWatch) {
        *self.lock_conflict_watch() = Some(watch);
    }

    /// Registers the token that ends the new session. Warns if the database is mounted without its directory.
    pub(super) fn begin_session(&self, session_stop: CancellationToken) {
        if self.lock_conflict_watch().as_ref().is_some_and(WalConflictWatch::is_mounted_alone) {
            tracing::warn!(database = %self.path.display(), hint = wal_sharing::HINT, "{}", wal_sharing::MOUNTED_ALONE);
        }

        *self.session_stop.lock() = session_stop;
    }

    fn end_session(&self) {
        self.session_stop.lock().cancel();
    }

    fn lock_conflict_watch(&self) -> MutexGuard<'_, Option<WalConflictWatch>> {
        self.conflict_watch.lock()
    }

    /// The path of its -wal, if it is in WAL mode.
    pub(super) fn wal_path(&self) -> Option<&Path> {
        let [wal_path, _] = &self.wal_files;
        self.wal_ids.get().map(|_| wal_path.as_path())
    }

    /// Whether its -wal has content that would be checkpointed and removed if this process closed the file.
    pub(super) fn is_last_user_of_wal(&self) -> bool {
        let [wal_path, _] = &self.wal_files;
        let wal_has_content = stamp(wal_path).is_some();
        wal_has_content && !self.has_other_user()
    }

    fn has_other_user(&self) -> bool {
        self.lock_conflict_watch().as_ref().is_some_and(WalConflictWatch::has_other_user)
    }

    /// Sets the -wal of a moved database aside if no file takes its path, unless another process has it open. A later
    /// file of that name would inherit its commits. Call this just before the last connection is closed. May block.
    pub(super) fn clear_wal_if_vacant(self: &Arc<Self>) {
        if !self.is_path_vacant() || !self.wal_path().is_some_and(Path::exists) {
            return;
        }

        // The other user may be a relay that is closing the file too. A random delay lets one of them be the last.
        if self.has_other_user() {
            let random_fraction = litepost_engine::rng::chance();
            std::thread::sleep(STAGGER_MAX.mul_f64(random_fraction));
        }
        if self.has_other_user() {
            let [wal_path, _] = &self.wal_files;
            let database = self.path.display();
            let file = wal_path.display();
            return tracing::warn!(%database, %file, "the database was moved while another process had it open; if its -wal remains, a new file of that name inherits it");
        }

        let file = Arc::clone(self);
        let clear_after_delay = move || {
            let is_still_vacant = |_| {
                std::thread::sleep(VACANT_FOR / VACANCY_CHECKS);
                file.is_path_vacant()
            };
            if (0..VACANCY_CHECKS).all(is_still_vacant) {
                file.clear_wal();
            }
        };

        let mut threads = WAL_CLEANUP_THREADS.lock();
        threads.retain(|thread| !thread.is_finished());
        match std::thread::Builder::new().name("litepost-moved".into()).spawn(clear_after_delay) {
            Ok(thread) => threads.push(thread),
            Err(error) => {
                tracing::error!(database = %self.path.display(), %error, "cannot set the -wal of the moved database aside");
            }
        }
    }

    fn is_path_vacant(&self) -> bool {
        matches!(self.path.try_exists(), Ok(false))
    }

    /// Whether another process uses the file with a different -wal and -shm; false until the database is open. A new
    /// conflict is logged once and ends the session. A file that has left its path is not checked again. May block.
    pub(super) fn has_wal_conflict(&self) -> bool {
        let mut conflict_watch = self.lock_conflict_watch();
        let Some(watch) = conflict_watch.as_mut() else { return false };

        let had_conflict = watch.has_conflict();
        let is_new_conflict = !had_conflict && !self.is_no_longer_at(&self.path) && watch.check();
        if is_new_conflict {
            let database = self.path.display();
            let error = wal_sharing::CONFLICT;
            let hint = wal_sharing::HINT;
            tracing::error!(%database, error, hint, "stopping delivery to protect the database");
            self.end_session();
        }
        watch.has_conflict()
    }

    /// Whether `path`, which may be a symbolic link, no longer leads to this file.
    pub(super) fn is_no_longer_at(&self, path: &Path) -> bool {
        match file_id(path) {
            Ok(id) => Some(id) != self.id,
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Records the identities of this file's -wal and -shm, once both exist. Call this while the database is open.
    pub(super) fn record_wal_ids(&self) {
        // The path is checked last: if the database was replaced meanwhile, the two files may belong to the new one.
        if self.wal_ids.get().is_none()
            && let [Ok(wal_id), Ok(shm_id)] = self.wal_files.each_ref().map(|file| file_id(file))
            && !self.is_no_longer_at(&self.path)
        {
            let _ = self.wal_ids.set([wal_id, shm_id]);
        }
    }

    /// Whether the connections must not be used any more, because the file has left its path or another process uses a
    /// different -wal. If so, this ends the session, and clears the old -wal and -shm if the file was deleted or
    /// another has its path. Call this while the connections are open.
    pub(super) fn is_replaced(&self) -> bool {
        if !self.is_no_longer_at(&self.path) {
            return self.has_wal_conflict();
        }

        let mut is_wal_cleared = self.is_wal_cleared.lock();
        // A file that was only renamed may come back, or its -wal may follow it.
        if !*is_wal_cleared && (self.path.exists() || self.is_deleted()) {
            *is_wal_cleared = true;
            self.clear_wal();
        }

        self.end_session();
        true
    }

    fn is_deleted(&self) -> bool {
        self.pinned_handle.as_ref().is_some_and(platform::is_deleted)
    }

    /// Removes the old database's -wal and -shm, so that a new file at its path does not inherit them. A -wal that may
    /// still be needed is renamed instead.
    fn clear_wal(&self) {
        // Without their recorded identities, nothing proves that the files belong to the old database.
        let Some([old_wal_id, old_shm_id]) = self.wal_ids.get() else { return };
        let [wal_path, shm_path] = &self.wal_files;

        // With another -wal, the new file is in use, and so is whichever -shm is there.
        let current_wal_id = file_id(wal_path).ok();
        if current_wal_id.is_some_and(|id| id != *old_wal_id) {
            return;
        }

        if file_id(shm_path).is_ok_and(|id| id == *old_shm_id) {
            let _ = std::fs::remove_file(shm_path);
        }
        if current_wal_id.is_none() {
            return;
        }

        // If the old database still exists under another name, a non-empty -wal may hold its newest commits.
        let backup_path = self.unused_wal_backup_path();
        let wal_has_content = || stamp(wal_path).is_some();
        let must_keep_wal = !self.is_deleted() && wal_has_content();
        let result =
            if must_keep_wal { std::fs::rename(wal_path, &backup_path) } else { std::fs::remove_file(wal_path) };
        match result {
            Ok(()) if must_keep_wal => {
                tracing::warn!(database = %self.path.display(), file = %backup_path.display(), "kept the -wal of the replaced database");
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::error!(file = %wal_path.display(), %error, "cannot remove the -wal of the replaced database");
            }
            _ => {}
        }
    }

    /// A free path to rename the -wal to. It is numbered if an earlier file of the same name has left a -wal too.
    fn unused_wal_backup_path(&self) -> PathBuf {
        let mut backup_path = litepost::location::beside(&self.path, ".replaced-wal");
        let mut number = 1;
        while backup_path.exists() {
            number += 1;
            backup_path = litepost::location::beside(&self.path, &format!(".{number}.replaced-wal"));
        }
        backup_path
    }

    /// The metadata of the -wal that a moved or deleted database has left behind, now that its connections are closed.
    pub(super) fn leftover_wal(&self) -> FileStamp {
        let [old_wal_id, _] = self.wal_ids.get().filter(|_| self.is_no_longer_at(&self.path))?;
        let [wal_path, _] = &self.wal_files;
        stamp(wal_path).filter(|(id, ..)| id == old_wal_id)
    }

    /// Clears the -wal that this database left behind, if another database has taken the path and has not written to
    /// that -wal. `leftover_stamp`, from [`OpenFile::leftover_wal`], has its identity, size and modification time.
    pub(super) fn clear_leftover_wal(&self, leftover_stamp: FileStamp) {
        let [wal_path, _] = &self.wal_files;
        let is_path_taken = self.path.exists() && self.is_no_longer_at(&self.path);
        if is_path_taken && leftover_stamp.is_some() && stamp(wal_path) == leftover_stamp {
            self.clear_wal();
        }
    }
}
