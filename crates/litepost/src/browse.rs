//! Pages of the events that are not being delivered: blocked, scheduled, unrouted and dead-lettered.
//!
//! Called by the dashboard and the HTTP API. Invariants: nothing is written; no payload is loaded; memory does not grow
//! with the size of a table.

mod dead;
mod waiting;

pub use dead::{DeadGroup, DeadGroups, DeadSelection};
pub use waiting::{Page, Position, Unrouted, Wait, Waiting, unrouted, waiting};

/// A text column, with invalid UTF-8 replaced.
fn text(row: &rusqlite::Row<'_>, at: usize) -> rusqlite::Result<Option<String>> {
    Ok(row.get_ref(at)?.as_bytes_or_null()?.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
}
