//! Reads the saved state of a lane. The caller's transaction makes the reads consistent.

use std::collections::BTreeMap;

use litepost_core::pipeline::{
    BlockedGroup, BlockedState, DeliveryCounters, LaneState, OperatorDecisions, ScheduledRows,
};
use litepost_core::{
    Lane, LaneAssignment, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq, SeqRanges, TopicFilter,
};
use litepost_store::lanes::{CursorRow, FormerAssignment, LeaseHeartbeat};
use litepost_store::{LoadedLane, StoreError};
use tokio_postgres::Row;

use super::small;
use crate::db::{Db, Params, RowColumns as _};

const DOING: &str = "loading a lane";

/// The position up to which no lane of destination `$1` has anything left to do.
macro_rules! settled_by_all {
    () => {
        "least((SELECT min(acked) FROM litepost_cursor WHERE destination = $1), \
           (SELECT min(first_seq) - 1 FROM litepost_blocked WHERE destination = $1))"
    };
}

/// See [`litepost_store::LaneWrite::load`].
pub(crate) fn load(db: &Db, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
    load_until(db, destination, lane, None).map(|loaded| (loaded.state, loaded.row))
}

/// See [`litepost_store::LaneWrite::load_until`].
pub(super) fn load_until(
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
    let (index, horizon) = (i64::from(lane), horizon.map_or(i64::MAX, |at| at.0));
    let Some(row) = db.first(DOING, sql, &[&destination, &index, &horizon])? else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };
    let unreadable = StoreError::BadState { table: "litepost_cursor", column: "acked_above" };
    let near = "(state < 'scheduled' OR state > 'scheduled' OR state = 'scheduled' AND next_attempt <= $3)";
    let state = LaneState {
        acked: Seq(row.column(2)?),
        acked_above: SeqRanges::parse(row.column(3)?).ok_or(unreadable)?,
        blocked: blocked(db, near, &[&destination, &index, &horizon])?,
        decisions: decisions(db, destination)?,
        ..LaneState::default()
    };
    let first_blocked = row.column::<Option<i64>>(21)?.map(Seq);
    Ok(LoadedLane { state, row: cursor(&row, lane, former(db, destination)?)?, first_blocked })
}

fn cursor(row: &Row, lane: u32, former: Vec<FormerAssignment>) -> Result<CursorRow, StoreError> {
    let (holder, token, beat, lease_ms) = (row.column(10)?, row.column(11)?, row.column(12)?, row.column(13)?);
    Ok(CursorRow {
        lane: Lane { index: lane, count: small(row, 0, "litepost_cursor", "lanes")? },
        generation: row.column(19)?,
        former: former.into(),
        settled_by_all: Seq(row.column(20)?),
        start_after: Seq(row.column(1)?),
        counters: DeliveryCounters {
            delivered: row.column(4)?,
            dead: row.column(5)?,
            expired: row.column(6)?,
            skipped: row.column(7)?,
            unrouted: row.column(8)?,
        },
        reached: Seq(row.column(18)?),
        held_by: row.column::<Option<String>>(9)?.map(|owner| LeaseHeartbeat { token, beat, lease_ms, owner, holder }),
        state: row.column(14)?,
        state_error: row.column(15)?,
        state_since: row.column::<Option<i64>>(16)?.map(Millis),
        updated_at: Millis(row.column(17)?),
    })
}

/// See [`litepost_store::LogRead::scheduled`].
pub(crate) fn scheduled(
    db: &Db,
    destination: &str,
    lane: u32,
    which: &ScheduledRows,
) -> Result<Vec<BlockedGroup>, StoreError> {
    let lane = i64::from(lane);
    let lines = match which {
        ScheduledRows::Due(after, last) => {
            let condition = "state = 'scheduled' AND next_attempt > $3 AND next_attempt <= $4";
            blocked(db, condition, &[&destination, &lane, &after.0, &last.0])?
        }
        ScheduledRows::Skipped(seqs) | ScheduledRows::Cancelled(seqs) => {
            let names: Vec<String> = seqs.iter().map(Seq::to_string).collect();
            blocked(
                db,
                "line_kind = 'event' AND line = ANY($3) AND state = 'scheduled'",
                &[&destination, &lane, &names],
            )?
        }
    };
    Ok(lines.into_values().collect())
}

