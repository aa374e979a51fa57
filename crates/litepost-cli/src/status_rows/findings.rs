//! Adds what only the command line knows to a destination's problems: the configuration, and the commands that end a hold.
//!
//! Invariant: a command that changes events acts only on the files that its finding names.

use litepost_store::breaker::BreakerState;
use litepost_store::browse::WaitingEvent;
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::operations::{HeldGroup, PauseRecord};

use super::{OutboxRow, StatusRow, affected_files};
use crate::commands::locate;
use crate::{clock, hints, output, replicas};

/// The most files that get a finding of their own for one kind of problem.
pub(super) const FILES_MAX: usize = 5;

/// The findings of a destination, the most urgent first, with commands that are ready to paste.
pub(super) fn of(row: &StatusRow) -> Vec<HealthFinding> {
    let mut findings = if row.sources.len() > 1 { of_sources(row) } else { of_destination(row) };
    for finding in &mut findings {
        finding.cause = finding.cause.as_deref().map(hints::complete);
        finding.next_step = hints::complete(&finding.next_step);
    }
    findings
}

/// The pauses that one command may end, given each file's problems: every file has them, from the same operator for the same reason.
pub(crate) fn common_pauses<'a>(files: impl Iterator<Item = &'a [HealthProblem]>) -> Vec<PauseRecord> {
    if hints::is_pattern_given() {
        return Vec::new();
    }

    let mut files = files.map(pauses_among);
    let mut common = files.next().unwrap_or_default().to_vec();
    for pauses in files {
        common.retain(|pause| has_pause(pauses, pause));
    }
    common
}

fn pauses_among(problems: &[HealthProblem]) -> &[PauseRecord] {
    let pauses = problems.iter().find_map(|problem| match problem {
        HealthProblem::Paused(pauses) => Some(pauses.as_slice()),
        _ => None,
    });
    pauses.unwrap_or_default()
}

fn has_pause(pauses: &[PauseRecord], pause: &PauseRecord) -> bool {
    pauses.iter().any(|other| {
        other.kind == pause.kind
            && other.name == pause.name
            && other.actor == pause.actor
            && other.reason == pause.reason
    })
}

fn of_sources(row: &StatusRow) -> Vec<HealthFinding> {
    let mut findings = super::sources::findings(&row.sources);

    // Those have only the first warning of each source.
    for finding in row.assessed.iter().filter_map(|problem| affected_files::finding(row, problem)) {
        if findings.iter().all(|other| other.kind != finding.kind) {
            findings.push(finding);
        }
    }
    findings
}

fn of_destination(row: &StatusRow) -> Vec<HealthFinding> {
    let name = row.full_name();
    let mut findings: Vec<HealthFinding> = unconfigured(row, &name).into_iter().collect();
    // No relay will deliver to it, so its other problems have the same remedy.
    if row.configured == Some(false) && row.replica.is_none() {
        let full = row.assessed.iter().find(|problem| matches!(problem, HealthProblem::OutboxFull(_)));
        findings.extend(full.and_then(|problem| affected_files::finding(row, problem)));
        return findings;
    }
    findings.extend(after_cutover(row));
    // After a cutover, the remedies of these problems would fail or do nothing.
    let has_ended = row.cut_over || (!row.outboxes.is_empty() && row.outboxes.iter().all(|outbox| outbox.moved));
    let problems = row.assessed.iter().filter(|problem| {
        !has_ended
            || !matches!(
                problem,
                HealthProblem::NoRelay { .. } | HealthProblem::Overdue { .. } | HealthProblem::Paused(_)
            )
    });
    // One file's notice must not precede another file's warning.
    let (notices, urgent): (Vec<_>, Vec<_>) = problems.partition(|problem| problem.severity() == Severity::Notice);
    findings.extend(urgent.into_iter().chain(notices).flat_map(|problem| of_problem(row, &name, problem)));
    if row.in_sqloutbox > 0 && BreakerState::of(&row.state) == BreakerState::Closed && findings.is_empty() {
        let summary =
            format!("{} still in the sqloutbox queue", output::agreeing(row.in_sqloutbox, "row is", "rows are"));
        findings.push(HealthFinding::warning(
            "sqloutbox",
            summary,
            "if they remain there, run `litepost verify`".into(),
        ));
    }
    findings
}

