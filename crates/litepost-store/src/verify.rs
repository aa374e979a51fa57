//! Checks that an outbox is consistent. Read-only, and safe while the outbox is in use.
//!
//! Everything is read in one snapshot, so a healthy outbox never fails, however busy it is. The checks cover the database's own
//! integrity, gaps in the log (a gap proves loss), the delivery counters, blocked keys, versions and receipts.

mod counters;
mod lanes;
mod problem;
mod receipts;

use litepost_core::Seq;
use serde::Serialize;

pub use self::problem::{CounterKind, LedgerProblem, VerifyProblem};
use crate::snapshot::{VerifiableSnapshot, VersionedEvent};
use crate::{Store, StoreError};

/// At most this many problems of one kind are listed.
pub const LISTED_PROBLEMS_MAX: u16 = 100;

/// The result of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// The oldest event that has not been pruned.
    pub oldest: Option<Seq>,
    /// The newest event.
    pub newest: Option<Seq>,
    /// Events in the log.
    pub events: i64,
    /// Lanes whose counters were checked.
    pub lanes: usize,
    /// Receipts whose events are still in the log and were compared with it.
    pub receipts: usize,
    /// Receipts that were imported from sqloutbox.
    pub imported_receipts: usize,
    /// Whether the outbox is a copy, such as a backup, from which a relay delivers nothing. That is not a problem.
    pub copy: bool,
    /// What is wrong; empty for a healthy outbox.
    pub problems: Vec<VerifyProblem>,
}

impl VerifyReport {
    /// Whether nothing is wrong.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }

    /// The result when the checks could not finish.
    fn damaged(problems: Vec<VerifyProblem>) -> Self {
        Self {
            oldest: None,
            newest: None,
            events: 0,
            lanes: 0,
            receipts: 0,
            imported_receipts: 0,
            copy: false,
            problems,
        }
    }
}

/// Verifies an outbox. A damaged database is a finding, not an error.
pub fn verify(store: &dyn Store) -> Result<VerifyReport, StoreError> {
    let open_and_verify = || {
        let mut reader = store.reader()?;
        let snapshot = reader.inspect()?;
        let is_copy = snapshot.is_copy();

        let report = verify_snapshot(&*snapshot).or_else(report_if_corrupt)?;
        Ok(VerifyReport { copy: is_copy, ..report })
    };
    open_and_verify().or_else(report_if_corrupt)
}

/// As [`verify`], in a snapshot that is already open. Does not set [`VerifyReport::copy`].
pub fn verify_snapshot(snapshot: &dyn VerifiableSnapshot) -> Result<VerifyReport, StoreError> {
    let schema_problem = snapshot.missing_object()?.map(|object| VerifyProblem::SchemaMissing { object });

    let mut problems = Vec::new();
    let check_result = run_checks(snapshot, &mut problems);
    if let Some(schema_problem) = schema_problem.filter(|problem| !problems.contains(problem)) {
        problems.push(schema_problem);
    }

    match check_result {
        Ok(report) => Ok(VerifyReport { problems, ..report }),
        // Damage or a missing table can make the later checks fail.
        Err(_) if !problems.is_empty() => Ok(VerifyReport::damaged(problems)),
        Err(error) => report_if_corrupt(error),
    }
}

/// Turns a corruption error into a report of damage, and passes any other error on.
fn report_if_corrupt(error: StoreError) -> Result<VerifyReport, StoreError> {
    match error {
        StoreError::Corrupt { .. } => {
            Ok(VerifyReport::damaged(vec![VerifyProblem::Damaged { report: error.to_string() }]))
        }
        other => Err(other),
    }
}

/// Whether an operator has accepted the loss of the events before the oldest one in the log.
fn is_accepted_loss(snapshot: &dyn VerifiableSnapshot, problem: &VerifyProblem) -> bool {
    let VerifyProblem::PrunedTooFar { destination, lane, needed: first_lost_seq, oldest: oldest_seq } = problem else {
        return false;
    };

    snapshot
        .load(destination, *lane)
        .is_ok_and(|(lane_state, _)| lane_state.decisions.accepts(*first_lost_seq, oldest_seq.prev()))
}

/// Runs every check. Findings go to `problems` instead of the returned report, so that they survive a later error.
fn run_checks(
    snapshot: &dyn VerifiableSnapshot,
    problems: &mut Vec<VerifyProblem>,
) -> Result<VerifyReport, StoreError> {
    let limit = i64::from(LISTED_PROBLEMS_MAX);
    snapshot.check_storage(problems)?;

    let log_bounds = snapshot.bounds()?;
    let event_count = snapshot.count_log()?;
    let gapless_bounds = log_bounds.filter(|(oldest_seq, newest_seq)| newest_seq.0 - oldest_seq.0 + 1 == event_count);
    let has_gaps = gapless_bounds != log_bounds;
    if has_gaps {
        let gaps = snapshot.unaccepted_gaps(limit)?;
        problems.extend(gaps.into_iter().map(|(first, last)| VerifyProblem::Hole { first, last }));
    }

    let cursors = snapshot.cursors()?;
    let blocked_keys = lanes::BlockedKeyCounts::read(snapshot, &cursors)?;
    // Up to this position, pruning has set aside every event that is still needed.
    let safely_pruned_seq = snapshot.aside_upto()?;
    lanes::check_cursors(&cursors, &blocked_keys, log_bounds, safely_pruned_seq, problems);
    problems.retain(|problem| !is_accepted_loss(snapshot, problem));
    counters::check_counters(snapshot, &cursors, gapless_bounds, problems)?;

    for seq in snapshot.missing_unrouted(limit)? {
        problems.push(VerifyProblem::Hole { first: seq, last: seq });
    }
    for (dead_id, seq) in snapshot.stray_dead_letters(limit)? {
        problems.push(VerifyProblem::DeadLetterStray { dead_id, seq });
    }
    for VersionedEvent { topic, key, version, seq } in snapshot.repeated_versions(limit)? {
        problems.push(VerifyProblem::VersionTwice { topic, key, version, seq });
    }
    for VersionedEvent { topic, key, version, seq } in snapshot.unrecorded_versions(limit)? {
        problems.push(VerifyProblem::VersionForgotten { topic, key, version, seq });
    }
    blocked_keys.check_stored_events(snapshot, problems)?;

    let imported_receipts = snapshot.check_imported_receipts(problems)?;
    let empty_bounds = (Seq(1), Seq::ZERO);
    let receipt_count = receipts::check_receipts(snapshot, log_bounds.unwrap_or(empty_bounds), problems)?;

    let (oldest_seq, newest_seq) = log_bounds.unzip();
    Ok(VerifyReport {
        oldest: oldest_seq,
        newest: newest_seq,
        events: event_count,
        lanes: cursors.len(),
        receipts: receipt_count,
        imported_receipts,
        copy: false,
        problems: Vec::new(),
    })
}
