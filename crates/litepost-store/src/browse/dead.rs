//! Dead letters grouped by error, and listed newest first.
//!
//! Invariant: two dead letters have the same error if destination, reason and error code are equal, and their messages
//! differ only in words that contain a digit, such as ids and amounts.

use std::collections::HashMap;
use std::ops::ControlFlow;

use litepost_core::Millis;
use serde::Serialize;

use crate::dead::{DeadFilter, DeadSummary};
use crate::snapshot::{DeadError, ScanDirection};
use crate::{Snapshot, StoreError};

/// Only this many of the newest dead letters are grouped.
const GROUPED_MAX: i64 = 100_000;
/// Errors beyond this many are in no group.
const GROUPS_MAX: usize = 1_000;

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
    pub fn groups(&self, snapshot: &dyn Snapshot) -> Result<DeadGroups, StoreError> {
        let (mut found, mut places) = (DeadGroups::default(), HashMap::<Vec<u8>, usize>::new());
        let mut signature = Vec::new();
        // The store can count by filter, but not by error.
        let countable = self.same_error_as.is_none();
        self.each(snapshot, i64::MAX, ScanDirection::Descending, |row| {
            found.total += 1;
            if found.grouped == GROUPED_MAX {
                return if countable { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            }
            found.grouped += 1;
            if countable {
                write_signature(row, &mut signature);
            }
            if let Some(&at) = places.get(&signature) {
                found.groups[at].count += 1;
            } else if found.groups.len() < GROUPS_MAX {
                places.insert(signature.clone(), found.groups.len());
                found.groups.push(group_of(row));
            }
            ControlFlow::Continue(())
        })?;
        if countable && found.total > found.grouped {
            found.total = snapshot.count_dead(&self.conditions())?;
        }
        Ok(found)
    }

    /// The selected dead letters whose ids are below `before`, newest first.
    pub fn newest(&self, snapshot: &dyn Snapshot, before: i64) -> Result<Vec<DeadSummary>, StoreError> {
        let ids = self.ids(snapshot, before, ScanDirection::Descending)?;
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut letters = snapshot.dead_letters(&DeadFilter { ids, ..DeadFilter::default() })?;
        letters.reverse();
        Ok(letters)
    }

    /// The ids of the oldest selected dead letters, ascending.
    pub fn oldest_ids(&self, snapshot: &dyn Snapshot) -> Result<Vec<i64>, StoreError> {
        self.ids(snapshot, i64::MAX, ScanDirection::Ascending)
    }

    fn ids(&self, snapshot: &dyn Snapshot, before: i64, direction: ScanDirection) -> Result<Vec<i64>, StoreError> {
        let (mut ids, limit) = (Vec::new(), self.filter.limit as usize);
        self.each(snapshot, before, direction, |row| {
            ids.push(row.dead_id);
            if ids.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        ids.truncate(limit);
        Ok(ids)
    }

    fn conditions(&self) -> DeadFilter {
        DeadFilter { after: 0, ..self.filter.clone() }
    }

    /// Visits the selected rows until `visit` breaks.
    fn each(
        &self,
        snapshot: &dyn Snapshot,
        before: i64,
        direction: ScanDirection,
        mut visit: impl FnMut(&DeadError<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let mut filter = self.conditions();
        let Some(dead_id) = self.same_error_as else {
            return snapshot.each_dead_error(&filter, before, direction, &mut visit);
        };
        let (example, wanted) = error_of(snapshot, dead_id)?;
        // The store can then leave out most other errors.
        filter.destination.get_or_insert(example.destination);
        filter.reason.get_or_insert(example.reason);
        let mut signature = Vec::new();
        snapshot.each_dead_error(&filter, before, direction, &mut |row| {
            write_signature(row, &mut signature);
            if signature == wanted { visit(row) } else { ControlFlow::Continue(()) }
        })
    }
}

fn group_of(row: &DeadError<'_>) -> DeadGroup {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    DeadGroup {
        dead_id: row.dead_id,
        destination: text(row.destination),
        reason: text(row.reason),
        error_code: row.error_code.map(text),
        error: row.error.map(|error| text(message_of(error))),
        count: 1,
        newest_at: row.dead_at,
    }
}

/// A stored error without its traceback.
fn message_of(error: &[u8]) -> &[u8] {
    std::str::from_utf8(error).map_or(error, |error| litepost_core::split_traceback(error).0.as_bytes())
}

/// The error of one dead letter, and its signature.
fn error_of(snapshot: &dyn Snapshot, dead_id: i64) -> Result<(DeadGroup, Vec<u8>), StoreError> {
    let (mut group, mut signature) = (None, Vec::new());
    let filter = DeadFilter { ids: vec![dead_id], ..DeadFilter::default() };
    snapshot.each_dead_error(&filter, i64::MAX, ScanDirection::Ascending, &mut |row| {
        write_signature(row, &mut signature);
        group = Some(group_of(row));
        ControlFlow::Break(())
    })?;
    group.map(|group| (group, signature)).ok_or_else(|| StoreError::Refused {
        message: format!("there is no dead letter {dead_id}"),
        way_out: "list the dead letters again; it may have been purged",
    })
}

/// Replaces `signature` with bytes that are equal for rows with the same error.
fn write_signature(row: &DeadError<'_>, signature: &mut Vec<u8>) {
    signature.clear();
    for part in [row.destination, row.reason, row.error_code.unwrap_or_default()] {
        signature.extend_from_slice(part);
        signature.push(0);
    }
    // Where the current word starts in `signature`, and whether it has a digit.
    let (mut start, mut numeric) = (signature.len(), false);
    for &byte in message_of(row.error.unwrap_or_default()) {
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
}