/// Describes a problem that is merged from all files: once, or for each file if its remedy concerns one.
fn of_problem(row: &StatusRow, name: &str, merged: &HealthProblem) -> Vec<HealthFinding> {
    if matches!(merged, HealthProblem::Paused(_)) && !row.outboxes.is_empty() {
        return of_pauses(row, name);
    }
    if let Some(finding) = affected_files::finding(row, merged) {
        return vec![finding];
    }

    let files = row.outboxes.iter().filter_map(|file| Some((file, file.status.problem(merged.kind())?.clone())));
    let files: Vec<_> = files.collect();
    let concerns_one_file = files.iter().any(|(file, problem)| match problem {
        HealthProblem::Copied | HealthProblem::Held { .. } | HealthProblem::Stopped { .. } => true,
        // A refused move of a topic suggests commands in its error.
        HealthProblem::Unavailable { error } => hints::for_outbox(error, &file.database) != *error,
        _ => false,
    });
    if concerns_one_file { of_files(row, name, &files) } else { Vec::from_iter(finding(row, name, merged)) }
}

fn of_pauses(row: &StatusRow, name: &str) -> Vec<HealthFinding> {
    let common = common_pauses(row.outboxes.iter().map(|file| file.status.problems.as_slice()));
    let files = row.outboxes.iter().filter_map(|file| {
        let mut own = pauses_among(&file.status.problems).to_vec();
        own.retain(|pause| !has_pause(&common, pause));
        (!own.is_empty()).then_some((file, HealthProblem::Paused(own)))
    });

    let mut findings = of_files(row, name, &files.collect::<Vec<_>>());
    if !common.is_empty() {
        findings.insert(0, HealthFinding::of(&HealthProblem::Paused(common), name));
    }
    findings
}

/// Describes the first files that have one kind of problem, and counts the rest.
fn of_files(row: &StatusRow, name: &str, files: &[(&OutboxRow, HealthProblem)]) -> Vec<HealthFinding> {
    let mut findings = Vec::new();
    for (file, problem) in files.iter().take(FILES_MAX) {
        let mut finding = HealthFinding::of(problem, name);
        finding.summary.insert_str(0, &output::outbox_prefix(&file.database, row.outboxes.len() > 1));
        match (problem, &file.status.hold) {
            (HealthProblem::Copied, _) => finding.summary = HealthFinding::copy_summary(&file.database),
            (HealthProblem::Held { .. }, Some(hold)) => finding.next_step = release(name, hold),
            // The reason tells a suspended tenant from one that was paused for a deployment.
            (HealthProblem::Paused(pauses), _) => {
                let shown_pause = pauses.iter().min_by_key(|pause| pause.kind != "destination");
                let reason =
                    shown_pause.filter(|pause| !pause.is_unfinished_command()).and_then(|pause| pause.reason.as_ref());
                finding.summary.extend(reason.map(|reason| format!(" (reason: {reason})")));
            }
            _ => {}
        }

        finding.cause = finding.cause.map(|cause| hints::for_outbox(&cause, &file.database));
        finding.next_step = hints::for_outbox(&finding.next_step, &file.database);
        findings.push(finding);
    }

    if let Some((next_file, problem)) = files.get(FILES_MAX) {
        let count = output::agreeing(files.len() - FILES_MAX, "more file has", "more files have");
        let next_step = hints::for_database("see each one's commands, as with `litepost status`", &next_file.database);
        let mut rest = HealthFinding::warning(problem.kind(), format!("{count} this problem"), next_step);
        rest.severity = problem.severity();
        findings.push(rest);
    }
    findings
}

fn finding(row: &StatusRow, name: &str, problem: &HealthProblem) -> Option<HealthFinding> {
    let mut finding = HealthFinding::of(problem, name);
    match (problem, &row.blocked_topic) {
        (HealthProblem::NoRelay { .. }, ..) if row.replica.is_some() && row.configured != Some(true) => {
            let next_step = replicas::restart_or_remove(row.outboxes.first()?.database.as_ref(), name);
            return Some(HealthFinding::warning(
                finding.kind,
                "is not running, so the log keeps its changes".into(),
                next_step,
            ));
        }
        // The state or the outage says it, and there is nothing to do.
        (HealthProblem::NoRelay { is_needed: false } | HealthProblem::Waiting { .. }, ..) => return None,
        (HealthProblem::Unavailable { .. }, ..) => finding.next_step.extend(pause(row, name)),
        (HealthProblem::Rejected { .. }, Some((database, first))) => {
            let total = std::mem::take(&mut finding.summary);
            explain_topic(&mut finding, first);
            if row.outboxes.len() > 1 {
                finding.summary = format!("{total}; in {database}, {}", finding.summary);
            }
        }
        (HealthProblem::DeadLetters { .. }, ..) if row.too_many_dead => {
            finding.summary.push_str(", more than max_dead");
        }
        _ => {}
    }
    Some(finding)
}

