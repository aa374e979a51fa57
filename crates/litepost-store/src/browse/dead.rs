//! Dead letters grouped by error, and listed newest first.
//!
//! Invariant: two dead letters have the same error if destination, reason and error code are equal, and their messages
//! differ only in words that contain a digit, such as ids and amounts.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use litepost_core::Millis;
use serde::Serialize;

use crate::dead::{DeadFilter, DeadSummary};
use crate::snapshot::{DeadError, ScanDirection};
use crate::{Snapshot, StoreError};

/// Only this many of the newest dead letters are grouped.
const GROUPED_LETTERS_MAX: i64 = 100_000;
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
    #[serde(skip)]
    counts_by_type: BTreeMap<String, i64>,
}

impl DeadGroup {
    /// See [`super::list_types`].
    #[must_use]
    pub fn list_types(&self) -> Option<String> {
        super::list_types(self.counts_by_type.iter().map(|(kind, count)| (kind.as_str(), *count)))
    }

    fn add(&mut self, row: &DeadError<'_>) {
        self.count += 1;

        let kind = String::from_utf8_lossy(row.kind);
        match self.counts_by_type.get_mut(&*kind) {
            Some(count) => *count += 1,
            None => drop(self.counts_by_type.insert(kind.into_owned(), 1)),
        }
    }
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
        let mut summary = DeadGroups::default();
        let mut group_index_by_signature = HashMap::<Vec<u8>, usize>::new();
        let mut signature = Vec::new();
        let selects_one_error = self.same_error_as.is_some();

        let before_id = i64::MAX;
        self.visit_selected(snapshot, before_id, ScanDirection::Descending, |row| {
            summary.total += 1;
            if summary.grouped == GROUPED_LETTERS_MAX {
                // The store can count the remaining rows by filter, but not by error.
                return if selects_one_error { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
            }
            summary.grouped += 1;

            // Rows with the same error have the same signature. If only one error is selected, it can stay empty.
            if !selects_one_error {
                write_signature(row, &mut signature);
            }
            if let Some(&index) = group_index_by_signature.get(&signature) {
                summary.groups[index].add(row);
            } else if summary.groups.len() < GROUPS_MAX {
                group_index_by_signature.insert(signature.clone(), summary.groups.len());
                summary.groups.push(new_group(row));
            }
            ControlFlow::Continue(())
        })?;

        let has_stopped_early = !selects_one_error && summary.total > summary.grouped;
        if has_stopped_early {
            summary.total = snapshot.count_dead(&self.unpaged_filter())?;
        }
        Ok(summary)
    }

    /// The selected dead letters whose ids are below `before_id`, newest first.
    pub fn newest(&self, snapshot: &dyn Snapshot, before_id: i64) -> Result<Vec<DeadSummary>, StoreError> {
        let ids = self.select_ids(snapshot, before_id, ScanDirection::Descending)?;
        // A filter without ids would match every dead letter.
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let mut letters = snapshot.dead_letters(&DeadFilter { ids, ..DeadFilter::default() })?;
        letters.reverse();
        Ok(letters)
    }

    /// The ids of the oldest selected dead letters, ascending.
    pub fn oldest_ids(&self, snapshot: &dyn Snapshot) -> Result<Vec<i64>, StoreError> {
        self.select_ids(snapshot, i64::MAX, ScanDirection::Ascending)
    }

    /// The ids of the selected dead letters below `before_id`, up to the filter's limit.
    fn select_ids(
        &self,
        snapshot: &dyn Snapshot,
        before_id: i64,
        direction: ScanDirection,
    ) -> Result<Vec<i64>, StoreError> {
        let limit = self.filter.limit as usize;
        let mut ids = Vec::new();
        self.visit_selected(snapshot, before_id, direction, |row| {
            ids.push(row.dead_id);
            if ids.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        // One row is visited even if the limit is 0.
        ids.truncate(limit);
        Ok(ids)
    }

    fn unpaged_filter(&self) -> DeadFilter {
        DeadFilter { after: 0, ..self.filter.clone() }
    }

    /// Visits the selected rows until `visit` breaks.
    fn visit_selected(
        &self,
        snapshot: &dyn Snapshot,
        before_id: i64,
        direction: ScanDirection,
        mut visit: impl FnMut(&DeadError<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let mut filter = self.unpaged_filter();
        let Some(dead_id) = self.same_error_as else {
            return snapshot.each_dead_error(&filter, before_id, direction, &mut visit);
        };

        let (example, expected_signature) = read_error_and_signature(snapshot, dead_id)?;
        // The store can then leave out most other errors.
        filter.destination.get_or_insert(example.destination);
        filter.reason.get_or_insert(example.reason);

        let mut signature = Vec::new();
        snapshot.each_dead_error(&filter, before_id, direction, &mut |row| {
            write_signature(row, &mut signature);
            if signature == expected_signature { visit(row) } else { ControlFlow::Continue(()) }
        })
    }
}

/// A group that consists of this one dead letter.
fn new_group(row: &DeadError<'_>) -> DeadGroup {
    let lossy_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    DeadGroup {
        dead_id: row.dead_id,
        destination: lossy_text(row.destination),
        reason: lossy_text(row.reason),
        error_code: row.error_code.map(lossy_text),
        error: row.error.map(|error| lossy_text(strip_traceback(error))),
        count: 1,
        newest_at: row.dead_at,
        counts_by_type: [(lossy_text(row.kind), 1)].into(),
    }
}

/// A stored error without its traceback.
fn strip_traceback(error: &[u8]) -> &[u8] {
    std::str::from_utf8(error).map_or(error, |text| crate::stored_error::event_message(text).as_bytes())
}

/// Reads a dead letter's error as a group of one, with the signature that all rows with the same error share.
fn read_error_and_signature(snapshot: &dyn Snapshot, dead_id: i64) -> Result<(DeadGroup, Vec<u8>), StoreError> {
    let mut group = None;
    let mut signature = Vec::new();
    let filter = DeadFilter { ids: vec![dead_id], ..DeadFilter::default() };
    let before_id = i64::MAX;
    snapshot.each_dead_error(&filter, before_id, ScanDirection::Ascending, &mut |row| {
        write_signature(row, &mut signature);
        group = Some(new_group(row));
        ControlFlow::Break(())
    })?;

    group.map(|group| (group, signature)).ok_or_else(|| {
        StoreError::refused(
            format!("there is no dead letter {dead_id}"),
            "list the dead letters again; it may have been purged",
        )
    })
}

/// Replaces `signature` with bytes that are equal for rows with the same error. Words of the message that contain a
/// digit, such as ids and amounts, are left out.
fn write_signature(row: &DeadError<'_>, signature: &mut Vec<u8>) {
    signature.clear();
    for field in [row.destination, row.reason, row.error_code.unwrap_or_default()] {
        signature.extend_from_slice(field);
        signature.push(0);
    }

    let mut word_start = signature.len();
    let mut word_has_digit = false;
    for &byte in strip_traceback(row.error.unwrap_or_default()) {
        match byte {
            b'0'..=b'9' => {
                signature.truncate(word_start);
                word_has_digit = true;
            }
            b'a'..=b'z' | b'A'..=b'Z' | b'-' if word_has_digit => {}
            b'a'..=b'z' | b'A'..=b'Z' | b'-' => signature.push(byte),
            _ => {
                signature.push(byte);
                word_start = signature.len();
                word_has_digit = false;
            }
        }
    }
}
