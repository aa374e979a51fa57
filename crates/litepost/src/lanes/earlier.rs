//! Tells whether a rejected event may depend on an earlier one that is not delivered yet.
//!
//! Called by the relay after a foreign key violation. The file is asked, since the earlier event may be in another
//! lane or process. Invariant: an event only waits for earlier events, so no two wait for each other.

use litepost_core::{Line, Seq};
use rusqlite::{Connection, params};

use crate::error::{Doing as _, StoreError};

const DOING: &str = "checking for earlier pending events";

/// The rejected event.
#[derive(Clone, Copy, Debug)]
pub struct Dependent<'a> {
    /// Its destination.
    pub destination: &'a str,
    /// Its lane.
    pub lane: u32,
    /// Its position.
    pub seq: Seq,
    /// Its ordering group.
    pub line: &'a Line,
}

/// Whether an earlier event of another ordering group is blocked or held, or another lane has not come as far.
///
/// Scheduled events do not count. Neither does a single event that is using up its attempts on an error for which
/// `same_error(code, message)` is true: many wrong events would otherwise become dead letters one at a time.
pub fn may_wait_for_earlier(
    connection: &Connection,
    event: &Dependent<'_>,
    same_error: impl Fn(&str, &str) -> bool,
) -> Result<bool, StoreError> {
    let Dependent { destination, lane, seq, line } = *event;
    // The cursors first: an event that a cursor has passed since is settled, or is found blocked below.
    let behind =
        "SELECT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND lane <> ?2 AND acked < ?3 - 1)";
    if connection.query_row(behind, params![destination, lane, seq.0], |row| row.get(0)).doing(DOING)? {
        return Ok(true);
    }
    // A key that is held by a dead letter begins behind that letter.
    let blocked = "SELECT state = 'backoff' AND attempts > 0 AND waiting <= 1, coalesce(error_code, ''), coalesce(error, '') \
                   FROM main.litepost_blocked WHERE destination = ?1 AND state <> 'scheduled' \
                   AND first_seq - (state = 'held') < ?2 AND NOT (line_kind = ?3 AND line = ?4)";
    let mut statement = connection.prepare(blocked).doing(DOING)?;
    let mut rows = statement.query(params![destination, seq.0, line.kind.as_str(), &*line.name]).doing(DOING)?;
    while let Some(row) = rows.next().doing(DOING)? {
        let (counting, code, message): (bool, String, String) = row.try_into().doing(DOING)?;
        if !(counting && same_error(&code, &message)) {
            return Ok(true);
        }
    }
    Ok(false)
}
