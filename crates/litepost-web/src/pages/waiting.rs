//! The pages of blocked keys and scheduled events.
//!
//! Invariant: forms name a blocked key by its first event's position, so they work for any key and any ordering.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use litepost_store::Snapshot;
use litepost_store::browse::{EventPreview, ListPage, WaitReason, WaitingEvent, WaitingListPosition};
use maud::{Markup, html};

use super::parts::{
    HtmlTable, badge, clip, count, destination_link, event_link, event_summary, link, optional, pager, relative,
};
use super::{ErrorPage, destinations, files, operation_form, page, when};
use crate::lists::WaitingQuery;
use crate::state::AdminState;

const BLOCKED: HtmlTable<6> = HtmlTable(
    "Blocked keys",
    [
        ("Key", "text"),
        ("Destination", ""),
        ("Event", "wide"),
        ("Error", "wide"),
        ("Next attempt", ""),
        ("Actions", "actions"),
    ],
);
const SCHEDULED: HtmlTable<7> = HtmlTable(
    "Scheduled events",
    [
        ("Event", ""),
        ("Destination", ""),
        ("Topic", "text"),
        ("Key", "text"),
        ("Type", "text"),
        ("Due", ""),
        ("Actions", "actions"),
    ],
);

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/blocked", get(blocked)).route("/scheduled", get(scheduled))
}

async fn blocked(State(admin): State<Arc<AdminState>>, Query(query): Query<WaitingQuery>) -> Result<Markup, ErrorPage> {
    let found = query.read(&admin, WaitReason::Blocked).await?;
    let table = blocked_table(&admin, &query, &found.rows).await?;
    let file = query.file.to_string();
    let mut retriable: Vec<&str> =
        found.rows.iter().filter(|row| row.state == "backoff").map(|row| row.destination.as_str()).collect();
    retriable.sort_unstable();
    retriable.dedup();
    let body = html! {
        @if query.done { p role="status" class="notice good" { "Retry requested. A key leaves this list once it is delivered." } }
        p class="lead" { "A rejected event blocks the later events of its key. Fix the cause, then retry." }
        (filter(&admin, &query))
        div id="list" data-live {
            div class="toolbar" {
                h2 { (count(found.total, "blocked key")) }
                @for name in retriable {
                    @let fields = [("file", file.as_str()), ("destination", name), ("confirmed", "yes"), ("back", query.destination.as_str())];
                    (operation_form("destinations/retry", &fields, &html! {}, &format!("Retry all of {name} now")))
                }
            }
            (table)
            (pages("/blocked", &query, &found))
        }
    };
    Ok(page("/blocked", "Blocked keys", &body))
}

pub(super) async fn blocked_table(
    admin: &AdminState,
    query: &WaitingQuery,
    rows: &[WaitingEvent],
) -> Result<Markup, ErrorPage> {
    let (limits, listed) = (admin.shown.attempt_limits(query.file), rows.to_vec());
    let read = move |snapshot: &dyn Snapshot| {
        listed
            .iter()
            .map(|row| EventPreview::of_waiting(snapshot, row, limits.get(&*row.destination).copied()))
            .collect()
    };
    let previews: Vec<EventPreview> = admin.read(query.file, read).await?;
    let cells = |(row, preview): (&WaitingEvent, &EventPreview)| {
        let name = match (row.blocks.as_str(), &row.key) {
            ("event", None) => "no key".to_owned(),
            ("topic", _) | (_, None) => format!("topic {}", clip(&row.topic)),
            (_, Some(key)) => clip(key).into_owned(),
        };
        BLOCKED.cells([
            html! {
                (name) small { "event " (event_link(query.file, row.seq)) ", " (relative(row.since.0)) }
                small { @if row.blocks == "event" { "delays no other event in " (clip(&row.topic)) } @else { (count(row.events, "event")) " waiting" } }
            },
            html! { a href=(destination_link(query.file, &row.destination)) { (row.destination) } },
            event_summary(&row.kind, preview),
            html! {
                (optional(row.error.as_deref().or(row.error_code.as_deref())))
                small { (preview.attempt()) }
                @if let Some(traceback) = &row.traceback {
                    details { summary { "Traceback" } pre tabindex="0" { (traceback) } }
                }
            },
            row.next_attempt.map_or_else(|| badge("warn", &row.state), |at| relative(at.0)),
            actions(query, row),
        ])
    };
    let body = html! { @for row in rows.iter().zip(&previews) { tr { (cells(row)) } } };
    Ok(html! { @if !rows.is_empty() { (BLOCKED.render(&body)) } })
}

