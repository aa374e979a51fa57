//! What needs attention: each problem with its cause and a link to the page that fixes it.
//!
//! Invariant: the list is empty only if `/ready` succeeds and nothing is blocked, dead-lettered, paused or unrouted.

use litepost_store::status::{Condition, DestinationStatus};
use maud::{Markup, html};

use super::age;
use super::parts::{clip, count, destination_link, link};
use crate::state::Looked;

/// Problems that are listed; the most severe come first.
const SHOWN_MAX: usize = 12;

pub(super) struct Problem {
    /// Whether delivery has stopped altogether.
    severe: bool,
    title: String,
    /// The cause, or what to do.
    detail: String,
    /// The text and target of a link.
    action: Option<(&'static str, String)>,
}

/// The problems of one outbox file and its destinations.
pub(super) fn of_file(index: usize, file: &Looked, freshness_ms: i64) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut stopped = |title, detail: &str| {
        problems.push(Problem { severe: true, title, detail: detail.to_owned(), action: None });
    };
    if let Some(error) = &file.error {
        stopped(format!("{} cannot be read", file.database), error);
    }
    if file.status.as_ref().is_some_and(|status| status.copied) {
        let title = format!("{} is a copy of another outbox", file.database);
        stopped(title, "Delivery is stopped. See `litepost adopt --help`.");
    }
    for found in file.status.iter().flat_map(|status| &status.destinations) {
        problems.extend(of_destination(index, file, found, freshness_ms));
    }
    if let Some(summary) = file.set_aside.as_ref().filter(|summary| !summary.unrouted.is_empty()) {
        let topics: Vec<_> = summary.unrouted.iter().take(10).map(|topic| clip(&topic.topic)).collect();
        problems.push(Problem {
            severe: false,
            title: format!("{} has {}", file.database, count(summary.unrouted_events(), "unrouted event")),
            detail: format!("No destination takes: {}", topics.join(", ")),
            action: Some(("View unrouted events", link("/unrouted", index, &[]))),
        });
    }
    problems
}

pub(super) fn of_destination(
    index: usize,
    file: &Looked,
    found: &DestinationStatus,
    freshness_ms: i64,
) -> Vec<Problem> {
    let name = found.destination.as_str();
    let mut problems = Vec::new();
    let mut add = |severe, title: &str, detail: &str, action| {
        let (title, detail) = (format!("{name} {title}"), detail.to_owned());
        problems.push(Problem { severe, title, detail, action: Some(action) });
    };
    let open = || ("Open destination", destination_link(index, name));
    let list = |text, path| (text, link(path, index, &[("destination", name)]));
    let error = found.error.as_deref().unwrap_or_default();
    let pending = format!("{} pending", count(found.pending, "event"));
    let own = file.freshness_ms.iter().find(|(whose, _)| **whose == *name);
    let allowed = own.map_or(freshness_ms, |(_, own)| *own);
    match found.condition {
        Condition::Stopped => add(true, &format!("is stopped, with {pending}"), error, open()),
        Condition::Unavailable => add(true, &format!("is unavailable, with {pending}"), error, open()),
        Condition::NoRelayRunning => {
            add(true, "has no relay running", "No relay holds its lease.", ("View leases", "/leases".to_owned()));
        }
        Condition::Paused => add(false, &format!("is paused, with {pending}"), "Resume it to deliver again.", open()),
        Condition::PartlyPaused => add(false, "is partly paused", "A topic or key waits until you resume it.", open()),
        _ => {
            if let Some(oldest) = found.oldest_age_ms.filter(|oldest| *oldest > allowed && found.blocked_keys == 0) {
                let detail = format!("The oldest has waited {}; the limit is {}.", age(oldest), age(allowed));
                add(false, &format!("is behind, with {pending}"), &detail, open());
            }
        }
    }
    if found.blocked_keys > 0 {
        let detail = found.blocked_error.as_deref().unwrap_or("Later events of a blocked key wait for its first one.");
        let title = format!("has {}", count(found.blocked_keys, "blocked key"));
        add(false, &title, detail, list("View blocked keys", "/blocked"));
    }
    if found.dead > 0 {
        let title = format!("has {}", count(found.dead, "dead letter"));
        add(false, &title, "Dead letters are not retried until you replay them.", list("View dead letters", "/dead"));
    }
    problems
}

/// Lists the problems. Links to `here`, the current page, are left out.
pub(super) fn list(mut problems: Vec<Problem>, here: &str) -> Markup {
    problems.sort_by_key(|problem| !problem.severe);
    let more = i64::try_from(problems.len().saturating_sub(SHOWN_MAX)).unwrap_or(0);
    html! {
        @if !problems.is_empty() {
            ul class="problems" { @for problem in problems.iter().take(SHOWN_MAX) {
                li class=(if problem.severe { "notice bad" } else { "notice warn" }) {
                    div { strong { (problem.title) } small { (clip(&problem.detail)) } }
                    @if let Some((text, target)) = problem.action.as_ref().filter(|(_, target)| target != here) {
                        a class="button" href=(target) { (text) }
                    }
                }
            } }
        }
        @if more > 0 { p { "And " (count(more, "more problem")) ". Affected destinations are listed first below." } }
    }
}
