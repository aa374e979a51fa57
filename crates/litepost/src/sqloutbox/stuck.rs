//! The rows that stop a table's delivery, under the numbers that sqloutbox's commands take.
//!
//! Invariant: only reads, and reads no event after the first of a table.

use litepost_core::Seq;
use litepost_core::statement::STATEMENT_KIND;
use litepost_store::LaneError;
use rusqlite::{Connection, OptionalExtension as _, params};
use serde::Serialize;

use super::chain::{ChainBreakKind, ChainChecker};
use super::layout::SqloutboxTables;
use super::{SEQ_HEADER, survey};
use crate::aside::ALL_EVENTS;
use crate::error::{ErrorContext as _, StoreError};
use crate::schema::{self, SchemaState};

const DOING: &str = "finding stuck rows";

/// The most rows of the log that are listed for one file.
const MAX_LISTED_ROWS: u32 = 100;

/// The first pending row of a table that does not advance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StuckSqloutboxRow {
    /// The table.
    pub namespace: String,
    /// The number that sqloutbox gave the row, or else its position.
    pub seq: i64,
    /// Its position in the log; `None` while it is in sqloutbox's queue.
    pub position: Option<Seq>,
    /// The destination that it is stuck at; `None` while it is in sqloutbox's queue.
    pub destination: Option<String>,
    /// Why it is stuck.
    pub reason: StuckReason,
    /// Failed attempts.
    pub attempts: i64,
    /// The last error.
    #[serde(skip)]
    pub error: Option<LaneError>,
    /// Whether the rest of the table continues, because only the row and later ones of its key wait.
    #[serde(skip)]
    pub is_isolated: bool,
}

/// Why a row is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StuckReason {
    /// The destination rejected it, and it will be retried.
    Rejected,
    /// It is held after a dead letter.
    Held,
    /// The destination is unavailable, or delivery to it has stopped.
    Destination,
    /// It is missing from the log, or the row before it is missing from sqloutbox's queue.
    Lost,
}

/// The rows that stop a file's delivery: those in the log, then those still in sqloutbox's queue. `table` is the table
/// that the file is named after. Events of other topics count only if they are SQL statements.
pub fn stuck(connection: &Connection, table: &str) -> Result<Vec<StuckSqloutboxRow>, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;

    let mut stuck_rows = Vec::new();
    if matches!(schema::version(&snapshot)?, SchemaState::Current(_) | SchemaState::Older(_)) {
        schema::require_known(&snapshot)?;
        stuck_rows = find_stuck_in_log(&snapshot, table)?;
    }
    if let Some(layout) = SqloutboxTables::read(&snapshot)? {
        for namespace in survey::namespaces(&snapshot, layout)? {
            stuck_rows.extend(find_stuck_in_queue(&snapshot, layout, namespace)?);
        }
    }

    snapshot.commit().doing(DOING)?;
    Ok(stuck_rows)
}

