//! Registers destinations.

use litepost_core::{LaneAssignment, Millis};
use litepost_store::StoredState as _;
use litepost_store::failpoint::{self, Failpoint};
use litepost_store::lanes::StartPosition;
use litepost_store::lease::must_be;
use litepost_store::routing::check_ledger_change;
use litepost_store::{StoreError, clock};

use super::load::assignment_from_row;
use crate::db::{Db, RowColumns as _};
use crate::lock::{self, CommitDurability};

const DOING: &str = "registering a destination";

/// Tokens start above those that ledgers remember, and the first new lane counts the purged dead letters.
const INSERT_CURSORS: &str = "INSERT INTO litepost_cursor (destination, lane, lanes, start_after, acked, updated_at, ordering, priority, \
      token, purged, ledger, generation) \
    SELECT $1, n, $2, $3, $3, $4, $5, $6, \
      coalesce((SELECT value::bigint FROM litepost_meta WHERE name = 'first_token'), 0), \
      (SELECT coalesce(sum(purged), 0) FROM litepost_tally WHERE destination = $1 AND n = 0 AND known.lanes = 0), \
      coalesce(known.ledger, 0), \
      coalesce(known.generation, (SELECT max(generation) + 1 FROM litepost_split WHERE destination = $1), 0) \
    FROM generate_series(0, $2 - 1) n, (SELECT count(*) AS lanes, max(ledger) AS ledger, max(generation) AS generation \
      FROM litepost_cursor WHERE destination = $1) known \
    ON CONFLICT DO NOTHING";

/// Creates the destination's missing cursors. They start where its existing lanes did, or else at `start`.
pub(super) fn register(
    db: &Db,
    destination: &str,
    assignment: &LaneAssignment,
    start: StartPosition,
) -> Result<(), StoreError> {
    let has_all_lanes = read_lane_starts(db, destination, assignment)?.len() == assignment.lanes as usize;
    if has_all_lanes {
        return Ok(());
    }

    // Committed events that are still in the intake belong before a start that is now.
    if start != StartPosition::Earliest {
        crate::sequencer::sequence_all(db)?;
    }
    // Times have no index, so search the log before taking the lock. Under the lock, the search only resumes.
    let log_start = 0;
    let searched_upto =
        if let StartPosition::At(time) = start { position_before_time(db, time, log_start)? } else { log_start };

    let tx = lock::begin_locked(db, DOING)?;
    // Counters without a cursor mean that the cursor was lost. Starting later would skip its pending events.
    let counter_row =
        db.query_first(DOING, "SELECT FROM litepost_tally WHERE destination = $1 LIMIT 1", &[&destination])?;
    let start = if counter_row.is_some() { StartPosition::Earliest } else { start };
    let start_after = match (read_lane_starts(db, destination, assignment)?.into_iter().min(), start) {
        (Some(earliest_lane_start), _) => earliest_lane_start,
        (None, StartPosition::Earliest) => {
            let sql = "SELECT coalesce((SELECT min(seq) - 1 FROM litepost_log), pruned) FROM litepost_head";
            db.query_value(DOING, sql, &[])?.unwrap_or(0)
        }
        (None, StartPosition::Now) => db.newest_position()?.0,
        (None, StartPosition::At(time)) => position_before_time(db, time, searched_upto)?,
    };

    let lane_count = i64::from(assignment.lanes);
    let ordering = assignment.ordering.as_str();
    let priority = assignment.priority.to_text();
    db.execute(
        DOING,
        INSERT_CURSORS,
        &[&destination, &lane_count, &start_after, &clock::wall().0, &ordering, &priority],
    )?;
    failpoint::pass(Failpoint::RegisterBeforeCommit, DOING)?;
    tx.commit()?;
    failpoint::hit(Failpoint::RegisterAfterCommit);
    Ok(())
}

/// The position after which each existing lane began. Fails unless its stored assignment is `expected_assignment`.
fn read_lane_starts(db: &Db, destination: &str, expected_assignment: &LaneAssignment) -> Result<Vec<i64>, StoreError> {
    let sql = "SELECT start_after, lanes, ordering, priority FROM litepost_cursor WHERE destination = $1";
    let rows = db.query(DOING, sql, &[&destination])?;
    rows.iter()
        .map(|row| {
            let first_assignment_column = 1;
            let stored_assignment = assignment_from_row(row, first_assignment_column, "litepost_cursor")?;
            must_be(destination, &stored_assignment, expected_assignment)?;
            row.column(0)
        })
        .collect()
}

/// The position before the first event after `searched_upto` that was written at `time` or later; the newest if there
/// is none.
fn position_before_time(db: &Db, time: Millis, searched_upto: i64) -> Result<i64, StoreError> {
    let sql = "SELECT coalesce((SELECT min(seq) - 1 FROM litepost_log WHERE seq > $2 AND created_at >= $1), h.seq) \
        FROM litepost_head h";
    Ok(db.query_value(DOING, sql, &[&time.0, &searched_upto])?.unwrap_or(0))
}

/// Records whether the destination keeps a ledger. A change resets `reached`, the positions that it has confirmed, in
/// its cursors and its former lane assignments.
pub(super) fn note_ledger(db: &Db, destination: &str, has_ledger: bool) -> Result<(), StoreError> {
    check_ledger_change(db, destination, has_ledger)?;
    let sql = "WITH changed AS (UPDATE litepost_cursor SET ledger = $2, reached = 0 WHERE destination = $1 \
          AND EXISTS (SELECT FROM litepost_cursor WHERE destination = $1 AND ledger <> $2) RETURNING 1) \
        UPDATE litepost_split SET reached = '' WHERE destination = $1 AND reached <> '' AND EXISTS (SELECT FROM changed)";
    lock::query_locked(db, DOING, CommitDurability::Synced, sql, &[&destination, &i64::from(has_ledger)]).map(drop)
}

/// Marks the destination's lanes that have no holder as stalled.
pub(super) fn note_stalled(db: &Db, destination: &str, reason: &str) -> Result<(), StoreError> {
    let sql = "UPDATE litepost_cursor SET state_since = CASE WHEN state = 'stalled' THEN state_since ELSE $3 END, \
        state = 'stalled', state_error = $2 WHERE destination = $1 AND owner IS NULL";
    let doing = "writing the state of a destination";
    lock::query_locked(db, doing, CommitDurability::Lazy, sql, &[&destination, &reason, &clock::wall().0]).map(drop)
}
