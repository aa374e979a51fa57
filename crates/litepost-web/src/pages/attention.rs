//! What needs attention: each problem with its cause and a link to the page that fixes it.
//!
//! Invariant: the list is empty only if `/ready` succeeds and nothing is blocked, dead-lettered, paused or unrouted.

use litepost_core::HintScope;
use litepost_relay::replica::ReplicaSummary;
use litepost_store::browse::{TypeTable, list_types};
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::status::DestinationStatus;
use litepost_store::text;
use litepost_store::{Snapshot, StoreError};
use maud::{Markup, html};

use super::FACT_CHARACTERS_MAX;
use super::code_spans::{render_with_code, render_with_commands};
use super::parts::{clip, format_count, format_number};
use crate::state::{AdminState, OutboxStatus};
use crate::types::ROWS_READ_MAX;

/// Problems that are listed; the most severe come first.
const LISTED_PROBLEMS_MAX: usize = 12;
const LISTED_TOPICS_MAX: usize = 10;

/// How serious a problem is, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    /// It makes `/ready` fail.
    NotReady,
    /// The destination gets nothing, although no operator has paused it.
    NoDelivery,
    /// It affects only some events, or was intended.
    Limited,
}

impl Impact {
    fn of(finding: &HealthFinding) -> Self {
        match finding.kind {
            _ if finding.severity == Severity::Error => Self::NotReady,
            "unavailable" | "no_relay" | "silent_relay" => Self::NoDelivery,
            _ => Self::Limited,
        }
    }
}