/// See [`litepost_store::LogRead::count_blocked`].
pub(crate) fn count_blocked(db: &Db, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError> {
    let sql = "SELECT count(*) FROM litepost_blocked WHERE destination = $1 AND lane = $2 \
        AND (state <> 'scheduled' OR next_attempt <= $3)";
    let count =
        db.first(DOING, sql, &[&destination, &i64::from(lane), &due_by.0])?.map_or(Ok(0_i64), |row| row.column(0))?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// The parameters begin with the destination and the lane.
fn blocked(
    db: &Db,
    condition: &str,
    parameters: Params<'_>,
) -> Result<BTreeMap<OrderingGroup, BlockedGroup>, StoreError> {
    let bad = |column| StoreError::BadState { table: "litepost_blocked", column };
    let sql = format!(
        "SELECT line_kind, line, first_seq, waiting, state, attempts, error_code, error, blocked_at, next_attempt \
         FROM litepost_blocked WHERE destination = $1 AND lane = $2 AND {condition}"
    );
    let mut lines = BTreeMap::new();
    for row in db.query(DOING, &sql, parameters)? {
        let kind = OrderingGroupKind::parse(row.column(0)?).ok_or_else(|| bad("line_kind"))?;
        let waits = BlockedGroup {
            first: Seq(row.column(2)?),
            waiting: row.column(3)?,
            state: BlockedState::parse(row.column(4)?).ok_or_else(|| bad("state"))?,
            attempts: small(&row, 5, "litepost_blocked", "attempts")?,
            error_code: row.column(6)?,
            error: row.column(7)?,
            blocked_at: Millis(row.column(8)?),
            next_attempt: Millis(row.column(9)?),
        };
        lines.insert(OrderingGroup { kind, name: row.column::<&str>(1)?.into() }, waits);
    }
    Ok(lines)
}

/// What operators have decided. Of the dead letters, only those count that may be read again.
pub(crate) fn decisions(db: &Db, destination: &str) -> Result<OperatorDecisions, StoreError> {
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
        let (seq, other, name) = (Seq(row.column(1)?), Seq(row.column(2)?), row.column::<&str>(3)?);
        match row.column::<&str>(0)? {
            // A replay stands for the event, and its dead letter was purged.
            "skip" if seq.0 < 0 => decisions.replayed.extend([Seq(-seq.0)]),
            "skip" => decisions.skips.extend([seq]),
            "dead" => {
                decisions.buried.insert(seq);
                decisions.replayed.extend((other > seq).then_some(seq));
            }
            "topic" => _ = decisions.paused_topics.insert(name.into()),
            "key" => _ = decisions.paused_keys.insert(name.into()),
            "hole" => _ = decisions.holes.insert_range(seq, other),
            _ => {}
        }
    }
    Ok(decisions)
}

/// The events that are settled although a blocked line may start before them, in order.
pub(super) fn settled(db: &Db, destination: &str) -> Result<Vec<Seq>, StoreError> {
    let sql = "SELECT seq FROM litepost_settled WHERE destination = $1 ORDER BY seq";
    db.query(DOING, sql, &[&destination])?.iter().map(|row| row.column(0).map(Seq)).collect()
}

/// The earlier lane assignments, oldest first.
pub(crate) fn former(db: &Db, destination: &str) -> Result<Vec<FormerAssignment>, StoreError> {
    let sql = "SELECT generation, counts <> 0, lanes, ordering, priority, reached FROM litepost_split WHERE destination = $1 \
        ORDER BY generation";
    let read = |row: &Row| {
        let lanes = row.column::<&str>(5)?.split(',').filter(|lane| !lane.is_empty());
        let reached: Result<Vec<Seq>, _> = lanes.map(|lane| lane.parse().map(Seq)).collect();
        Ok(FormerAssignment {
            generation: row.column(0)?,
            split: split_of(row, 2, "litepost_split")?,
            counts: row.column(1)?,
            reached: reached.map_err(|_| StoreError::BadState { table: "litepost_split", column: "reached" })?,
        })
    };
    db.query(DOING, sql, &[&destination])?.iter().map(read).collect()
}

/// The destination's lane assignment.
pub(crate) fn split(db: &Db, destination: &str) -> Result<LaneAssignment, StoreError> {
    let sql = "SELECT lanes, ordering, priority FROM litepost_cursor WHERE destination = $1 LIMIT 1";
    match db.first("reading the lane assignment", sql, &[&destination])? {
        Some(row) => split_of(&row, 0, "litepost_cursor"),
        None => Err(StoreError::UnknownDestination { destination: destination.into() }),
    }
}

/// Reads the columns `lanes, ordering, priority` of `table`, the first of which is at `at`.
pub(super) fn split_of(row: &Row, at: usize, table: &'static str) -> Result<LaneAssignment, StoreError> {
    decode_split(small(row, at, table, "lanes")?, row.column(at + 1)?, row.column(at + 2)?, table)
}

pub(super) fn decode_split(
    lanes: u32,
    ordering: &str,
    priority: &str,
    table: &'static str,
) -> Result<LaneAssignment, StoreError> {
    let bad = |column| StoreError::BadState { table, column };
    Ok(LaneAssignment {
        lanes,
        ordering: Ordering::parse(ordering).ok_or_else(|| bad("ordering"))?,
        priority: TopicFilter::from_text(priority).ok_or_else(|| bad("priority"))?,
    })
}
