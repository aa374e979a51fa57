//! Shows whether a SQLite database has been written to, without opening it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use litepost::ownership::wal_files;
use litepost::platform::{FileId, file_id};
use litepost_core::Millis;

/// A commit can become visible this long after its last write, and a modification time can be as coarse.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The identity, size and modification time of a file that has content.
pub(crate) type FileStamp = Option<(FileId, u64, SystemTime)>;

/// The file's identity, size and modification time; `None` if it is missing, empty or unreadable.
pub(crate) fn stamp(path: &Path) -> FileStamp {
    let metadata = path.metadata().ok().filter(|metadata| metadata.len() > 0)?;
    Some((file_id(path).ok()?, metadata.len(), metadata.modified().ok()?))
}

/// The metadata of a database and of its -wal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamps {
    pub(crate) database: FileStamp,
    pub(crate) wal: FileStamp,
}

impl FileStamps {
    pub(crate) fn of(database: &Path) -> Self {
        Self::with_wal(database, &wal_path_of(database))
    }

    /// Takes the path of the -wal from the caller, which saves resolving symbolic links.
    pub(crate) fn with_wal(database: &Path, wal: &Path) -> Self {
        Self { database: stamp(database), wal: stamp(wal) }
    }

    /// `None` if the database is missing, or was written to just before `now`. Otherwise a read that follows stays valid for as long
    /// as this returns the same value.
    #[must_use]
    pub fn settled(database: &Path, now: Millis) -> Option<Self> {
        let stamps = Self::of(database);
        let now = UNIX_EPOCH + Duration::from_millis(now.0.unsigned_abs());

        let is_settled = |(.., modified_at): (FileId, u64, SystemTime)| modified_at + SETTLED_AFTER <= now;
        (stamps.database.is_some_and(is_settled) && stamps.wal.is_none_or(is_settled)).then_some(stamps)
    }
}

pub(crate) fn wal_path_of(database: &Path) -> PathBuf {
    let [wal, _] = wal_files(database);
    wal
}
