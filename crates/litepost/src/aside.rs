//! Events that are kept after pruning has passed them: those in blocked ordering groups, and those that no destination takes.
//!
//! Pruning moves them to `litepost_aside` in the transaction that deletes their range of the log. Invariants: an event is in the log
//! or set aside, never both; it keeps its position; it is deleted only when no blocked ordering group contains it and its retention,
//! as a delivered or an unrouted event, has ended.

pub(crate) mod keep;
pub(crate) mod released;
mod state;

use litepost_core::Seq;
use litepost_store::routing;
use rusqlite::Connection;

pub(crate) use self::state::SqliteState;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "reading set-aside events";

/// The columns that the log and `litepost_aside` share with a dead letter.
macro_rules! event_columns {
    () => {
        "seq, id, topic, key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at"
    };
}
pub(crate) use event_columns;

/// A table expression with the log's columns that holds every stored event, whether in the log or set aside.
/// `NOT INDEXED` makes SQLite read the log by position, and not through an index that the application has added.
pub const ALL_EVENTS: &str = concat!(
    "(SELECT ",
    event_columns!(),
    ", only_for FROM main.litepost_aside UNION ALL SELECT ",
    event_columns!(),
    ", only_for FROM main.litepost_outbox NOT INDEXED)"
);

/// Up to this position, an event that is neither in the log nor set aside was pruned, not lost.
pub(crate) fn pruned_upto(connection: &Connection) -> Result<Seq, StoreError> {
    routing::aside_upto(&SqliteState(connection))
}

/// Declares everything before the oldest event of the log pruned, so that a blocked group may start there.
pub(crate) fn cover_pruned(tx: &Connection) -> Result<(), StoreError> {
    routing::cover_pruned(&SqliteState(tx))
}

/// Stores the event of a dead letter again if it was pruned.
pub(crate) fn restore_dead_letter_event(tx: &Connection, dead_id: i64) -> Result<(), StoreError> {
    let sql = concat!(
        "INSERT OR IGNORE INTO main.litepost_aside (",
        event_columns!(),
        ") SELECT ",
        event_columns!(),
        " FROM main.litepost_dead WHERE dead_id = ?1 AND seq < (SELECT min(seq) FROM main.litepost_outbox)"
    );
    tx.execute(sql, [dead_id]).doing(DOING).map(drop)
}

/// Decodes invalid UTF-8 the way the log reader does, so that the names of ordering groups match.
pub(crate) fn lossy_text<'a>(row: &'a rusqlite::Row<'_>, column: usize) -> Option<std::borrow::Cow<'a, str>> {
    row.get_ref_unwrap(column).as_bytes().ok().map(String::from_utf8_lossy)
}
