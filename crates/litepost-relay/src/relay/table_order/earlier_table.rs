//! Decides what an earlier table's pending statements mean for the later tables.

use std::sync::Arc;

use litepost::StoreError;
use litepost::sqloutbox::TableBacklog;
use litepost_core::{Millis, StopReason, hint};
use litepost_engine::DrainOutcome;
use litepost_store::LaneError;
use litepost_store::breaker::BreakerState;
use litepost_store::snapshot::Cursor;

use super::file::{FileProgress, TableFile};

/// The state of an earlier table's pending statements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TableState {
    /// A relay is sending them.
    Delivering,
    /// The destination is unavailable, with this error.
    Unavailable(LaneError),
    /// The table is paused, or needs an operator.
    Stopped,
    /// No relay has taken them up.
    Unserved,
    /// They stay for the next run, because the table's drain has finished.
    LeftForNextRun,
    /// The table's drain has given up, because of this outage.
    GaveUp(LaneError),
}

impl TableState {
    fn failing(error: LaneError, has_finished: bool) -> Self {
        if has_finished { Self::GaveUp(error) } else { Self::Unavailable(error) }
    }
}

/// An earlier table that has pending statements.
pub(super) struct PendingTable {
    /// When the first of them was created.
    pub(super) first_created_at: Millis,
    pub(super) state: TableState,
}

impl PendingTable {
    /// Reads the table's backlog and classifies it. `None` if later tables need not wait for it. Blocks.
    pub(super) fn read(
        file: &TableFile,
        destination: &Arc<str>,
        progress: &FileProgress,
        drain_outcome: Option<DrainOutcome>,
        awaits_rejected: bool,
    ) -> Option<Self> {
        let backlog = match file.read_backlog(destination) {
            Ok(backlog) => backlog,
            Err(error) => return Some(Self::unreadable(&error, drain_outcome.is_some())),
        };

        if has_lost_data(&backlog) {
            return Some(Self::awaiting_recovery(&file.table, destination, drain_outcome.is_some()));
        }

        let first_created_at =
            if awaits_rejected { backlog.oldest_created_at()? } else { backlog.first_created_at()? };
        if awaits_rejected && backlog.first_rejected == Some(first_created_at) {
            let error = format!("waiting for an earlier statement of the table {}, which is rejected", file.table);
            return Some(Self {
                first_created_at,
                state: TableState::failing(LaneError::new(error), drain_outcome.is_some()),
            });
        }

        let state = match drain_outcome {
            Some(outcome) => finished_state(outcome, &backlog)?,
            None => running_state(&file.table, destination, &backlog, progress),
        };
        Some(Self { first_created_at, state })
    }

    /// Describes a table whose lost statements will be sent again. They can be of any age, and would undo the later tables' work.
    fn awaiting_recovery(table: &str, destination: &str, has_finished: bool) -> Self {
        let error = hint!(
            "waiting for the earlier table {table}, which has lost data; run `litepost rewind {destination} --lost`"
        );
        Self { first_created_at: Millis(i64::MIN), state: TableState::failing(LaneError::new(error), has_finished) }
    }

    /// Describes a file that cannot be read, and so may hold statements of any age. A lock is temporary, but other
    /// errors need an operator.
    fn unreadable(error: &StoreError, has_finished: bool) -> Self {
        let state = match error {
            StoreError::Busy { .. } if has_finished => TableState::LeftForNextRun,
            StoreError::Busy { .. } => TableState::Delivering,
            _ => TableState::Stopped,
        };
        Self { first_created_at: Millis(i64::MIN), state }
    }
}

/// The state of a table whose drain has ended with statements pending. `None` if later tables need not wait for it.
fn finished_state(outcome: DrainOutcome, backlog: &TableBacklog) -> Option<TableState> {
    match outcome {
        // Later tables do not wait for statements that are blocked, or for a table that needs an operator.
        DrainOutcome::Blocked { .. } | DrainOutcome::Paused | DrainOutcome::Stalled { .. } => None,
        DrainOutcome::Unavailable { error } | DrainOutcome::Failed { error } if error.stop.is_some() => None,
        DrainOutcome::Unavailable { error } => Some(TableState::GaveUp(error)),
        // The pending statements are all still in the legacy sqloutbox queue, whose import has stopped at a missing
        // row.
        DrainOutcome::Failed { .. } if backlog.first_in_log.is_none() => None,
        _ => Some(TableState::LeftForNextRun),
    }
}

/// The state of a table that has pending statements, and whose delivery has not ended.
fn running_state(table: &str, destination: &str, backlog: &TableBacklog, progress: &FileProgress) -> TableState {
    let has_stopped_lane = backlog
        .cursors
        .iter()
        .any(|cursor| cursor.stop().is_some() || BreakerState::of(&cursor.state) == BreakerState::Stalled);
    if backlog.is_paused || has_stopped_lane {
        return TableState::Stopped;
    }

    // A lease alone proves nothing, because its owner may be dead. This relay takes such a lane over only while it has
    // the file open.
    let is_served = progress.is_open && backlog.cursors.iter().any(|cursor| cursor.owner.is_some());
    let awaits_import_into_log = backlog.first_in_log.is_none();
    if !is_served || awaits_import_into_log {
        return TableState::Unserved;
    }

    // A lane of this relay publishes a cursor only while it delivers.
    let local_lanes: Vec<_> = progress.lanes_of(destination).filter(|lane| lane.cursor.is_some()).collect();
    if let Some(outage) = local_lanes.iter().find_map(|lane| lane.outage.as_ref()) {
        return if outage.stop.is_some() {
            TableState::Stopped
        } else {
            TableState::Unavailable(outage.clone().into())
        };
    }

    let has_stored_outage = backlog.cursors.iter().any(|cursor| cursor.state_error.is_some());
    let has_lanes_elsewhere = local_lanes.len() < backlog.cursors.len();
    if has_stored_outage && has_lanes_elsewhere {
        // The stored error may quote a payload, which must not reach the log.
        return TableState::Unavailable(LaneError::new(format!(
            "the destination is unavailable for the earlier table {table}"
        )));
    }
    TableState::Delivering
}

/// Whether the table has stopped because the destination lacks statements that it had confirmed.
pub(super) fn has_lost_data(backlog: &TableBacklog) -> bool {
    backlog.cursors.iter().filter_map(Cursor::stop).any(|stop| stop.reason == StopReason::DestinationBehind)
}
