//! Reads the saved state of a lane. The caller's transaction makes the reads consistent.

use std::collections::BTreeMap;

use litepost_core::pipeline::{
    BlockedGroup, BlockedState, DeliveryCounters, LaneState, OperatorDecisions, ScheduledRows,
};
use litepost_core::{
    Lane, LaneAssignment, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq, SeqRanges, TopicFilter,
};
use litepost_store::lanes::{CursorRow, FormerAssignment, LeaseHeartbeat};
use litepost_store::stored_error::decode_event_error;
use litepost_store::{LoadedLane, StoreError};
use tokio_postgres::Row;

use super::decode_u32;
use crate::db::{Db, Params, RowColumns as _};

const DOING: &str = "loading a lane";

/// The position up to which no lane of destination `$1` has anything left to do.
macro_rules! settled_by_all {
    () => {
        "least((SELECT min(acked) FROM litepost_cursor WHERE destination = $1), \
           (SELECT min(first_seq) - 1 FROM litepost_blocked WHERE destination = $1))"
    };
}

/// Reads a lane's state, with all its scheduled events, and its cursor; see [`litepost_store::LaneWrite::load`].
pub(crate) fn load_lane(db: &Db, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
    let no_horizon = None;
    load_until(db, destination, lane, no_horizon).map(|loaded| (loaded.state, loaded.row))
}

/// Reads a lane without the scheduled events that are due after `horizon`; see
/// [`litepost_store::LaneWrite::load_until`].
pub(crate) fn load_until(
    db: &Db,
    destination: &str,
    lane: u32,
    horizon: Option<Millis>,
) -> Result<LoadedLane, StoreError> {
    let sql = concat!(
        "SELECT lanes, start_after, acked, acked_above, delivered, dead, expired, skipped, unrouted, owner, holder, token, beat, \
         lease_ms, state, state_error, state_since, updated_at, reached, generation, ",
        settled_by_all!(),
        ", CASE WHEN EXISTS (SELECT FROM litepost_blocked \
           WHERE destination = $1 AND lane = $2 AND state = 'scheduled' AND next_attempt > $3) \
         THEN (SELECT min(first_seq) FROM litepost_blocked WHERE destination = $1 AND lane = $2) END \
         FROM litepost_cursor WHERE destination = $1 AND lane = $2"
    );
    let lane_index = i64::from(lane);
    let horizon_ms = horizon.map_or(i64::MAX, |time| time.0);
    let Some(row) = db.query_first(DOING, sql, &[&destination, &lane_index, &horizon_ms])? else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };

    let invalid_ranges = StoreError::BadState { table: "litepost_cursor", column: "acked_above" };
    // Two ranges instead of `<>`, so that an index can skip the distant scheduled events.
    let within_horizon = "(state < 'scheduled' OR state > 'scheduled' OR state = 'scheduled' AND next_attempt <= $3)";
    let state = LaneState {
        acked: Seq(row.column(2)?),
        acked_above: SeqRanges::parse(row.column(3)?).ok_or(invalid_ranges)?,
        blocked: read_blocked_groups(db, within_horizon, &[&destination, &lane_index, &horizon_ms])?,
        decisions: read_decisions(db, destination)?,
        ..LaneState::default()
    };

    // The query's last column, which is NULL unless scheduled events were left out.
    let first_blocked = row.column::<Option<i64>>(21)?.map(Seq);
    let former_assignments = read_former_assignments(db, destination)?;
    Ok(LoadedLane { state, row: decode_cursor_row(&row, lane, former_assignments)?, first_blocked })
}

/// Decodes the row of `litepost_cursor` that [`load_until`] selects.
fn decode_cursor_row(row: &Row, lane: u32, former_assignments: Vec<FormerAssignment>) -> Result<CursorRow, StoreError> {
    let holder = row.column(10)?;
    let token = row.column(11)?;
    let renewal_count = row.column(12)?;
    let lease_ms = row.column(13)?;

    Ok(CursorRow {
        lane: Lane { index: lane, count: decode_u32(row, 0, "litepost_cursor", "lanes")? },
        generation: row.column(19)?,
        former: former_assignments.into(),
        // No lane of the destination has anything left to do up to this position.
        settled_by_all: Seq(row.column(20)?),
        start_after: Seq(row.column(1)?),
        counters: DeliveryCounters {
            delivered: row.column(4)?,
            dead: row.column(5)?,
            expired: row.column(6)?,
            skipped: row.column(7)?,
            unrouted: row.column(8)?,
        },
        // The highest position that the destination has confirmed in order.
        reached: Seq(row.column(18)?),
        held_by: row.column::<Option<String>>(9)?.map(|owner| LeaseHeartbeat {
            token,
            beat: renewal_count,
            lease_ms,
            owner,
            holder,
        }),
        state: row.column(14)?,
        state_error: row.column(15)?,
        state_since: row.column::<Option<i64>>(16)?.map(Millis),
        updated_at: Millis(row.column(17)?),
    })
}

