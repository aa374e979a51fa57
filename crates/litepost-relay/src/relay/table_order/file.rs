//! The state that the lanes of one table's file share with the later tables.
//!
//! Invariant: no connection is kept while the relay may open the file again, because a replaced file must be closed first.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use litepost::StoreError;
use litepost::sqloutbox::{TableBacklog, TableBacklogReader};
use litepost_core::{Millis, Seq, Unavailable};
use litepost_engine::{DrainOutcome, LaneId, LaneReport};
use litepost_store::status;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::earlier_table::has_lost_data;
use crate::clock;
use crate::stores::OutboxLocation;

/// A drain restarts its lanes when it has imported more of sqloutbox's queue. A lane that has ended for this long has finished, although
/// another destination keeps the file open.
const RESTART_WITHIN_MS: i64 = 5_000;

/// The progress that a lane of this relay has published.
#[derive(Clone, Default, PartialEq)]
pub(super) struct LaneProgress {
    /// Set while the lane delivers.
    pub(super) cursor: Option<Seq>,
    /// Its outage when it last delivered.
    pub(super) outage: Option<Unavailable>,
    /// How its drain has ended, and when.
    pub(super) drain_end: Option<(DrainOutcome, Millis)>,
    /// Whether its drain leaves statements that wait for a finished table.
    pub(super) leaves_statements: bool,
}

/// This relay's progress with a file.
#[derive(Clone, Default)]
pub(super) struct FileProgress {
    pub(super) lanes: BTreeMap<LaneId, LaneProgress>,
    pub(super) is_open: bool,
    has_finished: bool,
}

impl FileProgress {
    pub(super) fn lanes_of(&self, destination: &str) -> impl Iterator<Item = &LaneProgress> {
        self.lanes.iter().filter(move |((name, _), _)| **name == *destination).map(|(_, lane)| lane)
    }

    /// How the destination's drain has ended; `None` while it may still send.
    pub(super) fn drain_outcome(&self, destination: &str) -> Option<DrainOutcome> {
        let mut outcome = self.has_finished.then_some(&DrainOutcome::Everything);
        for lane in self.lanes_of(destination) {
            let (lane_outcome, ended_at) = lane.drain_end.as_ref()?;
            // A drain restarts its lanes when it imports more events, so a recent end may not be final.
            let may_restart = !self.has_finished && clock::mono().since(*ended_at) < RESTART_WITHIN_MS;
            if may_restart {
                return None;
            }

            // The first lane that has not delivered everything decides.
            outcome = outcome.filter(|outcome| **outcome != DrainOutcome::Everything).or(Some(lane_outcome));
        }
        outcome.cloned()
    }
}

/// The reads of one file. All later tables ask for the same backlog, so they share the results.
#[derive(Default)]
struct BacklogReads {
    connection: Option<TableBacklogReader>,
    /// Each destination's last backlog, and when its read began.
    latest_backlogs: HashMap<Arc<str>, (Instant, Arc<TableBacklog>)>,
}

impl BacklogReads {
    /// The destination's last backlog, if its read began after `instant`.
    fn cached_since(&self, destination: &str, instant: Instant) -> Option<Arc<TableBacklog>> {
        let (began_at, backlog) = self.latest_backlogs.get(destination)?;
        (*began_at > instant).then(|| Arc::clone(backlog))
    }
}

/// The file of one table in a `db_dir`.
pub(in crate::relay) struct TableFile {
    pub(super) path: PathBuf,
    pub(super) table: String,
    pub(super) progress: watch::Sender<FileProgress>,
    reads: Mutex<BacklogReads>,
    flush_requests: Mutex<HashMap<Arc<str>, Arc<Notify>>>,
}