fn actions(query: &WaitingQuery, row: &WaitingEvent) -> Markup {
    let (file, seq) = (query.file.to_string(), row.seq.to_string());
    let (file, destination) = (("file", file.as_str()), ("destination", row.destination.as_str()));
    let retry = [file, destination, ("seq", seq.as_str()), ("confirmed", "yes"), ("back", query.destination.as_str())];
    // A shortened key would select nothing.
    let key = row.key.as_deref().filter(|key| row.blocks == "key" && clip(key) == *key).unwrap_or_default();
    html! {
        @match row.state.as_str() {
            "backoff" => {
                (operation_form("destinations/retry", &retry, &html! {}, "Retry now"))
                (skip_form(query.file, row))
            }
            "held" => { a class="button" href=(link("/dead", query.file, &[destination, ("key", key)])) { "View dead letters" } }
            "paused" => { a class="button" href=(destination_link(query.file, &row.destination)) { "View pauses" } }
            _ => { "being sent" }
        }
    }
}

fn skip_form(file: usize, row: &WaitingEvent) -> Markup {
    let (file, seq) = (file.to_string(), row.seq.to_string());
    operation_form(
        "destinations/skip",
        &[("file", &file), ("destination", &row.destination), ("seqs", &seq)],
        &html! {},
        "Skip…",
    )
}

async fn scheduled(
    State(admin): State<Arc<AdminState>>,
    Query(query): Query<WaitingQuery>,
) -> Result<Markup, ErrorPage> {
    let found = query.read(&admin, WaitReason::Scheduled).await?;
    let cells = |row: &WaitingEvent| {
        SCHEDULED.cells([
            event_link(query.file, row.seq),
            html! { a href=(destination_link(query.file, &row.destination)) { (row.destination) } },
            optional(Some(&row.topic)),
            optional(row.key.as_deref()),
            optional(Some(&row.kind)),
            html! { @if let Some(at) = row.next_attempt { (relative(at.0)) small { (when(at.0)) } } },
            html! {
                (operation_form("outbox/cancel", &[("file", &query.file.to_string()), ("id", &row.id)], &html! {}, "Cancel…"))
                (skip_form(query.file, row))
            },
        ])
    };
    let recurring = super::recurring::section(&admin).await;
    let body = html! {
        (recurring)
        h2 { (count(found.total, "scheduled event")) }
        p {
            "These events are sent at their " code { "deliver_after" } " time, and are listed once per destination. "
            "Cancelling one stops it for every destination. Skipping one makes it a dead letter of that destination. "
            "To send one at another time, cancel it and enqueue it again. "
            "Events that wait for a retry are under " a href=(link("/blocked", query.file, &[])) { "Blocked" } "."
        }
        (filter(&admin, &query))
        @if !found.rows.is_empty() { (SCHEDULED.render(&html! { @for row in &found.rows { tr { (cells(row)) } } })) }
        (pages("/scheduled", &query, &found))
    };
    Ok(page("/scheduled", "Scheduled events", &body))
}

fn filter(admin: &AdminState, query: &WaitingQuery) -> Markup {
    html! {
        form method="get" role="search" aria-label="Filter the list" {
            (files(admin, query.file))
            (destinations(admin, query.file, &query.destination))
            button type="submit" { "Filter" }
        }
    }
}

fn pages(path: &str, query: &WaitingQuery, found: &ListPage<WaitingEvent, WaitingListPosition>) -> Markup {
    let at = |cursor: &str| link(path, query.file, &[("destination", &query.destination), ("cursor", cursor)]);
    pager((!query.cursor.is_empty()).then(|| at("")), found.next.as_ref().map(|next| at(&next.to_string())))
}