/// Reads the selected scheduled events of a lane; see [`litepost_store::LogRead::scheduled`].
pub(crate) fn read_scheduled(
    db: &Db,
    destination: &str,
    lane: u32,
    selection: &ScheduledRows,
) -> Result<Vec<BlockedGroup>, StoreError> {
    let lane = i64::from(lane);
    let groups = match selection {
        ScheduledRows::Due(due_after, due_by) => {
            let condition = "state = 'scheduled' AND next_attempt > $3 AND next_attempt <= $4";
            read_blocked_groups(db, condition, &[&destination, &lane, &due_after.0, &due_by.0])?
        }
        ScheduledRows::Skipped(seqs) | ScheduledRows::Cancelled(seqs) => {
            // A scheduled event is a group of its own, named after its position.
            let group_names: Vec<String> = seqs.iter().map(Seq::to_string).collect();
            read_blocked_groups(
                db,
                "line_kind = 'event' AND line = ANY($3) AND state = 'scheduled'",
                &[&destination, &lane, &group_names],
            )?
        }
    };
    Ok(groups.into_values().collect())
}

/// Counts a lane's blocked groups, except for the scheduled events that are due after `due_by`.
pub(crate) fn count_blocked(db: &Db, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError> {
    let sql = "SELECT count(*) FROM litepost_blocked WHERE destination = $1 AND lane = $2 \
        AND (state <> 'scheduled' OR next_attempt <= $3) AND (state <> 'held' OR waiting > 0)";
    let count = db
        .query_first(DOING, sql, &[&destination, &i64::from(lane), &due_by.0])?
        .map_or(Ok(0_i64), |row| row.column(0))?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// Reads a lane's blocked groups that meet `condition`. `parameters` begins with the destination and the lane.
fn read_blocked_groups(
    db: &Db,
    condition: &str,
    parameters: Params<'_>,
) -> Result<BTreeMap<OrderingGroup, BlockedGroup>, StoreError> {
    let invalid_column = |column| StoreError::BadState { table: "litepost_blocked", column };
    let sql = format!(
        "SELECT line_kind, line, first_seq, waiting, state, attempts, error_code, error, blocked_at, next_attempt \
         FROM litepost_blocked WHERE destination = $1 AND lane = $2 AND {condition}"
    );

    let mut groups = BTreeMap::new();
    for row in db.query(DOING, &sql, parameters)? {
        let kind = OrderingGroupKind::parse(row.column(0)?).ok_or_else(|| invalid_column("line_kind"))?;
        let blocked_group = BlockedGroup {
            first: Seq(row.column(2)?),
            waiting: row.column(3)?,
            state: BlockedState::parse(row.column(4)?).ok_or_else(|| invalid_column("state"))?,
            attempts: decode_u32(&row, 5, "litepost_blocked", "attempts")?,
            error_code: row.column(6)?,
            error: row.column::<Option<&str>>(7)?.map(decode_event_error),
            blocked_at: Millis(row.column(8)?),
            next_attempt: Millis(row.column(9)?),
        };
        let name: &str = row.column(1)?;
        groups.insert(OrderingGroup { kind, name: name.into() }, blocked_group);
    }
    Ok(groups)
}

/// Reads a destination's skips, dead letters and pauses, and the accepted gaps in the log. Dead letters count only
/// after the position that all lanes have settled, because earlier events are not read again.
pub(crate) fn read_decisions(db: &Db, destination: &str) -> Result<OperatorDecisions, StoreError> {
    let sql = concat!(
        "SELECT 'skip', seq, 0::bigint, '' FROM litepost_skip WHERE destination = $1 \
         UNION ALL SELECT 'dead', seq, coalesce(replayed_as, 0), '' FROM litepost_dead \
           WHERE destination = $1 AND coalesce(replayed_as, 0) <> seq AND seq > ",
        settled_by_all!(),
        " UNION ALL SELECT 'dead', seq, 0, '' FROM litepost_settled WHERE destination = $1 \
         UNION ALL SELECT kind, 0, 0, name FROM litepost_pause WHERE destination = $1 \
         UNION ALL SELECT 'hole', first_seq, last_seq, '' FROM litepost_hole"
    );

    let mut decisions = OperatorDecisions::default();
    for row in db.query("loading operator decisions", sql, &[&destination])? {
        let seq = row.seq(1)?;
        // The position of a dead letter's replay, or the end of an accepted gap.
        let related_seq = row.seq(2)?;
        let name: &str = row.column(3)?;
        let kind: &str = row.column(0)?;

        match kind {
            // A negative mark: a replay stands for the event, and its dead letter was purged.
            "skip" if seq.0 < 0 => decisions.replayed.extend([Seq(-seq.0)]),
            "skip" => decisions.skips.extend([seq]),
            "dead" => {
                // A dead letter or another settled event, which must not rejoin a blocked group when it is read again.
                decisions.buried.insert(seq);
                let has_later_replay = related_seq > seq;
                decisions.replayed.extend(has_later_replay.then_some(seq));
            }
            "topic" => _ = decisions.paused_topics.insert(name.into()),
            "key" => _ = decisions.paused_keys.insert(name.into()),
            "hole" => _ = decisions.holes.insert_range(seq, related_seq),
            _ => {}
        }
    }
    Ok(decisions)
}

/// The events that are settled although a blocked group may start before them, in order.
pub(super) fn read_settled_seqs(db: &Db, destination: &str) -> Result<Vec<Seq>, StoreError> {
    let sql = "SELECT seq FROM litepost_settled WHERE destination = $1 ORDER BY seq";
    db.query(DOING, sql, &[&destination])?.iter().map(|row| row.column(0).map(Seq)).collect()
}

/// The earlier lane assignments, oldest first.
pub(crate) fn read_former_assignments(db: &Db, destination: &str) -> Result<Vec<FormerAssignment>, StoreError> {
    let sql = "SELECT generation, counts <> 0, lanes, ordering, priority, reached FROM litepost_split WHERE destination = $1 \
        ORDER BY generation";

    let decode_row = |row: &Row| {
        // `reached` lists, for each lane, the position that the destination had confirmed.
        let seq_texts = row.column::<&str>(5)?.split(',').filter(|text| !text.is_empty());
        let reached: Result<Vec<Seq>, _> = seq_texts.map(|text| text.parse().map(Seq)).collect();
        Ok(FormerAssignment {
            generation: row.column(0)?,
            split: assignment_from_row(row, 2, "litepost_split")?,
            // Whether the events that were applied under this assignment stay applied.
            counts: row.column(1)?,
            reached: reached.map_err(|_| StoreError::BadState { table: "litepost_split", column: "reached" })?,
        })
    };

    db.query(DOING, sql, &[&destination])?.iter().map(decode_row).collect()
}

/// The destination's lane assignment.
pub(crate) fn read_assignment(db: &Db, destination: &str) -> Result<LaneAssignment, StoreError> {
    let sql = "SELECT lanes, ordering, priority FROM litepost_cursor WHERE destination = $1 LIMIT 1";
    match db.query_first("reading the lane assignment", sql, &[&destination])? {
        Some(row) => assignment_from_row(&row, 0, "litepost_cursor"),
        None => Err(StoreError::UnknownDestination { destination: destination.into() }),
    }
}

/// Reads the columns `lanes, ordering, priority` of `table`, the first of which is at `first_index`.
pub(super) fn assignment_from_row(
    row: &Row,
    first_index: usize,
    table: &'static str,
) -> Result<LaneAssignment, StoreError> {
    decode_assignment(
        decode_u32(row, first_index, table, "lanes")?,
        row.column(first_index + 1)?,
        row.column(first_index + 2)?,
        table,
    )
}

pub(super) fn decode_assignment(
    lanes: u32,
    ordering: &str,
    priority: &str,
    table: &'static str,
) -> Result<LaneAssignment, StoreError> {
    let invalid_column = |column| StoreError::BadState { table, column };
    Ok(LaneAssignment {
        lanes,
        ordering: Ordering::parse(ordering).ok_or_else(|| invalid_column("ordering"))?,
        priority: TopicFilter::from_text(priority).ok_or_else(|| invalid_column("priority"))?,
    })
}
