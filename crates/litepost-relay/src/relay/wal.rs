//! Moves the WAL of one file into its database, so that producers need not.
//!
//! Asked by the writer between settlements. Invariant: nobody waits for the moving itself; and what it brings about, that
//! the next writer begins the WAL anew and syncs it with the write lock held, is seldom, and the relay's to pay: a WAL is
//! moved when it is worth it, and not because a moment has passed. The exception is an idle file that only the relay has open.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use litepost::StoreError;
use litepost::lanes::{CheckpointMode, CheckpointResult, LaneStore};
use litepost_core::Millis;

use super::replaced::OpenFile;
use crate::clock;

/// Frames that are worth it: fewer than the thousand at which a connection with SQLite's own settings does it inside its
/// commit, however fast it writes between two looks.
const FRAMES_MIN: i64 = 700;
/// Beyond this size the -wal is shrunk at the next chance.
const BYTES_MAX: u64 = 64 << 20;
/// Time between two attempts to shrink it.
const SHRINK_EVERY_MS: i64 = 1_000;
/// A file is idle after this long without a commit, apart from renewals of leases.
const IDLE_AFTER_MS: i64 = 2_000;

pub(super) struct WalCheckpointer {
    path: PathBuf,
    /// The -wal's size and modification time at the last check.
    seen: Option<(u64, SystemTime)>,
    /// Frames were left behind: a reader stood in the way.
    left: bool,
    shrink_at: Millis,
    /// The last attempt to shrink it failed, with so many frames moved.
    pinned_at: Option<i64>,
    /// See [`LaneStore::commit_mark`].
    commit_mark: Option<(i64, u64)>,
    /// When the file counts as idle; `None` once it was checkpointed for that.
    idle_at: Option<Millis>,
}

impl WalCheckpointer {
    pub(super) fn of(database: &Path) -> Self {
        let path = litepost::location::beside(database, "-wal");
        Self { path, seen: None, left: false, shrink_at: Millis(0), pinned_at: None, commit_mark: None, idle_at: None }
    }

    /// Checkpoints an idle file that no other process has open. Without the relay, the application's last connection would have
    /// done that, and people expect a copy of such a file to be complete.
    pub(super) fn complete_idle_file(&mut self, store: &mut LaneStore, file: &OpenFile, now: Millis) {
        let Some(Ok(mark)) = file.wal_path().map(|_| store.commit_mark()) else { return };
        if self.commit_mark.replace(mark) != Some(mark) {
            self.idle_at = Some(now.plus(IDLE_AFTER_MS));
        }
        if self.idle_at.is_some_and(|at| now >= at) && file.is_last_user_of_wal() && !file.is_replaced() {
            match store.checkpoint(CheckpointMode::Passive) {
                Ok(result) if result.busy || result.left() > 0 => {}
                Ok(_) => self.idle_at = None,
                Err(error) => tracing::debug!(%error, "checkpoint failed"),
            }
        }
    }

    /// Moves what is worth it. Whether the WAL has changed since the last look, so that the next should come soon.
    pub(super) fn look(&mut self, store: &mut LaneStore) -> bool {
        // A look at the file's metadata opens nothing.
        let Ok(metadata) = std::fs::metadata(&self.path) else { return false };
        let Ok(changed) = metadata.modified() else { return false };
        let seen = Some((metadata.len(), changed));
        let large = metadata.len() > BYTES_MAX;
        if metadata.len() == 0 || (self.seen == seen && !self.left && !large) {
            return false;
        }
        self.seen = seen;
        let now = clock::mono();
        if large && now >= self.shrink_at {
            self.shrink_at = now.plus(SHRINK_EVERY_MS);
            self.shrink(store, metadata.len());
        } else {
            self.move_if_worth_it(store);
        }
        true
    }

    fn move_if_worth_it(&mut self, store: &mut LaneStore) {
        if let Err(error) = self.try_to_move(store) {
            tracing::debug!(%error, "checkpoint failed");
        }
    }

    fn try_to_move(&mut self, store: &mut LaneStore) -> Result<(), StoreError> {
        let before = store.wal()?;
        if before.left() < FRAMES_MIN {
            self.left = false;
            return Ok(());
        }
        let result = store.checkpoint(CheckpointMode::Passive)?;
        self.moved(result);
        // Asked again, since who has written meanwhile has nothing to begin anew.
        let after = store.wal()?;
        if after.wal_frames > 0 && after.moved == after.wal_frames { store.begin_wal_anew() } else { Ok(()) }
    }

    /// Whether the reader that stood in the way is where it was: to wait for it again would hold up producers in vain.
    fn is_still_pinned(&mut self, store: &mut LaneStore) -> bool {
        let Some(at) = self.pinned_at else { return false };
        let Ok(result) = store.checkpoint(CheckpointMode::Passive) else { return false };
        self.moved(result);
        result.moved == at && result.moved < result.wal_frames
    }

