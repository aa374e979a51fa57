//! The files of a replica with many sources: their totals, and those that need attention.
//!
//! Invariant: the text for people has a bounded length, however many sources there are. JSON lists them all.

use std::collections::BTreeMap;
use std::path::Path;

use litepost_core::{HintScope, hint};
use litepost_relay::replica::ReplicaSummary;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use serde::Serialize;

use super::findings::common_pauses;
use crate::output;
use crate::replicas::{abbreviate_list, adopt_source_hint};

/// The different problems that are described.
const MAX_DESCRIBED_PROBLEMS: usize = 10;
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
    #[serde(serialize_with = "serialize_findings")]
    pub(crate) problems: Vec<HealthFinding>,
    #[serde(skip)]
    assessed: Vec<HealthProblem>,
}

/// The commands that act on a source name its file, and need no configuration.
fn serialize_findings<S: serde::Serializer>(findings: &[HealthFinding], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(findings.iter().map(|finding| finding.render(&HintScope::default())))
}

impl SourceRow {
    /// The status of one source file of a replica, with a finding for each warning and error. `assessed` keeps the raw
    /// problems. The row counts as not started until [`SourceRow::apply_summary`] adds its progress.
    pub(super) fn new(location: &OutboxLocation, destination: &str, problems: &[HealthProblem]) -> Self {
        let database = location.to_string();
        let describe_problem = |problem: &HealthProblem| {
            let mut finding = HealthFinding::of(problem, destination);
            match problem {
                HealthProblem::NoRelay { .. } => {
                    let next_step =
                        hint!("start `litepost replicate` or `litepost run`; a new process reaches each file in turn");
                    finding = HealthFinding::warning(problem.kind(), "replication is not running".into(), next_step);
                }
                HealthProblem::Unavailable { .. } => finding.next_step = "it is retried automatically".into(),
                HealthProblem::Copied => finding.next_step = adopt_source_hint().only_for(&database),
                HealthProblem::Paused(_) | HealthProblem::Stopped { .. } => {
                    finding.next_step = finding.next_step.only_for(&database);
                }
                _ => {}
            }
            finding
        };

        let mut findings: Vec<HealthFinding> =
            problems.iter().map(describe_problem).filter(|finding| finding.severity > Severity::Notice).collect();
        // These two kinds come last, because an error is more informative than that nothing is running.
        findings.sort_by_key(|finding| (finding.kind == "overdue", finding.kind == "no_relay"));
        Self { assessed: problems.to_vec(), ..Self::unstarted(database, findings) }
    }

    /// A file that has no outbox yet, or cannot be read.
    pub(crate) fn from_read_error(path: &Path, error: &StoreError) -> Self {
        let mut finding = HealthFinding::warning("unreadable", "the outbox cannot be read".into(), error.hint());
        finding.severity = Severity::Error;
        finding.cause = Some(error.into());

        let has_no_outbox = matches!(error, StoreError::NotMigrated | StoreError::Missing { .. });
        let findings = Vec::from_iter((!has_no_outbox).then_some(finding));
        Self::unstarted(path.display().to_string(), findings)
    }

    fn unstarted(database: String, problems: Vec<HealthFinding>) -> Self {
        Self { database, name: None, phase: NOT_STARTED, pending_changes: 0, lag_ms: 0, problems, assessed: Vec::new() }
    }

    /// Takes the source's name in the target and its progress from `summary`.
    pub(super) fn apply_summary(&mut self, summary: &ReplicaSummary) {
        // Only a source that shares the target's tables has a name there, which tags its rows.
        self.name = summary.member.as_ref().map(|shared_source| shared_source.tag.name.clone());
        self.phase = summary.phase();
        self.pending_changes = summary.progress.pending_changes;
        self.lag_ms = summary.progress.lag_ms;

        // The relay puts the name before an error, for its log.
        let prefix = format!("{}: ", self.name.as_deref().unwrap_or_default());
        for cause in self.problems.iter_mut().filter_map(|finding| finding.cause.as_mut()) {
            let (prose, rest) = std::mem::take(cause).split_prose();
            *cause = hint!("{}{rest}", prose.strip_prefix(&prefix).unwrap_or(&prose));
        }
    }
}

/// How many sources there are, and what they are doing.
pub(crate) fn describe_totals(sources: &[SourceRow]) -> String {
    let mut count_by_state = BTreeMap::<&str, usize>::new();
    for source in sources {
        let state = match source.problems.first() {
            None => source.phase,
            Some(finding) if finding.kind == "no_relay" => "not running",
            Some(_) => "with a problem",
        };
        *count_by_state.entry(state).or_default() += 1;
    }

    let counts: Vec<String> = count_by_state.iter().map(|(state, count)| format!("{count} {state}")).collect();
    format!("{}: {}", output::count(sources.len(), "source"), counts.join(", "))
}

/// One finding for each group of sources whose first problem is the same. The most severe groups come first, and among
/// those the smallest.
pub(crate) fn grouped_findings(sources: &[SourceRow], scope: &HintScope) -> Vec<HealthFinding> {
    // Pauses that every source has get one finding, with one command that ends them.
    let raw_problems_by_source = sources.iter().map(|source| source.assessed.as_slice());
    let shared_pauses = common_pauses(raw_problems_by_source, scope);
    let shared_pause_finding = shared_pauses
        .first()
        .map(|pause| HealthFinding::of(&HealthProblem::Paused(shared_pauses.clone()), &pause.destination));

    let mut groups = BTreeMap::<_, (HealthFinding, Vec<&str>)>::new();
    for source in sources {
        let Some(first_problem) = source.problems.first() else { continue };
        let first_problem =
            shared_pause_finding.as_ref().filter(|pause| pause.kind == first_problem.kind).unwrap_or(first_problem);

        let group_key = (first_problem.kind, &first_problem.cause, &first_problem.next_step);
        let (finding, files) = groups.entry(group_key).or_insert_with(|| (first_problem.clone(), Vec::new()));
        finding.severity = source.problems.iter().map(|problem| problem.severity).fold(finding.severity, Severity::max);
        files.push(&source.database);
    }

    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(finding, files)| (std::cmp::Reverse(finding.severity), files.len()));
    let remaining_files: Vec<&str> =
        groups.iter().skip(MAX_DESCRIBED_PROBLEMS).flat_map(|(_, files)| files).copied().collect();
    let remainder = (!remaining_files.is_empty()).then(|| {
        HealthFinding::warning(
            "more_sources",
            format!("{}: other problems", abbreviate_list(&remaining_files)),
            hint!("see `litepost status --json`"),
        )
    });

    let add_file_names = |(mut finding, files): (HealthFinding, Vec<&str>)| {
        finding.summary = format!("{}: {}", abbreviate_list(&files), finding.summary);
        if let [file] = files[..] {
            finding.next_step = finding.next_step.only_for(file);
        }
        finding
    };
    groups.into_iter().take(MAX_DESCRIBED_PROBLEMS).map(add_file_names).chain(remainder).collect()
}
