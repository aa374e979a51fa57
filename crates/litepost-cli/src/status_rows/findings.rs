//! Adds what only the command line knows to a destination's problems: the configuration, and the commands that end a hold.
//!
//! Invariant: a command that changes events acts only on the files that its finding names.

use litepost_core::{Argument, Hint, HintScope, Millis, hint};
use litepost_relay::replica::ReplicaSummary;
use litepost_store::breaker::BreakerState;
use litepost_store::browse::WaitingEvent;
use litepost_store::health::{BlockedCounts, HealthFinding, HealthProblem, Severity};
use litepost_store::operations::{HeldGroup, PauseRecord};

use super::{OutboxRow, StatusRow, affected_files};
use crate::commands::locate;
use crate::{clock, hints, output, replicas};

/// The most files that get a finding of their own for one kind of problem.
pub(super) const MAX_DESCRIBED_FILES: usize = 5;

/// The findings of a destination, the most urgent first, with commands that are ready to paste.
pub(super) fn describe_row(row: &StatusRow, scope: &HintScope) -> Vec<HealthFinding<String>> {
    let findings = if row.sources.len() > 1 { describe_sources(row, scope) } else { describe_destination(row, scope) };
    findings.iter().map(|finding| finding.render(scope)).collect()
}

/// The pauses that one command may end, given each file's problems: every file has them, from the same operator for the same reason.
pub(crate) fn common_pauses<'a>(
    problems_by_file: impl Iterator<Item = &'a [HealthProblem]>,
    scope: &HintScope,
) -> Vec<PauseRecord> {
    // No single command selects the files of a pattern.
    if hints::is_pattern_given(scope) {
        return Vec::new();
    }

    let mut pauses_by_file = problems_by_file.map(pauses_among);
    let mut shared_pauses = pauses_by_file.next().unwrap_or_default().to_vec();
    for pauses in pauses_by_file {
        shared_pauses.retain(|pause| has_pause(pauses, pause));
    }
    shared_pauses
}

fn pauses_among(problems: &[HealthProblem]) -> &[PauseRecord] {
    let pauses = problems.iter().find_map(|problem| match problem {
        HealthProblem::Paused(pauses) => Some(pauses.as_slice()),
        _ => None,
    });
    pauses.unwrap_or_default()
}

/// Whether `pauses` has one with the scope, operator and reason of `pause`.
fn has_pause(pauses: &[PauseRecord], pause: &PauseRecord) -> bool {
    pauses.iter().any(|other| {
        other.kind == pause.kind
            && other.name == pause.name
            && other.actor == pause.actor
            && other.reason == pause.reason
    })
}

/// The findings of a replica that has several source files.
fn describe_sources(row: &StatusRow, scope: &HintScope) -> Vec<HealthFinding> {
    let mut findings = super::sources::grouped_findings(&row.sources, scope);

    // Those cover only the first warning of each source.
    let merged_problems = &row.assessed;
    for finding in merged_problems.iter().filter_map(|problem| affected_files::summarize_problem(row, problem, scope)) {
        if findings.iter().all(|other| other.kind != finding.kind) {
            findings.push(finding);
        }
    }
    findings
}

/// The findings of any destination except a replica with several sources.
fn describe_destination(row: &StatusRow, scope: &HintScope) -> Vec<HealthFinding> {
    let destination = row.full_name();
    let merged_problems = &row.assessed;
    let mut findings: Vec<HealthFinding> = describe_unconfigured(row, &destination).into_iter().collect();

    // No relay will deliver to it, so its other problems have the same remedy.
    if row.configured == Some(false) && row.replica.is_none() {
        let full_outbox = merged_problems.iter().find(|problem| matches!(problem, HealthProblem::OutboxFull(_)));
        findings.extend(full_outbox.and_then(|problem| affected_files::summarize_problem(row, problem, scope)));
        return findings;
    }

    findings.extend(describe_cutover(row));
    // After a cutover, the remedies of these problems would fail or do nothing.
    let is_cut_over = row.cut_over
        || row.cutover_unfinished
        || (!row.outboxes.is_empty() && row.outboxes.iter().all(|outbox| outbox.moved));
    let problems = merged_problems.iter().filter(|problem| {
        !is_cut_over
            || !matches!(
                problem,
                HealthProblem::NoRelay { .. } | HealthProblem::Overdue { .. } | HealthProblem::Paused(_)
            )
    });

    // One file's notice must not precede another file's warning.
    let (notices, urgent_problems): (Vec<_>, Vec<_>) =
        problems.partition(|problem| problem.severity() == Severity::Notice);
    findings.extend(
        urgent_problems
            .into_iter()
            .chain(notices)
            .flat_map(|problem| describe_problem(row, &destination, problem, scope)),
    );

    // Rows that no relay has taken over from sqloutbox's queue, although no outage or other finding explains it.
    if row.in_sqloutbox > 0 && BreakerState::of(&row.state) == BreakerState::Closed && findings.is_empty() {
        let summary =
            format!("{} still in the sqloutbox queue", output::agreeing(row.in_sqloutbox, "row is", "rows are"));
        findings.push(HealthFinding::warning(
            "sqloutbox",
            summary,
            hint!("if they remain there, run `litepost verify`"),
        ));
    }
    findings
}

