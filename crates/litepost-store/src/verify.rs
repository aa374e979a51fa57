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

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{CounterKind as Book, VerifyProblem as Problem, VerifyReport as Verified};

/// At most this many problems of one kind are listed.
const LISTED: u16 = 100;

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
    let read = || {
        let mut reader = store.reader()?;
        let snapshot = reader.inspect()?;
        let copy = snapshot.is_copy();
        Ok(VerifyReport { copy, ..verify_snapshot(&*snapshot).or_else(damage_as_finding)? })
    };
    read().or_else(damage_as_finding)
}

/// As [`verify`], in a snapshot that is already open. Does not set [`VerifyReport::copy`].
pub fn verify_snapshot(snapshot: &dyn VerifiableSnapshot) -> Result<VerifyReport, StoreError> {
    let missing = snapshot.missing_object()?.map(|object| VerifyProblem::SchemaMissing { object });
    let mut problems = Vec::new();
    let checked = run_checks(snapshot, &mut problems);
    if let Some(missing) = missing.filter(|missing| !problems.contains(missing)) {
        problems.push(missing);
    }
    match checked {
        Ok(found) => Ok(VerifyReport { problems, ..found }),
        // Damage or a missing table can make the later checks fail.
        Err(_) if !problems.is_empty() => Ok(VerifyReport::damaged(problems)),
        Err(error) => damage_as_finding(error),
    }
}

fn damage_as_finding(error: StoreError) -> Result<VerifyReport, StoreError> {
    match error {
        StoreError::Corrupt { .. } => {
            Ok(VerifyReport::damaged(vec![VerifyProblem::Damaged { report: error.to_string() }]))
        }
        other => Err(other),
    }
}

/// Whether an operator has accepted the loss of the events before the oldest one in the log.
fn is_accepted(snapshot: &dyn VerifiableSnapshot, problem: &VerifyProblem) -> bool {
    let VerifyProblem::PrunedTooFar { destination, lane, needed, oldest } = problem else { return false };
    snapshot.load(destination, *lane).is_ok_and(|(state, _)| state.decisions.accepts(*needed, oldest.prev()))
}

fn run_checks(
    snapshot: &dyn VerifiableSnapshot,
    problems: &mut Vec<VerifyProblem>,
) -> Result<VerifyReport, StoreError> {
    let limit = i64::from(LISTED);
    snapshot.check_storage(problems)?;
    let (bounds, events) = (snapshot.bounds()?, snapshot.count_log()?);
    let gapless = bounds.filter(|(oldest, newest)| newest.0 - oldest.0 + 1 == events);
    if gapless != bounds {
        problems.extend(
            snapshot.unaccepted_gaps(limit)?.into_iter().map(|(first, last)| VerifyProblem::Hole { first, last }),
        );
    }
    let cursors = snapshot.cursors()?;
    let blocked = lanes::BlockedKeyCounts::read(snapshot, &cursors)?;
    lanes::check_cursors(&cursors, &blocked, bounds, snapshot.aside_upto()?, problems);
    problems.retain(|problem| !is_accepted(snapshot, problem));
    counters::check(snapshot, &cursors, gapless, problems)?;
    problems
        .extend(snapshot.missing_unrouted(limit)?.into_iter().map(|seq| VerifyProblem::Hole { first: seq, last: seq }));
    for (dead_id, seq) in snapshot.stray_dead_letters(limit)? {
        problems.push(VerifyProblem::DeadLetterStray { dead_id, seq });
    }
    for VersionedEvent { topic, key, version, seq } in snapshot.repeated_versions(limit)? {
        problems.push(VerifyProblem::VersionTwice { topic, key, version, seq });
    }
    for VersionedEvent { topic, key, version, seq } in snapshot.unrecorded_versions(limit)? {
        problems.push(VerifyProblem::VersionForgotten { topic, key, version, seq });
    }
    blocked.check(snapshot, problems)?;
    let imported_receipts = snapshot.check_imported_receipts(problems)?;
    let receipts = receipts::check(snapshot, bounds.unwrap_or((Seq(1), Seq::ZERO)), problems)?;
    let (oldest, newest) = bounds.unzip();
    let lanes = cursors.len();
    Ok(VerifyReport { oldest, newest, events, lanes, receipts, imported_receipts, copy: false, problems: Vec::new() })
}
