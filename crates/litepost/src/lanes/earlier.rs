//! Tells whether a rejected event may depend on an earlier one that is not delivered yet.

use litepost_core::{OrderingGroup, Seq};
use rusqlite::Connection;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

/// The rejected event.
#[derive(Clone, Copy, Debug)]
pub struct DependentEvent<'a> {
    /// Its destination.
    pub destination: &'a str,
    /// Its lane.
    pub lane: u32,
    /// Its position.
    pub seq: Seq,
    /// Its ordering group.
    pub line: &'a OrderingGroup,
}

/// Whether a rejected `event` may depend on an earlier one that is not delivered yet: one of another ordering group is
/// blocked or held, or another lane has not come as far.
///
/// Scheduled events do not count. Neither does a single event that is using up its attempts on an error for which
/// `is_same_error(code, message)` is true: many wrong events would otherwise become dead letters one at a time.
pub fn may_wait_for_earlier(
    connection: &Connection,
    event: &DependentEvent<'_>,
    is_same_error: impl Fn(&str, &str) -> bool,
) -> Result<bool, StoreError> {
    let DependentEvent { destination, lane, seq, line: group } = *event;
    let snapshot = SqliteSnapshot::begin(connection)?;
    let events = [(seq, group.clone())];

    let may_wait_by_event = litepost_store::earlier::may_wait(&snapshot, destination, lane, &events, is_same_error)?;
    Ok(may_wait_by_event.contains(&true))
}
