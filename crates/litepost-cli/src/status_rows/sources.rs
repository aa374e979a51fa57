//! The files of a replica with many sources: their totals, and those that need attention.
//!
//! Invariant: the text for people has a bounded length, however many sources there are. JSON lists them all.

use std::collections::BTreeMap;
use std::path::Path;

use litepost_relay::replica::ReplicaSummary;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::hints::for_file;
use serde::Serialize;

use super::findings::common_pauses;
use crate::replicas::{ADOPT_SOURCE, some_of};
use crate::{hints, output};

/// The different problems that are described.
const PROBLEMS_MAX: usize = 10;
const NOT_STARTED: &str = "not started";

/// One file of a replica.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SourceRow {
    pub(crate) database: String,
    /// Its name in the target, once it has been started.
    pub(crate) name: Option<String>,
    phase: &'static str,
    pending_changes: u64,
    lag_ms: i64,
    /// The most urgent first.
    pub(crate) problems: Vec<HealthFinding>,
    #[serde(skip)]
    assessed: Vec<HealthProblem>,
}

impl SourceRow {
    pub(super) fn new(location: &OutboxLocation, destination: &str, problems: &[HealthProblem]) -> Self {
        let database = location.to_string();
        let finding = |problem: &HealthProblem| {
            let mut finding = HealthFinding::of(problem, destination);
            match problem {
                HealthProblem::NoRelay { .. } => {
                    let next_step =
                        "start `litepost replicate` or `litepost run`; a new process reaches each file in turn";
                    finding =
                        HealthFinding::warning(problem.kind(), "is not being replicated".into(), next_step.into());
                }
                HealthProblem::Unavailable { .. } => finding.next_step = "it is retried automatically".into(),
                HealthProblem::Copied => finding.next_step = hints::for_database(ADOPT_SOURCE, &database),
                HealthProblem::Paused(_) | HealthProblem::Stopped { .. } => {
                    finding.next_step = for_file(&finding.next_step, &database);
                }
                _ => {}
            }
            finding
        };
        let assessed = problems.to_vec();
        let mut problems: Vec<HealthFinding> =
            problems.iter().map(finding).filter(|found| found.severity > Severity::Notice).collect();
        // The last error says more than that nothing is running.
        problems.sort_by_key(|found| (found.kind == "overdue", found.kind == "no_relay"));
        Self { assessed, ..Self::unstarted(database, problems) }
    }

    /// A file that has no outbox yet, or cannot be read.
    pub(crate) fn unread(path: &Path, error: &StoreError) -> Self {
        let mut finding = HealthFinding::warning("unreadable", "cannot be read".into(), error.hint().into());
        (finding.severity, finding.cause) = (Severity::Error, Some(error.to_string()));
        let is_new = matches!(error, StoreError::NotMigrated | StoreError::Missing { .. });
        Self::unstarted(path.display().to_string(), Vec::from_iter((!is_new).then_some(finding)))
    }

    fn unstarted(database: String, problems: Vec<HealthFinding>) -> Self {
        Self { database, name: None, phase: NOT_STARTED, pending_changes: 0, lag_ms: 0, problems, assessed: Vec::new() }
    }

    pub(super) fn add(&mut self, summary: &ReplicaSummary) {
        self.name = summary.member.as_ref().map(|member| member.tag.name.clone());
        (self.phase, self.pending_changes, self.lag_ms) =
            (summary.phase(), summary.progress.pending_changes, summary.progress.lag_ms);
        // The relay puts the name before an error, for its log.
        let prefix = format!("{}: ", self.name.as_deref().unwrap_or_default());
        for cause in self.problems.iter_mut().filter_map(|finding| finding.cause.as_mut()) {
            *cause = cause.strip_prefix(&prefix).unwrap_or(cause).to_owned();
        }
    }
}

/// How many sources there are, and what they are doing.
pub(crate) fn totals(sources: &[SourceRow]) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    for source in sources {
        let state = match source.problems.first() {
            None => source.phase,
            Some(finding) if finding.kind == "no_relay" => "not running",
            Some(_) => "with a problem",
        };
        *counts.entry(state).or_default() += 1;
    }
    let counts: Vec<String> = counts.iter().map(|(state, count)| format!("{count} {state}")).collect();
    format!("{}: {}", output::count(sources.len(), "source"), counts.join(", "))
}

/// One finding for each group of sources whose first problem is the same. The smallest groups come first.
pub(crate) fn findings(sources: &[SourceRow]) -> Vec<HealthFinding> {
    let pauses = common_pauses(sources.iter().map(|source| source.assessed.as_slice()));
    let pause_of_all =
        pauses.first().map(|pause| HealthFinding::of(&HealthProblem::Paused(pauses.clone()), &pause.destination));

    let mut groups = BTreeMap::<_, (HealthFinding, Vec<&str>)>::new();
    for source in sources {
        let Some(first) = source.problems.first() else { continue };
        let first = pause_of_all.as_ref().filter(|pause| pause.kind == first.kind).unwrap_or(first);
        let (finding, files) =
            groups.entry((first.kind, &first.cause, &first.next_step)).or_insert_with(|| (first.clone(), Vec::new()));
        finding.severity = source.problems.iter().map(|found| found.severity).fold(finding.severity, Severity::max);
        files.push(&source.database);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(finding, files)| (std::cmp::Reverse(finding.severity), files.len()));
    let others: Vec<&str> = groups.iter().skip(PROBLEMS_MAX).flat_map(|(_, files)| files).copied().collect();
    let more = (!others.is_empty()).then(|| {
        HealthFinding::warning(
            "more_sources",
            format!("{}: other problems", some_of(&others)),
            "see `litepost status --json`".into(),
        )
    });
    let named = |(mut finding, files): (HealthFinding, Vec<&str>)| {
        finding.summary = format!("{}: {}", some_of(&files), finding.summary);
        if let [file] = files[..] {
            finding.next_step = hints::for_database(&finding.next_step, file);
        }
        finding
    };
    groups.into_iter().take(PROBLEMS_MAX).map(named).chain(more).collect()
}
