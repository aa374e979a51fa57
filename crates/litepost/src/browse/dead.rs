//! Dead letters grouped by error, and listed newest first.
//!
//! Invariant: two dead letters have the same error if destination, reason and error code are equal, and their messages
//! differ only in words that contain a digit, such as ids and amounts.

use std::collections::HashMap;
use std::ops::ControlFlow;

use litepost_core::Millis;
use rusqlite::{Connection, OptionalExtension as _, Row, params};
use serde::Serialize;

use super::text;
use crate::dead::{self, DeadFilter, DeadSummary};
use crate::error::{Doing as _, StoreError};

const DOING: &str = "grouping the dead letters";
/// Only this many of the newest dead letters are grouped.
const GROUPED_MAX: i64 = 100_000;
/// Errors beyond this many are in no group.
const GROUPS_MAX: usize = 1_000;

/// Messages are compared by their first 500 characters.
const COLUMNS: &str = "dead_id, destination, reason, error_code, substr(error, 1, 500), dead_at";

/// Dead letters that match a filter and, optionally, have the same error as one dead letter.
#[derive(Clone, Debug)]
pub struct DeadSelection {
    /// The conditions. `limit` applies to lists; `after` and `in_log_order` are ignored.
    pub filter: DeadFilter,
    /// The dead letter whose error they must have.
    pub same_error_as: Option<i64>,
}

/// Dead letters with the same error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DeadGroup {
    /// The newest of them. Pass it as `same_error_as` to select the group.
    pub dead_id: i64,
    /// The destination's full name.
    pub destination: String,
    /// See [`litepost_core::DeadReason`].
    pub reason: String,
    /// The destination's error code.
    pub error_code: Option<String>,
    /// The start of the newest one's message.
    pub error: Option<String>,
    /// The number of dead letters.
    pub count: i64,
    /// When the newest one was dead-lettered.
    pub newest_at: Millis,
}

/// The result of [`DeadSelection::groups`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DeadGroups {
    /// The groups, the one with the newest dead letter first.
    pub groups: Vec<DeadGroup>,
    /// The number of selected dead letters.
    pub total: i64,
    /// How many of the newest ones were grouped. If this is less than `total`, the groups' counts are lower bounds.
    pub grouped: i64,
}