/// The log's events that stop delivery: the first of each held or failing group, and the next one of each lane whose
/// circuit breaker is not closed. Lists only SQL statements, and events whose topic is `table`.
fn find_stuck_in_log(connection: &Connection, table: &str) -> Result<Vec<StuckSqloutboxRow>, StoreError> {
    // First the blocked groups, then the lanes with an outage, which get the state `destination`. Such a lane is stuck
    // at the first blocked event of `table` (`?2`), so that both are listed as one, or else at its next event.
    // The named indexes skip the scheduled events, of which there may be millions.
    let stuck_positions_sql = "SELECT destination, first_seq AS position, state, attempts, error, \
        line_kind <> 'topic' AS is_isolated FROM main.litepost_blocked INDEXED BY litepost_blocked_by_due \
        WHERE (destination, lane) IN (SELECT destination, lane FROM main.litepost_cursor) \
        AND state IN ('backoff', 'held', 'releasing') \
        AND iif(state = 'held', error_code IS NOT 'paused' AND waiting > 0, attempts > 0) \
        UNION ALL SELECT destination, coalesce( \
          (SELECT min(first_seq) FROM main.litepost_blocked INDEXED BY litepost_blocked_by_line \
           WHERE line_kind IN ('key', 'topic') AND line = ?2 AND destination = c.destination), \
          (SELECT c.acked + 1 FROM main.litepost_outbox WHERE seq > c.acked LIMIT 1)), 'destination', 0, state_error, 0 \
        FROM main.litepost_cursor AS c WHERE state <> 'closed'";

    let event_column_sql = |column: &str| format!("(SELECT {column} FROM {ALL_EVENTS} WHERE seq = position)");
    // An imported event carries its sqloutbox number in a header. A replay (`only_for`) goes by its position instead.
    let original_number_sql = format!("iif(json_valid(headers), json_extract(headers, '$.\"{SEQ_HEADER}\"'), NULL)");
    let topic_sql = event_column_sql("topic");

    // Selects the fields of `StuckSqloutboxRow` in order. An outage at a position without an event counts as `lost`.
    // Isolated rows come last, so that the limit hides no table that is stuck as a whole.
    let sql = format!(
        "SELECT coalesce({topic_sql}, ?2) AS namespace, coalesce(CAST({} AS INTEGER), position), position, destination, \
         iif(state = 'destination' AND {topic_sql} IS NULL, 'lost', state), max(attempts), error, \
         sum(is_isolated) = count(*) AS is_only_isolated FROM ({stuck_positions_sql}) \
         WHERE position IS NOT NULL AND ((namespace = ?2 AND ?2 <> '') OR (state <> 'destination' AND {} = ?1)) \
         GROUP BY position, destination ORDER BY is_only_isolated, position, destination LIMIT {MAX_LISTED_ROWS}",
        event_column_sql(&format!("iif(coalesce(only_for, '') = '', {original_number_sql}, NULL)")),
        event_column_sql("type"),
    );

    let mut statement = connection.prepare(&sql).doing(DOING)?;
    let rows = statement.query_map(params![STATEMENT_KIND, table], |row| {
        let kind: String = row.get(4)?;
        // Only a lane's error can suggest commands. An event's is the destination's own text.
        let decode =
            |error: String| if kind == "destination" { LaneError::decode(&error) } else { LaneError::new(error) };
        Ok(StuckSqloutboxRow {
            namespace: row.get(0)?,
            seq: row.get(1)?,
            position: Some(Seq(row.get(2)?)),
            destination: row.get(3)?,
            reason: match kind.as_str() {
                "held" => StuckReason::Held,
                "lost" => StuckReason::Lost,
                "destination" => StuckReason::Destination,
                _ => StuckReason::Rejected,
            },
            attempts: row.get(5)?,
            error: row.get::<_, Option<String>>(6)?.map(decode),
            is_isolated: row.get(7)?,
        })
    });

    let mut rows: Vec<StuckSqloutboxRow> = rows.and_then(Iterator::collect).doing(DOING)?;
    rows.sort_by(|first, second| (first.position, &first.destination).cmp(&(second.position, &second.destination)));
    Ok(rows)
}

/// The first unsent row of the table `namespace` in the queue of sqloutbox, the library whose files litepost imports.
/// `None` unless that row has failed, or the row before it is lost.
fn find_stuck_in_queue(
    connection: &Connection,
    layout: SqloutboxTables,
    namespace: String,
) -> Result<Option<StuckSqloutboxRow>, StoreError> {
    let has_attempts_column = layout.attempts;
    let failure_columns = if has_attempts_column { "coalesce(attempts, 0), last_error" } else { "0, NULL" };
    let sql = format!(
        "SELECT seq, prev_seq, {failure_columns} FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 ORDER BY seq LIMIT 1"
    );
    let first_row =
        connection.query_row(&sql, [&namespace], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?)));
    let Some((seq, prev_seq, attempts, error)) = first_row.optional().doing(DOING)? else { return Ok(None) };

    // Each row names its predecessor in `prev_seq`, so a lost row breaks that chain.
    let chain_break = ChainChecker::new(connection, layout, &namespace).check_and_advance(seq, prev_seq)?;
    let (reason, error) = match chain_break {
        Some(chain_break) if chain_break.kind == ChainBreakKind::Missing => {
            (StuckReason::Lost, Some(format!("row {} is lost", chain_break.prev_seq)))
        }
        _ if attempts > 0 => (StuckReason::Rejected, error),
        _ => return Ok(None),
    };
    Ok(Some(StuckSqloutboxRow {
        namespace,
        seq,
        position: None,
        destination: None,
        reason,
        attempts,
        error: error.map(LaneError::new),
        is_isolated: false,
    }))
}
