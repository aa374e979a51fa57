//! Lets a row of a `db_dir` wait for its parent, which is in the file of an earlier table and has a lane of its own.
//!
//! Invariants: a table waits only for earlier tables, so no two wait for each other. A foreign key violation is reported once the
//! statement has failed after those tables had caught up with it, or had stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use litepost_core::{Event, Millis, Seq};
use litepost_store::admin::KeyFilter;

use crate::stores::OutboxLocation;

/// A parent may be this much newer than its child: sqloutbox collects rows for as long, and then sends them table by table.
const PARENT_NEWER_BY_MS_MAX: i64 = 6_000;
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
    lagging_cursors: Vec<Seq>,
    /// For how long those have not moved.
    idle_time: Duration,
}

impl ParentTables {
    pub(super) fn new(files: Arc<[PathBuf]>, destination: Arc<str>) -> Self {
        Self { files, destination, wait: None }
    }

    /// Whether `event`, which has violated a foreign key, is to be tried again at once. Pauses if its parent may be pending.
    pub(super) async fn wait_for_parent(&mut self, event: &Event) -> bool {
        let previous_wait = self.wait.take().filter(|wait| wait.seq == event.seq);
        // Give up if the earlier tables had already caught up before this attempt, or have stopped.
        let is_wait_over = previous_wait
            .as_ref()
            .is_some_and(|wait| wait.lagging_cursors.is_empty() || wait.idle_time > STOPPED_AFTER);
        if self.files.is_empty() || is_wait_over {
            return false;
        }

        let files = Arc::clone(&self.files);
        let destination = Arc::clone(&self.destination);
        let created_until = event.created_at.plus(PARENT_NEWER_BY_MS_MAX);
        // A file that is missing or unreadable delivers nothing.
        let read_cursors =
            move || files.iter().filter_map(|file| cursor_if_behind(file, &destination, created_until).ok()?).collect();
        let lagging_cursors: Vec<Seq> = tokio::task::spawn_blocking(read_cursors).await.unwrap_or_default();

        // The pause grows while the cursors do not move.
        let idle_time = previous_wait
            .filter(|wait| wait.lagging_cursors == lagging_cursors)
            .map_or(Duration::ZERO, |wait| wait.idle_time);
        let pause = if lagging_cursors.is_empty() { Duration::ZERO } else { idle_time.clamp(PAUSE_MIN, PAUSE_MAX) };
        tokio::time::sleep(pause).await;

        self.wait = Some(ParentWait { seq: event.seq, lagging_cursors, idle_time: idle_time + pause });
        true
    }
}

/// The destination's position in `file`, if it has yet to try events that were created by `created_until`. `None` also
/// if it is stalled or paused there.
fn cursor_if_behind(file: &Path, destination: &str, created_until: Millis) -> Result<Option<Seq>, StoreError> {
    // sqloutbox's queue is read first, because its rows move to the log. 0 means that it is empty.
    let is_importing = litepost::sqloutbox::newest_waiting(&connection::open(file, AccessMode::ReadOnly)?)? > 0;

    let lagging_cursor = OutboxLocation::File(file.to_owned()).store().read(|snapshot| {
        let mut cursors = snapshot.cursors()?;
        cursors.retain(|cursor| cursor.destination == destination);
        let is_stopped = cursors.iter().any(|cursor| cursor.state == "stalled")
            || snapshot.pauses()?.iter().any(|pause| pause.destination == destination && pause.kind == "destination");

        let settled_seq = cursors.iter().map(|cursor| cursor.acked).min().unwrap_or(Seq::ZERO);
        // The cursor has passed blocked events. These are about to be sent.
        let blocked_groups = KeyFilter::of(destination);
        let cascading_groups = KeyFilter { error_code: Some(OperatorDecisions::UNDECIDED_CASCADE), ..blocked_groups };
        let is_behind = is_importing
            || snapshot.key_totals(&cascading_groups)?.keys > 0
            || snapshot.key_totals(&blocked_groups.in_state(BlockedState::Releasing))?.keys > 0
            || snapshot.envelope(settled_seq.next())?.is_some_and(|next_event| next_event.created_at <= created_until);
        Ok((is_behind && !is_stopped).then_some(settled_seq))
    });

    // sqloutbox's file has no log before the relay has opened it.
    lagging_cursor.or_else(|error| if is_importing { Ok(Some(Seq::ZERO)) } else { Err(error) })
}