impl TableFile {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            table: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
            progress: watch::Sender::default(),
            reads: Mutex::default(),
            flush_requests: Mutex::default(),
        }
    }

    pub(in crate::relay) fn mark_open(&self) {
        self.progress.send_modify(|progress| progress.is_open = true);
    }

    pub(in crate::relay) async fn close(self: Arc<Self>) {
        self.progress.send_modify(|progress| progress.is_open = false);

        let disconnect = move || self.reads.lock().connection = None;
        let _ = tokio::task::spawn_blocking(disconnect).await;
    }

    /// Ends the file's drain. Returns how many statements each destination has left to wait for an earlier table.
    pub(in crate::relay) async fn finish_drain(self: Arc<Self>, reports: &[LaneReport]) -> HashMap<String, i64> {
        self.progress.send_modify(|progress| {
            progress.has_finished = true;
            for report in reports {
                let lane = progress.lanes.entry((report.destination.as_str().into(), report.lane)).or_default();
                lane.drain_end = Some((report.drained.clone(), clock::mono()));
            }
        });

        tokio::task::spawn_blocking(move || self.count_deferred_statements()).await.unwrap_or_default()
    }

    /// Counts, by destination, the statements that stay pending because they wait for an earlier table. Blocks.
    fn count_deferred_statements(&self) -> HashMap<String, i64> {
        let progress = self.progress.borrow().clone();
        if !progress.lanes.values().any(|lane| lane.leaves_statements) {
            return HashMap::new();
        }

        let file_status =
            OutboxLocation::File(self.path.clone()).store().read(|snapshot| status::read(snapshot, clock::wall()));
        file_status
            .into_iter()
            .flat_map(|file_status| file_status.destinations)
            .filter(|status| progress.lanes_of(&status.destination).any(|lane| lane.leaves_statements))
            .map(|status| (status.destination, status.pending - status.scheduled))
            .collect()
    }

    /// Changes a lane's progress, and wakes the tables that wait for it.
    pub(super) fn update_lane(&self, lane: &LaneId, update: impl FnOnce(&mut LaneProgress)) {
        self.progress.send_if_modified(|progress| {
            let lane_progress = progress.lanes.entry(lane.clone()).or_default();
            let previous_progress = lane_progress.clone();
            update(lane_progress);
            *lane_progress != previous_progress
        });
    }

    /// The signal with which the destination's later tables end this table's wait for a full batch.
    pub(super) fn flush_requests(&self, destination: &Arc<str>) -> Arc<Notify> {
        Arc::clone(self.flush_requests.lock().entry(Arc::clone(destination)).or_default())
    }

    /// Whether a read that began after `instant` has found no loss, and no pending statement as old as `created_at`. Blocks.
    pub(super) fn is_known_clear_through(&self, destination: &str, instant: Instant, created_at: Millis) -> bool {
        let backlog = self.reads.lock().cached_since(destination, instant).filter(|backlog| !has_lost_data(backlog));
        backlog
            .is_some_and(|backlog| backlog.oldest_created_at().is_none_or(|oldest_pending| created_at < oldest_pending))
    }

    /// Reads the destination's current backlog. Blocks.
    pub(super) fn read_backlog(&self, destination: &Arc<str>) -> Result<Arc<TableBacklog>, StoreError> {
        let requested_at = clock::instant();
        let mut reads = self.reads.lock();
        // A read that began while this call waited for the lock is recent enough.
        if let Some(backlog) = reads.cached_since(destination, requested_at) {
            return Ok(backlog);
        }

        let began_at = clock::instant();
        let mut connection = match reads.connection.take() {
            Some(connection) => connection,
            // SQLite deletes the -wal of an empty file, which its creator may be about to use.
            None if self.is_missing_or_empty() => return Ok(Arc::default()),
            None => TableBacklogReader::open(&self.path)?,
        };

        let progress = self.progress.borrow().clone();
        let unsaved_cursor = |lane| progress.lanes.get(&(Arc::clone(destination), lane))?.cursor;
        let backlog = Arc::new(connection.read(&self.table, destination, unsaved_cursor)?);

        // No connection is kept while the relay may open the file again: a replaced file must be closed first.
        reads.connection = (progress.is_open || progress.has_finished).then_some(connection);
        reads.latest_backlogs.insert(Arc::clone(destination), (began_at, Arc::clone(&backlog)));
        Ok(backlog)
    }

    fn is_missing_or_empty(&self) -> bool {
        match self.path.metadata() {
            Ok(metadata) => metadata.len() == 0,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }
}
