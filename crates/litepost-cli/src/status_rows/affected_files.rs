//! The findings that need no command for each file, and name their files in one line.

use std::cmp::Reverse;

use litepost_store::health::{HealthFinding, HealthProblem};

use super::StatusRow;
use crate::{hints, replicas};

/// Describes a problem of such a kind, with the files that have it. The file that has waited longest comes first.
pub(super) fn finding(row: &StatusRow, merged: &HealthProblem) -> Option<HealthFinding> {
    let names_files = match merged {
        HealthProblem::AwaitingTurn { .. } => true,
        HealthProblem::OutboxFull(_)
        | HealthProblem::Handover { .. }
        | HealthProblem::PastOutage { .. }
        | HealthProblem::OrderPostponed
        | HealthProblem::LanesUnchanged => hints::has_several_outboxes(),
        _ => return None,
    };

    let files = row.outboxes.iter().filter_map(|file| Some((&*file.database, file.status.problem(merged.kind())?)));
    let mut files: Vec<_> = files.collect();
    files.sort_by_key(|(_, problem)| match problem {
        HealthProblem::AwaitingTurn { age_ms } => Reverse(*age_ms),
        _ => Reverse(0),
    });

    let mut finding = HealthFinding::of(merged, &row.full_name());
    if names_files {
        let names: Vec<&str> = files.into_iter().map(|(name, _)| name).collect();
        finding.summary = format!("{}: {}", replicas::some_of(&names), finding.summary);
    }
    Some(finding)
}