/// Describes a problem that is merged from all files: once, or for each file if its remedy concerns one.
fn describe_problem(
    row: &StatusRow,
    destination: &str,
    merged_problem: &HealthProblem,
    scope: &HintScope,
) -> Vec<HealthFinding> {
    if matches!(merged_problem, HealthProblem::Paused(_)) && !row.outboxes.is_empty() {
        return describe_pauses(row, destination, scope);
    }
    // Some kinds of problem, such as a full outbox, always get one summary for all files.
    if let Some(finding) = affected_files::summarize_problem(row, merged_problem, scope) {
        return vec![finding];
    }

    let file_problems =
        row.outboxes.iter().filter_map(|file| Some((file, file.status.problem(merged_problem.kind())?.clone())));
    let file_problems: Vec<_> = file_problems.collect();
    let concerns_one_file = file_problems.iter().any(|(file, problem)| match problem {
        HealthProblem::Copied | HealthProblem::Held { .. } | HealthProblem::Stopped { .. } => true,
        // The error may suggest commands, as after a refused move of a topic.
        HealthProblem::Unavailable { error } => {
            let error = error.describe();
            error.render(&scope.about(&file.database)) != error.render(scope)
        }
        _ => false,
    });

    if concerns_one_file {
        describe_per_file(row, destination, &file_problems)
    } else {
        Vec::from_iter(describe_for_all_files(row, destination, merged_problem, scope))
    }
}

/// One finding for the pauses that all files share, followed by those of the files that have further pauses.
fn describe_pauses(row: &StatusRow, destination: &str, scope: &HintScope) -> Vec<HealthFinding> {
    let shared_pauses = common_pauses(row.outboxes.iter().map(|file| file.status.problems.as_slice()), scope);
    let file_problems = row.outboxes.iter().filter_map(|file| {
        let mut own_pauses = pauses_among(&file.status.problems).to_vec();
        own_pauses.retain(|pause| !has_pause(&shared_pauses, pause));
        (!own_pauses.is_empty()).then_some((file, HealthProblem::Paused(own_pauses)))
    });

    let mut findings = describe_per_file(row, destination, &file_problems.collect::<Vec<_>>());
    if !shared_pauses.is_empty() {
        findings.insert(0, HealthFinding::of(&HealthProblem::Paused(shared_pauses), destination));
    }
    findings
}

