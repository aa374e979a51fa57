//! Reads the blocked ordering groups of a lane.
//!
//! `litepost_blocked_by_due` keeps these reads independent of the number of distant scheduled events.

use std::collections::BTreeMap;

use litepost_core::pipeline::{BlockedGroup, BlockedState, ScheduledRows};
use litepost_core::{Millis, OrderingGroup, OrderingGroupKind, Seq};
use litepost_store::stored_error::decode_event_error;
use rusqlite::{Connection, Params, Row, params};

use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "loading blocked keys";

/// The first position of the blocked groups that meet the conditions, or NULL. The `+` makes SQLite stop at the first
/// match in the order of positions, instead of reading all of them.
macro_rules! first_blocked {
    ($present:literal, $matching:literal) => {
        concat!(
            "CASE WHEN EXISTS (SELECT 1 FROM main.litepost_blocked WHERE ",
            $present,
            ") THEN (SELECT first_seq FROM main.litepost_blocked WHERE +destination = ?1",
            $matching,
            " ORDER BY first_seq LIMIT 1) END"
        )
    };
}

/// The position up to which no lane of destination `?1` has anything left to do.
macro_rules! settled_by_all {
    () => {
        concat!(
            "min((SELECT min(acked) FROM main.litepost_cursor WHERE destination = ?1), coalesce(",
            $crate::lanes::blocked::first_blocked!("destination = ?1", ""),
            " - 1, 9223372036854775807))"
        )
    };
}

pub(super) use {first_blocked, settled_by_all};

/// The blocked groups of a lane, except for the scheduled events that are due after `horizon`.
pub(super) fn load_groups(
    connection: &Connection,
    destination: &str,
    lane: u32,
    horizon: Option<Millis>,
) -> Result<BTreeMap<OrderingGroup, BlockedGroup>, StoreError> {
    let Some(horizon) = horizon else { return select_groups(connection, "true", params![destination, lane]) };

    // Two ranges instead of `<>`, so that the index can skip the scheduled events.
    let mut groups = select_groups(connection, "state < 'scheduled'", params![destination, lane])?;
    groups.append(&mut select_groups(connection, "state > 'scheduled'", params![destination, lane])?);
    groups.append(&mut select_due_between(connection, destination, lane, (Millis(i64::MIN), horizon))?);
    Ok(groups)
}

/// The first position of a lane's blocked groups, if it has a scheduled event that is due after `horizon`.
pub(super) fn first_if_distant(
    connection: &Connection,
    destination: &str,
    lane: u32,
    horizon: Millis,
) -> Result<Option<Seq>, StoreError> {
    let sql = concat!(
        "SELECT ",
        first_blocked!(
            // The result is NULL unless a row meets this condition.
            "destination = ?1 AND lane = ?2 AND state = 'scheduled' AND next_attempt > ?3",
            // Which of the destination's groups to search. The `+` makes SQLite scan in order of position.
            " AND +lane = ?2"
        )
    );
    let first_seq: Option<i64> = connection.value(DOING, sql, params![destination, lane, horizon.0])?;
    Ok(first_seq.map(Seq))
}

/// The rows of a lane's selected scheduled events; see [`litepost_store::LogRead::scheduled`].
pub(crate) fn load_scheduled(
    connection: &Connection,
    destination: &str,
    lane: u32,
    selection: &ScheduledRows,
) -> Result<Vec<BlockedGroup>, StoreError> {
    let groups = match selection {
        ScheduledRows::Due(after, last) => select_due_between(connection, destination, lane, (*after, *last))?,
        ScheduledRows::Skipped(seqs) | ScheduledRows::Cancelled(seqs) => {
            // A scheduled event is a group of its own, named by its position. The `+` rules out an index by state.
            let condition = "line_kind = 'event' AND line = ?3 AND +state = 'scheduled'";
            let mut groups = BTreeMap::new();
            for seq in seqs {
                groups.extend(select_groups(connection, condition, params![destination, lane, seq.to_string()])?);
            }
            groups
        }
    };
    Ok(groups.into_values().collect())
}

/// Counts a lane's blocked groups, without empty holds and scheduled events that are due after `due_by`; see
/// [`litepost_store::LogRead::count_blocked`].
pub(crate) fn count_groups(
    connection: &Connection,
    destination: &str,
    lane: u32,
    due_by: Millis,
) -> Result<usize, StoreError> {
    let sql = "SELECT count(*) FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 \
        AND (state <> 'scheduled' OR next_attempt <= ?3) AND (state <> 'held' OR waiting > 0)";
    let count: i64 = connection.value(DOING, sql, params![destination, lane, due_by.0])?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

fn select_due_between(
    connection: &Connection,
    destination: &str,
    lane: u32,
    (after, last): (Millis, Millis),
) -> Result<BTreeMap<OrderingGroup, BlockedGroup>, StoreError> {
    let condition = "state = 'scheduled' AND next_attempt > ?3 AND next_attempt <= ?4";
    select_groups(connection, condition, params![destination, lane, after.0, last.0])
}

/// A lane's blocked groups that meet `condition`. The parameters begin with the destination and the lane.
fn select_groups(
    connection: &Connection,
    condition: &str,
    parameters: impl Params,
) -> Result<BTreeMap<OrderingGroup, BlockedGroup>, StoreError> {
    let sql = format!(
        "SELECT line_kind, line, first_seq, waiting, state, attempts, error_code, error, blocked_at, next_attempt \
         FROM main.litepost_blocked WHERE destination = ?1 AND lane = ?2 AND {condition}"
    );
    let mut statement = connection.prepare_cached(&sql).doing(DOING)?;
    let mut rows = statement.query(parameters).doing(DOING)?;

    let mut next_group = || rows.next().doing(DOING).and_then(|row| row.map(decode_group).transpose());
    std::iter::from_fn(|| next_group().transpose()).collect()
}

fn decode_group(row: &Row<'_>) -> Result<(OrderingGroup, BlockedGroup), StoreError> {
    let invalid_column = |column| StoreError::BadState { table: "litepost_blocked", column };
    let text_column = |index: usize| row.get_ref(index).and_then(|value| Ok(value.as_str()?)).doing(DOING);

    let group = OrderingGroup {
        kind: OrderingGroupKind::parse(text_column(0)?).ok_or_else(|| invalid_column("line_kind"))?,
        name: text_column(1)?.into(),
    };
    let blocked_group = BlockedGroup {
        first: Seq(row.get(2).doing(DOING)?),
        waiting: row.get(3).doing(DOING)?,
        state: BlockedState::parse(text_column(4)?).ok_or_else(|| invalid_column("state"))?,
        attempts: row.get(5).doing(DOING)?,
        error_code: row.get(6).doing(DOING)?,
        error: row.get::<_, Option<String>>(7).doing(DOING)?.as_deref().map(decode_event_error),
        blocked_at: Millis(row.get(8).doing(DOING)?),
        next_attempt: Millis(row.get(9).doing(DOING)?),
    };
    Ok((group, blocked_group))
}
