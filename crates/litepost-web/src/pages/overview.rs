//! The overview: what needs attention, the last hour, and every destination.
//!
//! Invariant: destinations with a problem are listed before healthy ones, so paging hides none behind them.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, State};
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};
use serde::Deserialize;

use super::charts::{format_rate, render_charts};
use super::parts::{HtmlTable, badge, format_number, pager, state_class_and_label};
use super::running::DestinationCalls;
use super::sources::{ReplicaTotals, needs_attention};
use super::{age, attention, page, replicas, size};
use crate::history::ThroughputHistory;
use crate::running::RunningCalls;
use crate::state::{AdminState, OutboxStatus};

/// Destinations, and outbox files, on one page.
const PAGE_SIZE: usize = 100;

const DESTINATIONS_TABLE: HtmlTable<10> = HtmlTable(
    "Destinations",
    [
        ("Destination", ""),
        ("State", ""),
        ("Pending", "number"),
        ("Running", "number"),
        ("Oldest", "number"),
        ("Blocked", "number"),
        ("Scheduled", "number"),
        ("Dead letters", "number"),
        ("Delivered", "number"),
        ("Rate", "number"),
    ],
);
const OUTBOXES_TABLE: HtmlTable<5> = HtmlTable(
    "Outboxes",
    [("Outbox", "text"), ("Newest event", "number"), ("Size", "number"), ("WAL", "number"), ("Free space", "number")],
);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PagingQuery {
    skip: usize,
}

/// `GET /`. `skip` is the number of destinations, and of outboxes, on earlier pages.
pub(super) async fn overview(
    State(admin): State<Arc<AdminState>>,
    Extension(history): Extension<Arc<ThroughputHistory>>,
    Query(PagingQuery { skip }): Query<PagingQuery>,
) -> Markup {
    let outboxes: Vec<OutboxStatus> = admin.look().await;
    let mut problems = Vec::new();
    let mut destinations = Vec::new();
    for (index, outbox) in outboxes.iter().enumerate() {
        problems.extend(attention::outbox_problems(outbox, admin.freshness_ms));
        destinations.extend(
            outbox.status.iter().flat_map(|status| &status.destinations).map(|destination| (index, destination)),
        );
    }

    attention::name_types(&admin, &mut problems).await;

    // A replica with many source files is shown as totals. Such a file is listed only if it needs attention.
    let replica_totals = ReplicaTotals::of(&outboxes, admin.freshness_ms);
    let is_listed = |outbox: &OutboxStatus, name: &str| {
        !replica_totals.contains(name) || needs_attention(outbox, name, admin.freshness_ms)
    };
    destinations.retain(|(index, destination)| is_listed(&outboxes[*index], &destination.destination));
    let listed_outboxes: Vec<&OutboxStatus> =
        outboxes.iter().filter(|outbox| outbox.replicated_by.iter().all(|name| is_listed(outbox, name))).collect();
    let single_source_replicas = outboxes
        .iter()
        .flat_map(|outbox| outbox.replicas.iter().map(|replica| (&outbox.named, replica)))
        .filter(|(_, replica)| !replica_totals.contains(&replica.progress.destination));

    // The worst come first, so that paging hides no problem.
    destinations.sort_by_key(|(_, destination)| {
        let (state_class, _) = state_class_and_label(destination);
        ["bad", "warn", "good"].iter().position(|class| *class == state_class)
    });
    let page_end = skip.saturating_add(PAGE_SIZE);
    let has_next_page = page_end < destinations.len().max(listed_outboxes.len());
    let next_page_url = has_next_page.then(|| format!("/?skip={page_end}"));

    let config = &admin.shown;
    let running_calls = RunningCalls::capture(config);
    let is_shared = |name: &str| admin.files_of(Some(name)).len() > 1;
    let all_destinations = None;
    let body = html! {
        (replica_totals.render_section())
        div id="attention" data-live {
            @if problems.is_empty() { p class="notice good" { strong { "No problems found." } } }
            @else { h2 { "Needs attention" } (attention::render_problems(problems, "/")) }
        }
        h2 { "Last hour" }
        div id="charts" data-live { (render_charts(&history.points(all_destinations))) }
        div id="destinations" data-live { @if !destinations.is_empty() {
            h2 { "Destinations" }
            (DESTINATIONS_TABLE.render(&html! {
                @for (index, destination) in destinations.iter().skip(skip).take(PAGE_SIZE) {
                    (render_destination_row(&outboxes[*index], destination, is_shared(&destination.destination), &history, &running_calls))
                }
            }))
        } }
        (replicas::render_section(single_source_replicas))
        div id="files" data-live { @if !listed_outboxes.is_empty() {
            h2 { "Outboxes" }
            (OUTBOXES_TABLE.render(&html! {
                @for outbox in listed_outboxes.iter().skip(skip).take(PAGE_SIZE) { (render_outbox_row(outbox)) }
            }))
        } }
        (pager((skip > 0).then(|| "/".to_owned()), next_page_url))
    };
    page("/", "Overview", &body)
}

/// `is_shared` says whether other outboxes have this destination too. Its rate is then their sum.
fn render_destination_row(
    outbox: &OutboxStatus,
    status: &DestinationStatus,
    is_shared: bool,
    history: &ThroughputHistory,
    running_calls: &RunningCalls,
) -> Markup {
    let name = status.destination.as_str();
    let (state_class, state_label) = state_class_and_label(status);
    let linked_count = |path, value: i64| {
        html! {
            @if value == 0 { "0" }
            @else { a href=(outbox.named.url(path, &[("destination", name)])) { (format_number(value)) } }
        }
    };
    let latest_rate = history.points(Some(name)).last().map(|point| format_rate(point.delivered_per_second));

    let cells = [
        html! { a href=(outbox.named.destination_url(name)) { (outbox.label(name)) } },
        badge(state_class, state_label),
        html! { (format_number(status.pending)) },
        DestinationCalls::of(running_calls, outbox, status).map_or_else(|| html! { "-" }, |calls| calls.render_count()),
        html! { (status.oldest_age_ms.map_or_else(|| "-".to_owned(), age)) },
        linked_count("/blocked", status.blocked_keys),
        linked_count("/scheduled", status.scheduled),
        linked_count("/dead", status.dead),
        html! { (format_number(status.delivered)) },
        html! { (latest_rate.as_deref().unwrap_or("-")) @if is_shared && latest_rate.is_some() { small { "all outboxes" } } },
    ];
    html! { tr data-destination=(name) data-key={ (name) " " (outbox.database) } { (DESTINATIONS_TABLE.cells(cells)) } }
}

fn render_outbox_row(outbox: &OutboxStatus) -> Markup {
    let newest_position = outbox.status.as_ref().map(|status| status.head.0);
    let cells = [
        html! { code { (outbox.database) } },
        html! { (newest_position.map_or_else(|| "-".to_owned(), format_number)) },
        html! { (size(outbox.database_bytes)) },
        html! { (size(outbox.wal_bytes)) },
        html! { (outbox.free_bytes.map_or_else(|| "-".to_owned(), size)) },
    ];
    html! { tr { (OUTBOXES_TABLE.cells(cells)) } }
}