/// Describes the first files that have one kind of problem, and counts the rest.
fn describe_per_file(
    row: &StatusRow,
    destination: &str,
    file_problems: &[(&OutboxRow, HealthProblem)],
) -> Vec<HealthFinding> {
    let mut findings = Vec::new();
    for (file, problem) in file_problems.iter().take(MAX_DESCRIBED_FILES) {
        let mut finding = HealthFinding::of_counted(problem, destination, &file.status.blocked_counts);
        finding.summary.insert_str(0, &output::outbox_prefix(&file.database, row.outboxes.len() > 1));
        match (problem, &file.status.hold) {
            (HealthProblem::Copied, _) => finding.summary = HealthFinding::copy_summary(&file.database),
            (HealthProblem::Held { .. }, Some(hold)) => finding.next_step = release_hint(destination, hold),
            // The reason tells a suspended tenant from one that was paused for a deployment.
            (HealthProblem::Paused(pauses), _) => {
                // A pause of the whole destination is preferred. If a command set it for its own work, the reason
                // is not an operator's, and is left out.
                let shown_pause = pauses.iter().min_by_key(|pause| pause.kind != "destination");
                let reason =
                    shown_pause.filter(|pause| !pause.is_unfinished_command()).and_then(|pause| pause.reason.as_ref());
                finding.summary.extend(reason.map(|reason| format!(" (reason: {reason})")));
            }
            _ => {}
        }

        findings.push(finding.about(&file.database));
    }

    if let Some((next_file, problem)) = file_problems.get(MAX_DESCRIBED_FILES) {
        let count = output::agreeing(file_problems.len() - MAX_DESCRIBED_FILES, "more file has", "more files have");
        let next_step = hint!("see each one's commands, as with `litepost status`").only_for(&next_file.database);
        let mut remainder = HealthFinding::warning(problem.kind(), format!("{count} this problem"), next_step);
        remainder.severity = problem.severity();
        findings.push(remainder);
    }
    findings
}

/// One finding for a problem, whichever files have it. `None` if it needs no report.
fn describe_for_all_files(
    row: &StatusRow,
    destination: &str,
    problem: &HealthProblem,
    scope: &HintScope,
) -> Option<HealthFinding> {
    let mut blocked_counts = BlockedCounts::default();
    for file in &row.outboxes {
        blocked_counts.merge(&file.status.blocked_counts);
    }

    let mut finding = HealthFinding::of_counted(problem, destination, &blocked_counts);
    let is_unconfigured_replica = row.replica.is_some() && row.configured != Some(true);
    // A file, and the rejected event without a key that blocks a whole topic there.
    let topic_blocker = &row.blocked_topic;

    match (problem, topic_blocker) {
        (HealthProblem::NoRelay { .. }, ..) if is_unconfigured_replica => {
            let next_step = replicas::restart_or_remove_hint(row.outboxes.first()?.database.as_ref(), destination);
            return Some(HealthFinding::warning(
                finding.kind,
                "the replica is not running, so the log keeps its changes".into(),
                next_step,
            ));
        }
        // The destination's state or its outage already shows this, and there is nothing to do.
        (HealthProblem::NoRelay { is_needed: false } | HealthProblem::Waiting { .. }, ..) => return None,
        (HealthProblem::Unavailable { .. }, ..) => {
            finding.next_step =
                finding.next_step.then(&describe_next_attempt(row, destination, scope).unwrap_or_default());
        }
        (HealthProblem::Rejected { .. }, Some((database, rejected_event))) => {
            let overall_summary = std::mem::take(&mut finding.summary);
            explain_blocked_topic(&mut finding, rejected_event);
            if row.outboxes.len() > 1 {
                finding.summary = format!("{overall_summary}; in {database}, {}", finding.summary);
            }
        }
        (HealthProblem::DeadLetters { .. }, ..) if row.too_many_dead => {
            finding.summary.push_str(", more than max_dead");
        }
        _ => {}
    }
    Some(finding)
}

/// A clause for a hint: until when an unavailable destination waits, and how to retry now. `None` if it does not wait.
fn describe_next_attempt(row: &StatusRow, destination: &str, scope: &HintScope) -> Option<Hint> {
    let Millis(next_attempt_ms) = row.next_attempt?;
    let time = locate::time(next_attempt_ms);
    let time_left = output::age(next_attempt_ms - clock::wall_ms());
    let remedy = hint!("waits until {time} (in {time_left}), or run `litepost retry {destination}`");

    // The command cannot select all files if `--database` is a pattern.
    let can_retry_all_files =
        !hints::is_pattern_given(scope) && row.outboxes.iter().all(|file| file.status.problem("unavailable").is_some());
    if can_retry_all_files {
        return Some(hint!("; delivery {remedy}"));
    }

    // The command is limited to one waiting file. Elsewhere, a retry would use up attempts of rejected events.
    let mut waiting_files = row.outboxes.iter().filter(|file| file.status.problem("waiting").is_some());
    let database = &waiting_files.next()?.database;
    let other_files_clause = match waiting_files.count() {
        0 => String::new(),
        count => format!("; {}", output::agreeing(count, "more file waits", "more files wait")),
    };
    Some(hint!("; for {database}, delivery {}{other_files_clause}", remedy.about(database)))
}