/// Until when an unavailable destination waits.
fn pause(row: &StatusRow, name: &str) -> Option<String> {
    let until = row.next_attempt?.0;
    let (time, left) = (locate::time(until), output::age(until - clock::wall_ms()));
    let remedy = format!("waits until {time} (in {left}), or run `litepost retry {name}`");
    if !hints::is_pattern_given() && row.outboxes.iter().all(|file| file.status.problem("unavailable").is_some()) {
        return Some(format!("; delivery {remedy}"));
    }

    // In another file, a retry would use up attempts of rejected events.
    let mut waiting_files = row.outboxes.iter().filter(|file| file.status.problem("waiting").is_some());
    let database = &waiting_files.next()?.database;
    let others = match waiting_files.count() {
        0 => String::new(),
        count => format!("; {}", output::agreeing(count, "more file waits", "more files wait")),
    };
    Some(format!("; for {database}, delivery {}{others}", hints::for_outbox(&remedy, database)))
}

/// Reports a replica that was cut over, or an outbox that a cutover has moved.
fn after_cutover(row: &StatusRow) -> Option<HealthFinding> {
    if row.cut_over {
        let database = &row.outboxes.first()?.database;
        let next_step = "if --cutover did not finish, run it again; then delete the replica's service or configuration";
        let summary = format!("was cut over, so its tables in {database} are read-only");
        let mut finding = HealthFinding::warning("cut_over", summary, next_step.into());
        finding.severity = Severity::Notice;
        return Some(finding);
    }
    let database = &row.outboxes.iter().find(|outbox| outbox.moved)?.database;
    let next_step = "set `database` to the URL that the cutover was given; if --cutover did not finish, run it again";
    Some(HealthFinding::warning("moved", format!("the outbox in {database} has moved to PostgreSQL"), next_step.into()))
}

/// Reports state that the configuration no longer accounts for. `litepost replicate` needs no configuration.
fn unconfigured(row: &StatusRow, name: &str) -> Option<HealthFinding> {
    let file = row.left_behind.as_ref().filter(|_| row.replica.is_none())?;
    let (summary, next_step) = if row.configured == Some(false) {
        (
            "is not in the configuration, and keeps delivered events from being pruned".into(),
            format!("run `litepost rename {name} NEW` if it was renamed, or `litepost forget {name}` to remove it"),
        )
    } else {
        (
            format!("no longer takes {file}, and keeps its events from being pruned"),
            format!(
                "when the table's new destination has caught up, run `litepost forget {name}`, which leaves its other \
                 tables alone"
            ),
        )
    };
    Some(HealthFinding::warning("unconfigured", summary, next_step))
}

fn explain_topic(finding: &mut HealthFinding, first: &WaitingEvent) {
    finding.summary = format!(
        "topic {} is blocked, with {}, by rejected event {}, which has no key and will be retried",
        first.topic,
        output::count(first.events, "pending event"),
        first.seq,
    );
    finding.cause.clone_from(&first.error);
    finding.next_step =
        "events without a key are ordered per topic, so give them keys or, for a sink, set ordering = \"keyed\"".into();
}

/// The commands that end a hold.
fn release(name: &str, hold: &HeldGroup) -> String {
    let scope = format!(" --{}={}", hold.scope.kind(), hints::quoted(hold.scope.name()));
    let id = hold.holding_letter.as_ref().map(|letter| format!("{} ", letter.argument)).unwrap_or_default();
    match &hold.refusal {
        None if hold.is_in_doubt => format!(
            "the destination may have applied those events, so check its data for each one in `litepost dead list \
             --destination {name}`; discard those that it has, and replay the others"
        ),
        None => format!(
            "run `litepost dead replay {id}--in-order --destination {name}{scope}` to resend it in order, or \
             `litepost resume {name}{scope}` to continue without it"
        ),
        Some(why) => format!(
            "run `litepost resume {name}{scope}` to deliver the held events; a replay in order is not possible: {why}"
        ),
    }
}
