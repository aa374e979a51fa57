//! The findings that need no command for each file, and name their files in one line.

use std::cmp::Reverse;

use litepost_core::HintScope;
use litepost_store::health::{HealthFinding, HealthProblem};

use super::StatusRow;
use crate::replicas;

/// Describes `merged_problem`, which combines one kind of problem over all of a destination's files, in one finding.
/// `None` unless its kind needs no separate command for each file.
///
/// Where the finding names the affected files, the one that has waited longest for its turn comes first.
pub(super) fn summarize_problem(
    row: &StatusRow,
    merged_problem: &HealthProblem,
    scope: &HintScope,
) -> Option<HealthFinding> {
    let should_name_files = match merged_problem {
        HealthProblem::AwaitingTurn { .. } | HealthProblem::NotOpened => true,
        HealthProblem::OutboxFull(_)
        | HealthProblem::Handover { .. }
        | HealthProblem::PastOutage { .. }
        | HealthProblem::OrderPostponed
        | HealthProblem::LanesUnchanged => scope.has_several_outboxes,
        _ => return None,
    };

    let files =
        row.outboxes.iter().filter_map(|file| Some((&*file.database, file.status.problem(merged_problem.kind())?)));
    let mut files: Vec<_> = files.collect();
    files.sort_by_key(|(_, problem)| match problem {
        HealthProblem::AwaitingTurn { age_ms } => Reverse(*age_ms),
        _ => Reverse(0),
    });

    let mut finding = HealthFinding::of(merged_problem, &row.full_name());
    if should_name_files {
        let names: Vec<&str> = files.into_iter().map(|(name, _)| name).collect();
        finding.summary = format!("{}: {}", replicas::abbreviate_list(&names), finding.summary);
    }
    Some(finding)
}
