//! Notices that an open database was deleted or replaced, and keeps its -wal and -shm from the new file.
//!
//! SQLite finds a journal by name, so a connection to the old file could write to the new file's journal. The reader and the
//! writer therefore ask before they use theirs. Closing is safe: SQLite neither checkpoints nor deletes for a file that has
//! moved. The same question ends the use of a database that another process has opened with a different -wal and -shm.
//! Invariant: only a -wal and -shm that belong to the old file are touched.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use litepost::ownership::wal_files;
use litepost::platform::{self, FileId, file_id};
use litepost::wal_sharing::{self, WalConflictWatch};
use tokio_util::sync::CancellationToken;

use crate::stores::stamps::{FileStamp, stamp};

/// How long a name must stay vacant before its -wal is set aside, so that `mv acme.db* archive/` can finish.
const VACANT_FOR: Duration = Duration::from_secs(2);
const VACANCY_CHECKS: u32 = 20;
/// Relays notice a move at the same moment. Each waits for a random part of this, so that one finds itself alone.
const STAGGER_MAX: Duration = Duration::from_millis(250);

/// The threads of [`OpenFile::clear_wal_if_vacant`]. They outlive the task of a file that has left its pattern.
static CLEARING: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Waits for those threads. Blocks.
pub(super) fn join_wal_cleanup_threads() {
    let threads = std::mem::take(&mut *CLEARING.lock().unwrap_or_else(PoisonError::into_inner));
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
    pinned: Option<File>,
    wal_files: [PathBuf; 2],
    wal_ids: OnceLock<[FileId; 2]>,
    sharing: Mutex<Option<WalConflictWatch>>,
    /// Held while the old files are removed.
    handled: Mutex<bool>,
    /// Cancelled when the file is found to be replaced.
    session: Mutex<CancellationToken>,
}

impl OpenFile {
    /// To be called before the database is opened.
    pub(super) fn new(path: &Path) -> Self {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let (id, pinned, wal_files) = (file_id(&path).ok(), platform::pin(&path), wal_files(&path));
        let (sharing, handled, session) = (Mutex::default(), Mutex::default(), Mutex::default());
        Self { path, id, pinned, wal_files, wal_ids: OnceLock::new(), sharing, handled, session }
    }

    /// To be called as soon as the database is open.
    pub(super) fn set_conflict_watch(&self, watch: WalConflictWatch) {
        *self.sharing() = Some(watch);
    }

    /// A turn begins, which `session` ends.
    pub(super) fn begin_session(&self, session: CancellationToken) {
        if self.sharing().as_ref().is_some_and(WalConflictWatch::is_mounted_alone) {
            tracing::warn!(database = %self.path.display(), hint = wal_sharing::HINT, "{}", wal_sharing::MOUNTED_ALONE);
        }
        *self.session.lock().unwrap_or_else(PoisonError::into_inner) = session;
    }

    fn end_session(&self) {
        self.session.lock().unwrap_or_else(PoisonError::into_inner).cancel();
    }

    fn sharing(&self) -> MutexGuard<'_, Option<WalConflictWatch>> {
        self.sharing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path of its -wal, if it is in WAL mode.
    pub(super) fn wal_path(&self) -> Option<&Path> {
        self.wal_ids.get().map(|_| &*self.wal_files[0])
    }

    /// Whether its -wal has content that would be checkpointed and removed if this process closed the file.
    pub(super) fn is_last_user_of_wal(&self) -> bool {
        stamp(&self.wal_files[0]).is_some() && !self.has_other_user()
    }

    fn has_other_user(&self) -> bool {
        self.sharing().as_ref().is_some_and(WalConflictWatch::has_other_user)
    }