    fn shrink(&mut self, store: &mut LaneStore, bytes: u64) {
        if self.is_still_pinned(store) {
            return;
        }
        match store.checkpoint(CheckpointMode::Truncate) {
            // Another connection is checkpointing, which says nothing of readers.
            Ok(result) if result.busy && result.wal_frames == 0 => {}
            Ok(result) => {
                self.moved(result);
                if result.busy && self.pinned_at.is_none() {
                    let megabytes = bytes >> 20;
                    tracing::warn!(
                        megabytes,
                        "the WAL cannot shrink: another connection has a long-running transaction"
                    );
                }
                self.pinned_at = result.busy.then_some(result.moved);
            }
            Err(error) => tracing::debug!(%error, "checkpoint failed"),
        }
    }

    fn moved(&mut self, result: CheckpointResult) {
        self.left = result.left() >= FRAMES_MIN;
    }
}

#[cfg(test)]
mod tests {
    use litepost::connection::{self, AccessMode, ConnectionOptions};
    use litepost::schema;
    use litepost_store::LaneWrite;
    use litepost_store::lanes::{LeaseClaim, LeaseResponse, StartPosition};

    use super::*;

    fn application(database: &Path) -> rusqlite::Connection {
        let mut app = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(database).unwrap();
        connection::enable_wal(&app).unwrap();
        schema::migrate(&mut app).unwrap();
        app.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        app
    }

    #[test]
    fn a_reader_that_pins_the_wal_is_waited_for_once_and_the_wal_shrinks_when_it_has_gone() {
        let folder = tempfile::tempdir().unwrap();
        let database = folder.path().join("shop.db");
        let (app, reader) = (application(&database), application(&database));
        let (mut store, mut wal) = (LaneStore::open(&database).unwrap(), WalCheckpointer::of(&database));
        let write = || app.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p')", []).unwrap();
        write();
        reader.execute_batch("BEGIN").unwrap();
        reader.query_row("SELECT count(*) FROM litepost_outbox", [], |_| Ok(())).unwrap();
        write();
        assert!(!wal.is_still_pinned(&mut store), "it may be a short one");
        wal.shrink(&mut store, 0);
        write();
        assert!(wal.is_still_pinned(&mut store));
        reader.execute_batch("COMMIT").unwrap();
        wal.shrink(&mut store, 0);
        assert_eq!(std::fs::metadata(&wal.path).unwrap().len(), 0);
    }

    #[test]
    fn an_idle_file_is_checkpointed_once_and_only_under_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let database = folder.path().join("shop.db");
        let (app, file) = (application(&database), OpenFile::new(&database));
        let (mut store, mut wal) = (LaneStore::open(&database).unwrap(), WalCheckpointer::of(&database));
        file.record_wal_ids();
        LaneWrite::register(&mut store, "shop.hook", 1.into(), StartPosition::Earliest).unwrap();
        let claim = LeaseClaim { owner: "a".into(), holder_json: "{}".into(), lease_ms: 15_000 };
        let Ok(LeaseResponse::Granted(lease)) = store.acquire("shop.hook", 0, &claim, None) else { unreachable!() };
        let mut is_complete_at = |ms| {
            store.renew(&lease).unwrap();
            wal.complete_idle_file(&mut store, &file, Millis(ms));
            store.wal().unwrap().left() == 0
        };
        assert_eq!([0, 1_999, 2_000, 3_000, 9_000].map(&mut is_complete_at), [false, false, true, false, false]);
        let write = || app.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p')", []).unwrap();
        write();
        assert_eq!([10_000, 12_000].map(&mut is_complete_at), [false, true]);
        write();
        std::fs::rename(&database, folder.path().join("archived.db")).unwrap();
        assert_eq!([13_000, 19_000].map(&mut is_complete_at), [false, false]);
    }

    #[test]
    fn a_large_wal_is_shrunk_although_nobody_writes_any_more() {
        let folder = tempfile::tempdir().unwrap();
        let database = folder.path().join("shop.db");
        let _app = application(&database);
        let (mut store, mut wal) = (LaneStore::open(&database).unwrap(), WalCheckpointer::of(&database));
        std::fs::File::options().write(true).open(&wal.path).unwrap().set_len(BYTES_MAX + 1).unwrap();
        for (shrink_at, bytes) in [(Millis(i64::MAX), BYTES_MAX + 1), (Millis(0), 0)] {
            wal.shrink_at = shrink_at;
            wal.look(&mut store);
            assert_eq!(std::fs::metadata(&wal.path).unwrap().len(), bytes);
        }
    }

    #[test]
    fn a_few_frames_stay_where_they_are_and_many_are_moved_and_the_wal_is_begun_anew() {
        let folder = tempfile::tempdir().unwrap();
        let database = folder.path().join("shop.db");
        let app = application(&database);
        let (mut store, mut wal) = (LaneStore::open(&database).unwrap(), WalCheckpointer::of(&database));
        assert!(!wal.look(&mut store), "nothing was written");
        let write = |times: i64| {
            for _ in 0..times {
                app.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p')", []).unwrap();
            }
        };
        write(FRAMES_MIN / 2);
        assert!(wal.look(&mut store), "it was written to: the next look comes soon");
        let few = store.wal().unwrap();
        assert!(few.wal_frames >= FRAMES_MIN / 2 && few.moved == 0, "{few:?}");
        assert!(!wal.look(&mut store), "what is not worth it is left, and not looked at again");
        write(FRAMES_MIN);
        assert!(wal.look(&mut store));
        let begun = store.wal().unwrap();
        assert!(begun.wal_frames < few.wal_frames, "{begun:?}");
    }
}
