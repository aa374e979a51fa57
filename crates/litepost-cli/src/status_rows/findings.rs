//! Adds what only the command line knows to a destination's problems: the configuration, and the commands that end a hold.

use litepost_store::breaker::BreakerState;
use litepost_store::browse::WaitingEvent;
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::operations::HeldGroup;

use super::StatusRow;
use crate::commands::locate;
use crate::{clock, hints, output, replicas};

/// The findings of a destination, the most urgent first.
pub(super) fn of(row: &StatusRow) -> Vec<HealthFinding> {
    if row.sources.len() > 1 {
        return super::sources::findings(&row.sources);
    }
    let name = row.full_name();
    let mut findings: Vec<HealthFinding> = unconfigured(row, &name).into_iter().collect();
    // No relay will deliver to it, so its other problems have the same remedy.
    if row.configured == Some(false) && row.replica.is_none() {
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
    findings.extend(problems.filter_map(|problem| finding(row, &name, problem)));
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

fn finding(row: &StatusRow, name: &str, problem: &HealthProblem) -> Option<HealthFinding> {
    let mut finding = HealthFinding::of(problem, name);
    match (problem, &row.hold, &row.blocked_topic) {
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
        (HealthProblem::Copied, ..) => {
            let file = row.outboxes.iter().find(|file| file.copied)?;
            finding.summary = HealthFinding::copy_summary(&file.database);
        }
        (HealthProblem::Unavailable { .. }, ..) => finding.next_step.extend(pause(row, name)),
        (HealthProblem::Held { .. }, Some(hold), _) => {
            finding.next_step = release(name, hold);
            // Another file may have dead letters with the same key or id.
            if let Some(database) = &row.hold_database {
                finding.next_step = hints::for_database(&finding.next_step, database);
            }
        }
        (HealthProblem::Rejected { .. }, _, Some(first)) => explain_topic(&mut finding, first),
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
    Some(format!("; delivery waits until {time} (in {left}), or run `litepost retry {name}`"))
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