pub(super) struct AttentionItem {
    impact: Impact,
    title: String,
    /// The cause, and what to do.
    details: Vec<Markup>,
    /// The text and target of a link.
    action: Option<(&'static str, String)>,
    failed_events: Option<FailedEvents>,
}

/// The events that a problem counts.
struct FailedEvents {
    file_index: usize,
    destination: String,
    are_dead: bool,
}

impl FailedEvents {
    /// A sentence with their types, unless none has one.
    fn describe_types(&self, snapshot: &dyn Snapshot) -> Result<Option<String>, StoreError> {
        let mut table = TypeTable::new(ROWS_READ_MAX);
        if self.are_dead {
            table.add_dead(snapshot, &self.destination)?;
        } else {
            table.add_failing(snapshot, &self.destination)?;
        }

        let sample =
            if table.is_partial() { format!(" among {}", format_number(ROWS_READ_MAX.into())) } else { String::new() };
        let counts = table.rows().into_iter().map(|(kind, counts)| (kind, counts.failing + counts.dead));
        Ok(list_types(counts).map(|list| format!("Types{sample}: {list}")))
    }
}

/// Adds the types of the failing events and dead letters to the problems that [`render_problems`] will list.
pub(super) async fn name_types(admin: &AdminState, problems: &mut [AttentionItem]) {
    problems.sort_by_key(|problem| problem.impact);

    for problem in problems.iter_mut().take(LISTED_PROBLEMS_MAX) {
        let Some(events) = problem.failed_events.take() else { continue };
        // The problem is listed even if its types cannot be read.
        if let Ok(Some(types)) = admin.read(events.file_index, move |snapshot| events.describe_types(snapshot)).await {
            problem.details.insert(0, html! { (types) });
        }
    }
}

/// The problems of one outbox file and its destinations.
pub(super) fn outbox_problems(outbox: &OutboxStatus, freshness_ms: i64) -> Vec<AttentionItem> {
    let mut problems = Vec::new();
    if let Some(error) = &outbox.error {
        let title = format!("{} cannot be read", outbox.database);
        problems.push(AttentionItem {
            impact: Impact::NotReady,
            title,
            details: vec![html! { (text::clip(error, FACT_CHARACTERS_MAX)) }],
            action: None,
            failed_events: None,
        });
    }

    if outbox.cutover_unfinished {
        let finding = ReplicaSummary::unfinished_cutover_finding(&outbox.database);
        let details = render_details(&finding, &outbox.hint_scope);
        problems.push(AttentionItem {
            impact: Impact::NoDelivery,
            title: finding.summary,
            details,
            action: None,
            failed_events: None,
        });
    }

    for destination in outbox.destinations() {
        problems.extend(destination_problems(outbox, destination, freshness_ms));
    }

    if let Some(summary) = outbox.set_aside.as_ref().filter(|summary| !summary.unrouted.is_empty()) {
        let topics: Vec<_> = summary.unrouted.iter().take(LISTED_TOPICS_MAX).map(|topic| clip(&topic.topic)).collect();
        let unlisted_count = summary.unrouted.len() - topics.len();
        problems.push(AttentionItem {
            impact: Impact::Limited,
            title: format!("{} has {}", outbox.database, format_count(summary.unrouted_events(), "unrouted event")),
            details: vec![html! {
                "No destination takes: " (clip(&topics.join(", ")))
                @if unlisted_count > 0 { " and " (unlisted_count) " more" }
            }],
            action: Some(("View unrouted events", outbox.named.url("/unrouted", &[]))),
            failed_events: None,
        });
    }
    problems
}

/// The problems of one destination, each with a link to the page that helps. `freshness_ms` is the default for how long
/// an event may be pending.
pub(super) fn destination_problems(
    outbox: &OutboxStatus,
    destination: &DestinationStatus,
    freshness_ms: i64,
) -> Vec<AttentionItem> {
    let name = destination.destination.as_str();
    let link_to_list = |text, path| Some((text, outbox.named.url(path, &[("destination", name)])));
    let has_only_keys = outbox.blocked_counts(name).has_only_keys();

    let to_item = |finding: HealthFinding| {
        let action = match finding.kind {
            // The outbox has not registered the destination yet.
            _ if destination.lanes.is_empty() => None,
            "held" | "rejected" if has_only_keys => link_to_list("View blocked keys", "/blocked"),
            "held" | "rejected" => link_to_list("View blocked events", "/blocked"),
            "dead_letters" => link_to_list("View dead letters", "/dead"),
            "no_relay" | "silent_relay" => Some(("View leases", "/leases".to_owned())),
            _ => Some(("Open destination", outbox.named.destination_url(name))),
        };
        AttentionItem {
            impact: Impact::of(&finding),
            title: format!("{}: {}", outbox.label(name), finding.summary),
            details: render_details(&finding, &outbox.hint_scope),
            action,
            failed_events: matches!(finding.kind, "rejected" | "dead_letters").then(|| FailedEvents {
                file_index: outbox.named.index,
                destination: name.to_owned(),
                are_dead: finding.kind == "dead_letters",
            }),
        }
    };

    outbox.findings(destination, freshness_ms).into_iter().map(to_item).collect()
}

/// Renders the finding's cause, if it has one, and its next step. Only the cause of a stop is litepost's own text, so
/// only there do commands become code.
fn render_details(finding: &HealthFinding, scope: &HintScope) -> Vec<Markup> {
    let cause = finding.cause.as_ref().map(|cause| {
        if finding.kind == "stopped" {
            render_with_commands(cause, scope)
        } else {
            html! { @if finding.is_example { "The errors differ, and this is an example: " } (clip(&cause.render(scope))) }
        }
    });
    let next_step = render_with_code(&finding.next_step, scope);
    cause.into_iter().chain([next_step]).collect()
}

/// Why a destination that needs no attention waits, or still shows an error.
pub(super) fn render_notices(status: &DestinationStatus, scope: &HintScope) -> Markup {
    let notices = status.problems.iter().filter(|problem| {
        matches!(
            problem,
            HealthProblem::Handover { .. } | HealthProblem::AwaitingTurn { .. } | HealthProblem::PastOutage { .. }
        )
    });

    html! {
        @for finding in notices.map(|problem| HealthFinding::of(problem, &status.destination)) {
            p {
                (status.destination) ": " (clip(&finding.summary))
                @for detail in render_details(&finding, scope) { small { (detail) } }
            }
        }
    }
}

/// Lists the problems, severe ones first. Links to the current page are left out.
pub(super) fn render_problems(mut problems: Vec<AttentionItem>, current_url: &str) -> Markup {
    problems.sort_by_key(|problem| problem.impact);
    let unlisted_count = i64::try_from(problems.len().saturating_sub(LISTED_PROBLEMS_MAX)).unwrap_or(0);

    html! {
        @if !problems.is_empty() {
            ul class="problems" { @for problem in problems.iter().take(LISTED_PROBLEMS_MAX) {
                li class=(if problem.impact == Impact::Limited { "notice warn" } else { "notice bad" }) {
                    div { strong { (clip(&problem.title)) } @for detail in &problem.details { small { (detail) } } }
                    @if let Some((text, target)) = problem.action.as_ref().filter(|(_, target)| target != current_url) {
                        a class="button" href=(target) { (text) }
                    }
                }
            } }
        }
        @if unlisted_count > 0 {
            p {
                "And " (format_count(unlisted_count, "more problem")) ". Affected destinations are listed first below, and "
                code { "litepost status" } " describes every problem."
            }
        }
    }
}