impl DeadSelection {
    /// Groups the selected dead letters by error.
    pub fn groups(&self, connection: &Connection) -> Result<DeadGroups, StoreError> {
        let (mut found, mut places) = (DeadGroups::default(), HashMap::<Vec<u8>, usize>::new());
        let mut signature = Vec::new();
        self.each(connection, i64::MAX, "DESC", |row| {
            found.total += 1;
            if found.grouped == GROUPED_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            found.grouped += 1;
            write_signature(row, &mut signature)?;
            if let Some(&at) = places.get(&signature) {
                found.groups[at].count += 1;
            } else if found.groups.len() < GROUPS_MAX {
                places.insert(signature.clone(), found.groups.len());
                found.groups.push(DeadGroup {
                    dead_id: row.get(0)?,
                    destination: row.get(1)?,
                    reason: row.get(2)?,
                    error_code: text(row, 3)?,
                    error: text(row, 4)?,
                    count: 1,
                    newest_at: Millis(row.get(5)?),
                });
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// The selected dead letters whose ids are below `before`, newest first.
    pub fn newest(&self, connection: &Connection, before: i64) -> Result<Vec<DeadSummary>, StoreError> {
        let ids = self.ids(connection, before, "DESC")?;
        ids.into_iter().filter_map(|dead_id| dead::summary_of(connection, dead_id).transpose()).collect()
    }

    /// The ids of the oldest selected dead letters, ascending.
    pub fn oldest_ids(&self, connection: &Connection) -> Result<Vec<i64>, StoreError> {
        self.ids(connection, i64::MAX, "ASC")
    }

    fn ids(&self, connection: &Connection, before: i64, direction: &str) -> Result<Vec<i64>, StoreError> {
        let (mut ids, limit) = (Vec::new(), self.filter.limit as usize);
        self.each(connection, before, direction, |row| {
            ids.push(row.get(0)?);
            Ok(if ids.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        ids.truncate(limit);
        Ok(ids)
    }

    /// Visits [`COLUMNS`] of the selected rows until `visit` breaks.
    fn each(
        &self,
        connection: &Connection,
        before: i64,
        direction: &str,
        mut visit: impl FnMut(&Row<'_>) -> rusqlite::Result<ControlFlow<()>>,
    ) -> Result<(), StoreError> {
        let wanted = self.same_error_as.map(|dead_id| signature_of(connection, dead_id)).transpose()?;
        let sql = format!(
            "SELECT {COLUMNS} FROM main.litepost_dead WHERE dead_id < ?1 AND (?2 IS NULL OR destination = ?2) \
             AND (?3 IS NULL OR topic = ?3) AND (?4 IS NULL OR key = ?4) AND (?5 IS NULL OR type = ?5) \
             AND (?6 IS NULL OR reason = ?6) AND (?7 IS NULL OR error_code = ?7) \
             AND (?8 IS NULL OR dead_at >= ?8) AND (?9 IS NULL OR dead_at < ?9) \
             AND (?10 IS NULL OR (replayed_at IS NOT NULL OR discarded_at IS NOT NULL) = ?10) \
             AND (?11 IS NULL OR dead_id IN (SELECT value FROM json_each(?11))) ORDER BY dead_id {direction}"
        );
        let filter = &self.filter;
        let ids = (!filter.ids.is_empty()).then(|| serde_json::Value::from(filter.ids.clone()).to_string());
        let (since, until) = (filter.dead_since.map(|at| at.0), filter.dead_until.map(|at| at.0));
        let DeadFilter { destination, topic, key, kind, reason, error_code, done, .. } = filter;
        let values = params![before, destination, topic, key, kind, reason, error_code, since, until, done, ids];
        let mut statement = connection.prepare(&sql).doing(DOING)?;
        let mut rows = statement.query(values).doing(DOING)?;
        let mut signature = Vec::new();
        while let Some(row) = rows.next().doing(DOING)? {
            if let Some(wanted) = &wanted {
                write_signature(row, &mut signature).doing(DOING)?;
                if signature != *wanted {
                    continue;
                }
            }
            if visit(row).doing(DOING)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

fn signature_of(connection: &Connection, dead_id: i64) -> Result<Vec<u8>, StoreError> {
    let mut signature = Vec::new();
    let sql = format!("SELECT {COLUMNS} FROM main.litepost_dead WHERE dead_id = ?1");
    match connection.query_row(&sql, [dead_id], |row| write_signature(row, &mut signature)).optional().doing(DOING)? {
        Some(()) => Ok(signature),
        None => Err(StoreError::Refused {
            message: format!("there is no dead letter {dead_id}"),
            way_out: "list the dead letters again; it may have been purged",
        }),
    }
}

/// Replaces `signature` with bytes that are equal for rows with the same error.
fn write_signature(row: &Row<'_>, signature: &mut Vec<u8>) -> rusqlite::Result<()> {
    signature.clear();
    for at in 1..=3 {
        signature.extend_from_slice(row.get_ref(at)?.as_bytes_or_null()?.unwrap_or_default());
        signature.push(0);
    }
    // Where the current word starts in `signature`, and whether it has a digit.
    let (mut start, mut numeric) = (signature.len(), false);
    for &byte in row.get_ref(4)?.as_bytes_or_null()?.unwrap_or_default() {
        match byte {
            b'0'..=b'9' => {
                signature.truncate(start);
                numeric = true;
            }
            b'a'..=b'z' | b'A'..=b'Z' | b'-' if numeric => {}
            b'a'..=b'z' | b'A'..=b'Z' | b'-' => signature.push(byte),
            _ => {
                signature.push(byte);
                (start, numeric) = (signature.len(), false);
            }
        }
    }
    Ok(())
}
