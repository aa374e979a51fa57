//! The overview: what needs attention, the last hour, and every destination.
//!
//! Invariant: destinations with a problem are listed before healthy ones, so paging hides none behind them.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, State};
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};
use serde::Deserialize;

use super::charts::{charts, rate};
use super::parts::{HtmlTable, badge, destination_link, link, number, pager, state};
use super::running::DestinationCalls;
use super::sources::{ReplicaTotals, needs_attention};
use super::{age, attention, page, replicas, size};
use crate::history::ThroughputHistory;
use crate::running::RunningCalls;
use crate::state::{AdminState, OutboxStatus};

/// Destinations, and outbox files, on one page.
const PAGE: usize = 100;

const DESTINATIONS: HtmlTable<10> = HtmlTable(
    "Destinations",
    [
        ("Destination", ""),
        ("State", ""),
        ("Pending", "number"),
        ("Running", "number"),
        ("Oldest", "number"),
        ("Blocked keys", "number"),
        ("Scheduled", "number"),
        ("Dead letters", "number"),
        ("Delivered", "number"),
        ("Rate", "number"),
    ],
);
const FILES: HtmlTable<5> = HtmlTable(
    "Outboxes",
    [("Outbox", "text"), ("Newest event", "number"), ("Size", "number"), ("WAL", "number"), ("Free space", "number")],
);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PagingQuery {
    skip: usize,
}

pub(super) async fn overview(
    State(admin): State<Arc<AdminState>>,
    Extension(history): Extension<Arc<ThroughputHistory>>,
    Query(PagingQuery { skip }): Query<PagingQuery>,
) -> Markup {
    let files = admin.look().await;
    let (mut problems, mut destinations) = (Vec::new(), Vec::new());
    for (index, file) in files.iter().enumerate() {
        problems.extend(attention::of_file(index, file, admin.freshness_ms));
        destinations.extend(file.status.iter().flat_map(|status| &status.destinations).map(|found| (index, found)));
    }
    let totals = ReplicaTotals::of(&files, admin.freshness_ms);
    let is_listed =
        |file: &OutboxStatus, name: &str| !totals.has(name) || needs_attention(file, name, admin.freshness_ms);
    destinations.retain(|(index, found)| is_listed(&files[*index], &found.destination));
    let outboxes: Vec<&OutboxStatus> =
        files.iter().filter(|file| file.replicated_by.iter().all(|name| is_listed(file, name))).collect();
    let single =
        files.iter().enumerate().flat_map(|(index, file)| file.replicas.iter().map(move |found| (index, found)));
    let single = single.filter(|(_, found)| !totals.has(&found.progress.destination));
    destinations.sort_by_key(|(_, found)| ["bad", "warn", "good"].iter().position(|class| *class == state(found).0));
    let end = skip.saturating_add(PAGE);
    let next = (end < destinations.len().max(outboxes.len())).then(|| format!("/?skip={end}"));
    let running = RunningCalls::now(&admin.shown);
    let body = html! {
        (totals.section())
        div id="attention" data-live {
            @if problems.is_empty() { p class="notice good" { strong { "No problems found." } } }
            @else { h2 { "Needs attention" } (attention::list(problems, "/")) }
        }
        h2 { "Last hour" }
        div id="charts" data-live { (charts(&history.points(None))) }
        div id="destinations" data-live { @if !destinations.is_empty() {
            h2 { "Destinations" }
            (DESTINATIONS.render(&html! {
                @for (index, found) in destinations.iter().skip(skip).take(PAGE) { (destination(*index, &files[*index], found, &history, &running)) }
            }))
        } }
        (replicas::section(single))
        div id="files" data-live { @if !outboxes.is_empty() {
            h2 { "Outboxes" }
            (FILES.render(&html! { @for file in outboxes.iter().skip(skip).take(PAGE) { (outbox(file)) } }))
        } }
        (pager((skip > 0).then(|| "/".to_owned()), next))
    };
    page("/", "Overview", &body)
}

fn destination(
    file: usize,
    looked: &OutboxStatus,
    found: &DestinationStatus,
    history: &ThroughputHistory,
    running: &RunningCalls,
) -> Markup {
    let name = found.destination.as_str();
    let (class, label) = state(found);
    let listed = |path, value: i64| {
        html! { @if value == 0 { "0" } @else { a href=(link(path, file, &[("destination", name)])) { (number(value)) } } }
    };
    let latest = history.points(Some(name)).last().map(|point| rate(point.delivered_per_second));
    let cells = [
        html! { a href=(destination_link(file, name)) { (looked.label(name)) } },
        badge(class, label),
        html! { (number(found.pending)) },
        DestinationCalls::of(running, file, looked, found).map_or_else(|| html! { "-" }, |calls| calls.count()),
        html! { (found.oldest_age_ms.map_or_else(|| "-".to_owned(), age)) },
        listed("/blocked", found.blocked_keys),
        listed("/scheduled", found.scheduled),
        listed("/dead", found.dead),
        html! { (number(found.delivered)) },
        html! { (latest.as_deref().unwrap_or("-")) },
    ];
    html! { tr data-destination=(name) { (DESTINATIONS.cells(cells)) } }
}

fn outbox(file: &OutboxStatus) -> Markup {
    let cells = [
        html! { code { (file.database) } },
        html! { (file.status.as_ref().map_or_else(|| "-".to_owned(), |status| number(status.head.0))) },
        html! { (size(file.database_bytes)) },
        html! { (size(file.wal_bytes)) },
        html! { (file.free_bytes.map_or_else(|| "-".to_owned(), size)) },
    ];
    html! { tr { (FILES.cells(cells)) } }
}
