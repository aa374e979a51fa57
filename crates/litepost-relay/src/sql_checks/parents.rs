//! Lets a row of a `db_dir` wait for its parent, which is in the file of an earlier table and has a lane of its own.
//!
//! Invariants: a table waits only for earlier tables, so no two wait for each other. A foreign key violation is reported once the
//! statement has failed after those tables had caught up with it, or had stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost_core::{Event, Millis, Seq};

use crate::stores::OutboxLocation;

/// A parent may be this much newer than its child: sqloutbox collects rows for as long, and then sends them table by table.
const NEWER_BY_MS: i64 = 6_000;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Earlier tables that make no progress for this long have stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(60);

/// The earlier tables of one lane.
pub(super) struct ParentTables {
    files: Arc<[PathBuf]>,
    destination: Arc<str>,
    wait: Option<ParentWait>,
}

/// The wait of one event.
struct ParentWait {
    seq: Seq,
    /// The cursors of the earlier tables that were behind before its last attempt.
    behind: Vec<Seq>,
    /// For how long those have not moved.
    idle: Duration,
}

impl ParentTables {
    pub(super) fn new(files: Arc<[PathBuf]>, destination: Arc<str>) -> Self {
        Self { files, destination, wait: None }
    }

    /// Whether `event`, which has violated a foreign key, is to be tried again at once. Pauses if its parent may be pending.
    pub(super) async fn may_arrive(&mut self, event: &Event) -> bool {
        let last = self.wait.take().filter(|wait| wait.seq == event.seq);
        if self.files.is_empty()
            || last.as_ref().is_some_and(|wait| wait.behind.is_empty() || wait.idle > STOPPED_AFTER)
        {
            return false;
        }
        let (files, destination) = (Arc::clone(&self.files), Arc::clone(&self.destination));
        let until = event.created_at.plus(NEWER_BY_MS);
        // A file that is missing or unreadable delivers nothing.
        let read = move || files.iter().filter_map(|file| cursor_if_behind(file, &destination, until).ok()?).collect();
        let behind: Vec<Seq> = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        let idle = last.filter(|wait| wait.behind == behind).map_or(Duration::ZERO, |wait| wait.idle);
        let pause = if behind.is_empty() { Duration::ZERO } else { idle.clamp(PAUSE_MIN, PAUSE_MAX) };
        tokio::time::sleep(pause).await;
        self.wait = Some(ParentWait { seq: event.seq, behind, idle: idle + pause });
        true
    }
}

/// The destination's position in `file`, if it has yet to try events that were created by `until`.
fn cursor_if_behind(file: &Path, destination: &str, until: Millis) -> Result<Option<Seq>, StoreError> {
    // Asked first, because its rows move to the log.
    let is_importing = litepost::sqloutbox::newest_waiting(&connection::open(file, AccessMode::ReadOnly)?)? > 0;
    let in_log = OutboxLocation::of(file).store().read(|snapshot| {
        let mut cursors = snapshot.cursors()?;
        cursors.retain(|cursor| cursor.destination == destination);
        let is_stopped = cursors.iter().any(|cursor| cursor.state == "stalled")
            || snapshot.pauses()?.iter().any(|pause| pause.destination == destination && pause.kind == "destination");
        let acked = cursors.iter().map(|cursor| cursor.acked).min().unwrap_or(Seq::ZERO);
        let is_behind = is_importing || snapshot.envelope(acked.next())?.is_some_and(|next| next.created_at <= until);
        Ok((is_behind && !is_stopped).then_some(acked))
    });
    // sqloutbox's file has no log before the relay has opened it.
    in_log.or_else(|error| if is_importing { Ok(Some(Seq::ZERO)) } else { Err(error) })
}