    /// Sets the -wal of a moved file aside if its name stays vacant, unless another process has the file open. A later file of that
    /// name would inherit its commits. To be called just before the last connection is closed. May block.
    pub(super) fn clear_wal_if_vacant(self: &Arc<Self>) {
        if !self.is_vacant() || !self.wal_path().is_some_and(Path::exists) {
            return;
        }
        if self.has_other_user() {
            std::thread::sleep(STAGGER_MAX.mul_f64(litepost_engine::rng::chance()));
        }
        if self.has_other_user() {
            let (database, file) = (self.path.display(), self.wal_files[0].display());
            return tracing::warn!(%database, %file, "the database was moved while another process had it open; if its -wal remains, a new file of that name inherits it");
        }
        let file = Arc::clone(self);
        let clear = move || {
            let is_still_vacant = |_| {
                std::thread::sleep(VACANT_FOR / VACANCY_CHECKS);
                file.is_vacant()
            };
            if (0..VACANCY_CHECKS).all(is_still_vacant) {
                file.clear_wal();
            }
        };
        let mut threads = CLEARING.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| !thread.is_finished());
        match std::thread::Builder::new().name("litepost-moved".into()).spawn(clear) {
            Ok(thread) => threads.push(thread),
            Err(error) => {
                tracing::error!(database = %self.path.display(), %error, "cannot set the -wal of the moved database aside");
            }
        }
    }

    fn is_vacant(&self) -> bool {
        matches!(self.path.try_exists(), Ok(false))
    }

    /// Whether another process uses the file with a different -wal and -shm. That ends the session. May block.
    pub(super) fn has_wal_conflict(&self) -> bool {
        let mut sharing = self.sharing();
        let Some(watch) = sharing.as_mut() else { return false };
        let was_known = watch.has_conflict();
        if !was_known && !self.is_no_longer_at(&self.path) && watch.check() {
            let (database, error, hint) = (self.path.display(), wal_sharing::CONFLICT, wal_sharing::HINT);
            tracing::error!(%database, error, hint, "stopping delivery to protect the database");
            self.end_session();
        }
        watch.has_conflict()
    }

    /// Whether `name`, which may be a symbolic link, no longer leads to this file.
    pub(super) fn is_no_longer_at(&self, name: &Path) -> bool {
        match file_id(name) {
            Ok(id) => Some(id) != self.id,
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Notes which -wal and -shm are this file's. To be called while it is open.
    pub(super) fn record_wal_ids(&self) {
        if self.wal_ids.get().is_none()
            && let [Ok(wal), Ok(shm)] = self.wal_files.each_ref().map(|file| file_id(file))
            && !self.is_no_longer_at(&self.path)
        {
            let _ = self.wal_ids.set([wal, shm]);
        }
    }

    /// Whether the connections must not be used any more. To be called while they are open.
    pub(super) fn is_replaced(&self) -> bool {
        if !self.is_no_longer_at(&self.path) {
            return self.has_wal_conflict();
        }
        let mut handled = self.handled.lock().unwrap_or_else(PoisonError::into_inner);
        // A file that was only renamed may come back, or its -wal may follow it.
        if !*handled && (self.path.exists() || self.is_deleted()) {
            *handled = true;
            self.clear_wal();
        }
        self.end_session();
        true
    }

    fn is_deleted(&self) -> bool {
        self.pinned.as_ref().is_some_and(platform::is_deleted)
    }

    fn clear_wal(&self) {
        let (Some([wal_id, shm_id]), [wal, shm]) = (self.wal_ids.get(), &self.wal_files) else { return };
        let found = file_id(wal).ok();
        // With another -wal, the new file is in use, and so is whichever -shm is there.
        if found.is_some_and(|id| id != *wal_id) {
            return;
        }
        if file_id(shm).is_ok_and(|id| id == *shm_id) {
            let _ = std::fs::remove_file(shm);
        }
        if found.is_none() {
            return;
        }
        // If the old database still exists under another name, its newest commits may be in here.
        let (kept, is_needed) = (self.unused_name_for_wal(), !self.is_deleted() && stamp(wal).is_some());
        let cleared = if is_needed { std::fs::rename(wal, &kept) } else { std::fs::remove_file(wal) };
        match cleared {
            Ok(()) if is_needed => {
                tracing::warn!(database = %self.path.display(), file = %kept.display(), "kept the -wal of the replaced database");
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::error!(file = %wal.display(), %error, "cannot remove the -wal of the replaced database");
            }
            _ => {}
        }
    }

    /// An earlier file of the same name may have left a -wal too.
    fn unused_name_for_wal(&self) -> PathBuf {
        let (mut name, mut number) = (litepost::location::beside(&self.path, ".replaced-wal"), 1);
        while name.exists() {
            number += 1;
            name = litepost::location::beside(&self.path, &format!(".{number}.replaced-wal"));
        }
        name
    }

    /// The old file's -wal, if it still has its name now that the connections are closed.
    pub(super) fn leftover_wal(&self) -> FileStamp {
        let ours = self.wal_ids.get().filter(|_| self.is_no_longer_at(&self.path))?[0];
        stamp(&self.wal_files[0]).filter(|(id, ..)| *id == ours)
    }

    /// Removes the [`OpenFile::leftover_wal`] if another file has taken the name, unless it has been written to since.
    pub(super) fn clear_leftover_wal(&self, leftover: FileStamp) {
        if self.path.exists()
            && self.is_no_longer_at(&self.path)
            && leftover.is_some()
            && stamp(&self.wal_files[0]) == leftover
        {
            self.clear_wal();
        }
    }
}
