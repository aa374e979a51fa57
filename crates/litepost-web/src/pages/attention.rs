//! What needs attention: each problem with its cause and a link to the page that fixes it.
//!
//! Invariant: the list is empty only if `/ready` succeeds and nothing is blocked, dead-lettered, paused or unrouted.

use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};

use super::FACT_CHARACTERS_MAX;
use super::code_spans::{with_code, with_commands};
use super::parts::{clip, clip_to, count, destination_link, link};
use crate::state::OutboxStatus;

/// Problems that are listed; the most severe come first.
const SHOWN_MAX: usize = 12;

pub(super) struct AttentionItem {
    /// Whether it makes `/ready` fail.
    severe: bool,
    title: String,
    /// The cause, and what to do.
    details: Vec<Markup>,
    /// The text and target of a link.
    action: Option<(&'static str, String)>,
}

/// The problems of one outbox file and its destinations.
pub(super) fn of_file(index: usize, file: &OutboxStatus, freshness_ms: i64) -> Vec<AttentionItem> {
    let mut problems = Vec::new();
    if let Some(error) = &file.error {
        let title = format!("{} cannot be read", file.database);
        problems.push(AttentionItem {
            severe: true,
            title,
            details: vec![with_commands(&clip_to(error, FACT_CHARACTERS_MAX))],
            action: None,
        });
    }
    for found in file.destinations() {
        problems.extend(of_destination(index, file, found, freshness_ms));
    }
    if let Some(summary) = file.set_aside.as_ref().filter(|summary| !summary.unrouted.is_empty()) {
        let topics: Vec<_> = summary.unrouted.iter().take(10).map(|topic| clip(&topic.topic)).collect();
        problems.push(AttentionItem {
            severe: false,
            title: format!("{} has {}", file.database, count(summary.unrouted_events(), "unrouted event")),
            details: vec![html! { "No destination takes: " (clip(&topics.join(", "))) }],
            action: Some(("View unrouted events", link("/unrouted", index, &[]))),
        });
    }
    problems
}

pub(super) fn of_destination(
    index: usize,
    file: &OutboxStatus,
    found: &DestinationStatus,
    freshness_ms: i64,
) -> Vec<AttentionItem> {
    let name = found.destination.as_str();
    let list = |text, path| Some((text, link(path, index, &[("destination", name)])));
    let problem = |finding: HealthFinding| {
        let action = match finding.kind {
            _ if found.lanes.is_empty() => None,
            "held" | "rejected" => list("View blocked keys", "/blocked"),
            "dead_letters" => list("View dead letters", "/dead"),
            "no_relay" | "silent_relay" => Some(("View leases", "/leases".to_owned())),
            _ => Some(("Open destination", destination_link(index, name))),
        };
        AttentionItem {
            severe: finding.severity == Severity::Error,
            title: format!("{}: {}", file.label(name), finding.summary),
            details: details(&finding),
            action,
        }
    };
    file.findings(found, freshness_ms).into_iter().map(problem).collect()
}

/// The cause and the next step. Only the cause of a stop is litepost's own text.
fn details(finding: &HealthFinding) -> Vec<Markup> {
    let cause = finding.cause.as_deref().map(|cause| {
        if finding.kind == "stopped" {
            with_commands(&clip_to(cause, FACT_CHARACTERS_MAX))
        } else {
            html! { (clip(cause)) }
        }
    });
    cause.into_iter().chain([with_code(&clip_to(&finding.next_step, FACT_CHARACTERS_MAX))]).collect()
}

/// Why a destination that needs no attention waits, or still shows an error.
pub(super) fn notices(status: &DestinationStatus) -> Markup {
    let notices = status.problems.iter().filter(|problem| {
        matches!(
            problem,
            HealthProblem::Handover { .. } | HealthProblem::AwaitingTurn { .. } | HealthProblem::PastOutage { .. }
        )
    });
    html! {
        @for finding in notices.map(|problem| HealthFinding::of(problem, &status.destination)) {
            p { (status.destination) ": " (clip(&finding.summary)) @for detail in details(&finding) { small { (detail) } } }
        }
    }
}

/// Lists the problems. Links to `here`, the current page, are left out.
pub(super) fn list(mut problems: Vec<AttentionItem>, here: &str) -> Markup {
    problems.sort_by_key(|problem| !problem.severe);
    let more = i64::try_from(problems.len().saturating_sub(SHOWN_MAX)).unwrap_or(0);
    html! {
        @if !problems.is_empty() {
            ul class="problems" { @for problem in problems.iter().take(SHOWN_MAX) {
                li class=(if problem.severe { "notice bad" } else { "notice warn" }) {
                    div { strong { (clip(&problem.title)) } @for detail in &problem.details { small { (detail) } } }
                    @if let Some((text, target)) = problem.action.as_ref().filter(|(_, target)| target != here) {
                        a class="button" href=(target) { (text) }
                    }
                }
            } }
        }
        @if more > 0 { p { "And " (count(more, "more problem")) ". Affected destinations are listed first below." } }
    }
}