/// Reports an unfinished cutover, a replica that was cut over, or an outbox that a cutover has moved.
fn describe_cutover(row: &StatusRow) -> Option<HealthFinding> {
    if row.cutover_unfinished {
        return Some(ReplicaSummary::unfinished_cutover_finding(&row.outboxes.first()?.database));
    }
    if row.cut_over {
        let database = &row.outboxes.first()?.database;
        let next_step = "delete the replica's service or configuration; but if an earlier release's cutover was interrupted, repeat it first";
        let summary = format!("the replica was cut over, so its tables in {database} are read-only");
        let mut finding = HealthFinding::warning("cut_over", summary, next_step.into());
        finding.severity = Severity::Notice;
        return Some(finding);
    }

    let database = &row.outboxes.iter().find(|outbox| outbox.moved)?.database;
    let next_step = "set `database` to the URL that the cutover was given; but if an earlier release's cutover was interrupted, repeat it first";
    Some(HealthFinding::warning("moved", format!("the outbox in {database} has moved to PostgreSQL"), next_step.into()))
}

/// Warns of a destination whose stored state the configuration no longer accounts for. Replicas are exempt, because
/// `litepost replicate` can run them without a configuration.
fn describe_unconfigured(row: &StatusRow, name: &str) -> Option<HealthFinding> {
    // A file that has the destination's state, although the configuration no longer routes it there.
    let file = row.left_behind.as_ref().filter(|_| row.replica.is_none())?;
    let (summary, next_step) = if row.configured == Some(false) {
        (
            "the destination is not in the configuration, and keeps delivered events from being pruned".into(),
            hint!("run `litepost rename {name} NEW` if it was renamed, or `litepost forget {name}` to remove it"),
        )
    } else {
        (
            format!("the destination no longer takes {file}, and keeps its events from being pruned"),
            hint!(
                "when the table's new destination has caught up, run `litepost forget {name}`, which leaves its other \
                 tables alone"
            ),
        )
    };
    Some(HealthFinding::warning("unconfigured", summary, next_step))
}

/// Rewrites `finding` for a rejected event that blocks its whole topic because it has no key.
fn explain_blocked_topic(finding: &mut HealthFinding, rejected_event: &WaitingEvent) {
    finding.summary = format!(
        "topic {} is blocked, with {}, by rejected event {}, which has no key and will be retried",
        rejected_event.topic,
        output::count(rejected_event.events, "pending event"),
        rejected_event.seq,
    );
    finding.cause = rejected_event.error.as_ref().map(Hint::from);
    finding.next_step =
        "events without a key are ordered per topic, so give them keys or, for a sink, set ordering = \"keyed\"".into();
}

/// A hint with the commands that release the events that are held behind a dead letter.
fn release_hint(name: &str, hold: &HeldGroup) -> Hint {
    let (kind, group) = (hold.scope.kind(), hold.scope.name());
    // The id by which `litepost dead replay` selects the dead letter.
    let letter_id = hold.holding_letter.as_ref().map(|letter| Argument::Value(letter.argument.clone()));

    // `refusal` says why the dead letter cannot be replayed in order.
    let hint_for_oldest = match &hold.refusal {
        None if hold.is_in_doubt => hint!(
            "the destination may have applied those events, so check its data for each one in `litepost dead list \
             --destination {name}`; discard those that it has, and replay the others"
        ),
        None => hint!(
            "run `litepost dead replay {letter_id..} --in-order --destination {name} --{kind}={group}` to resend it in order, or \
             `litepost resume {name} --{kind}={group}` to continue without it"
        ),
        Some(reason) => hint!(
            "run `litepost resume {name} --{kind}={group}` to deliver the held events; a replay in order is not possible: {reason}"
        ),
    };
    if !hold.can_release_several {
        return hint_for_oldest;
    }

    hint!(
        "run `litepost dead replay --in-order --destination {name}` to resend the event that holds each key, in order; \
         for the oldest key alone, {hint_for_oldest}"
    )
}
