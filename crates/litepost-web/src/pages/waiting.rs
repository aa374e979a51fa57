//! The pages of blocked keys and scheduled events.
//!
//! Invariant: forms name a blocked key by its first event's position, so they work for any key and any ordering.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use litepost_core::Seq;
use litepost_core::pipeline::OperatorDecisions;
use litepost_store::Snapshot;
use litepost_store::browse::{EventPreview, ListPage, WaitReason, WaitingEvent, WaitingListPosition};
use litepost_store::health::BlockedCounts;
use maud::{Markup, html};

use super::parts::{
    HtmlTable, badge, clip, destination_url, event_link, event_summary, format_count, outbox_url, pager, relative_time,
    text_or_dash,
};
use super::{ErrorPage, destinations, files, operation_form, page, when};
use crate::lists::{WaitingQuery, non_empty};
use crate::state::AdminState;

const BLOCKED_TABLE: HtmlTable<6> = HtmlTable(
    "Blocked events",
    [
        ("Key", "text"),
        ("Destination", ""),
        ("Event", "wide"),
        ("Error", "wide"),
        ("Next attempt", ""),
        ("Actions", "actions"),
    ],
);
const SCHEDULED_TABLE: HtmlTable<7> = HtmlTable(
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
    Router::new().route("/blocked", get(blocked_page)).route("/scheduled", get(scheduled_page))
}

/// `GET /blocked`: the blocked keys, with a retry button for each destination that has one in backoff.
async fn blocked_page(
    State(admin): State<Arc<AdminState>>,
    Query(query): Query<WaitingQuery>,
) -> Result<Markup, ErrorPage> {
    let list_page = query.read(&admin, WaitReason::Blocked).await?;
    let table = blocked_table(&admin, &query, &list_page.rows).await?;
    let destination = non_empty(&query.destination);
    let counts = admin.read(query.file, move |snapshot| snapshot.blocked_counts(destination.as_deref())).await?;

    let file_index = query.file.to_string();
    let mut retriable_destinations: Vec<&str> = list_page
        .rows
        .iter()
        .filter(|event| event.state == "backoff")
        .map(|event| event.destination.as_str())
        .collect();
    retriable_destinations.sort_unstable();
    retriable_destinations.dedup();

    let was_retry_requested = query.done;
    let body = html! {
        @if was_retry_requested {
            p role="status" class="notice good" { "Retry requested. An event leaves this list once it is delivered." }
        }
        p class="lead" { "A rejected event blocks the later events of its key. Fix the cause, then retry." }
        (filter_form(&admin, &query))
        div id="list" data-live {
            div class="toolbar" {
                h2 { (describe_blocked(&counts)) }
                @for name in retriable_destinations {
                    // `back` is the destination filter of the list to return to.
                    @let hidden_fields = [
                        ("file", file_index.as_str()), ("destination", name),
                        ("confirmed", "yes"), ("back", query.destination.as_str()),
                    ];
                    (operation_form("destinations/retry", &hidden_fields, &html! {}, &format!("Retry all of {name} now")))
                }
                (replay_held_keys_forms(&file_index, &list_page.rows))
            }
            (table)
            (render_pager("/blocked", &query, &list_page))
        }
    };
    Ok(page("/blocked", "Blocked", &body))
}

/// Such as "2 blocked keys and 17 failing events".
pub(super) fn describe_blocked(counts: &BlockedCounts) -> String {
    let phrases: Vec<_> = counts.with_nouns().into_iter().map(|(count, noun)| format_count(count, noun)).collect();
    if phrases.is_empty() { format_count(0, "blocked key") } else { phrases.join(" and ") }
}

/// A button for each destination with several held keys among `events`, which replays all of its held keys in order.
fn replay_held_keys_forms(file_index: &str, events: &[WaitingEvent]) -> Markup {
    let mut held_counts = BTreeMap::<&str, usize>::new();
    for event in events {
        let is_in_doubt = event.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED);
        if event.state == "held" && !is_in_doubt {
            *held_counts.entry(&event.destination).or_default() += 1;
        }
    }
    held_counts.retain(|_, count| *count > 1);

    html! {
        @for name in held_counts.into_keys() {
            @let hidden_fields = [("file", file_index), ("destination", name)];
            (operation_form("dead/replay-in-order", &hidden_fields, &html! {}, &format!("Replay all held keys of {name} in order…")))
        }
    }
}

/// Renders a row for the first event of each blocked key; nothing if there are none.
pub(super) async fn blocked_table(
    admin: &AdminState,
    query: &WaitingQuery,
    events: &[WaitingEvent],
) -> Result<Markup, ErrorPage> {
    let config = &admin.shown;
    let attempt_limits = config.attempt_limits(query.file);
    let owned_events = events.to_vec();
    let read_previews = move |snapshot: &dyn Snapshot| {
        owned_events
            .iter()
            .map(|event| EventPreview::of_waiting(snapshot, event, attempt_limits.get(&*event.destination).copied()))
            .collect()
    };
    let previews: Vec<EventPreview> = admin.read(query.file, read_previews).await?;

    let render_cells = |(event, preview): (&WaitingEvent, &EventPreview)| {
        // `blocks` says what waits: the event's whole key, its whole topic, or only the event itself.
        let group_label = match (event.blocks.as_str(), &event.key) {
            ("event", None) => "no key".to_owned(),
            ("topic", _) | (_, None) => format!("topic {}", clip(&event.topic)),
            (_, Some(key)) => clip(key),
        };
        BLOCKED_TABLE.cells([
            html! {
                (group_label)
                small {
                    @if event.seq != Seq::ZERO { "event " (event_link(query.file, event.seq)) ", " }
                    (relative_time(event.since.0))
                }
                small {
                    @if event.blocks == "event" { "delays no other event in " (clip(&event.topic)) }
                    @else { (format_count(event.events, "event")) " waiting" }
                }
            },
            html! { a href=(destination_url(query.file, &event.destination)) { (event.destination) } },
            event_summary(&event.kind, preview),
            html! {
                (text_or_dash(event.error.as_deref().or(event.error_code.as_deref())))
                small { (preview.attempt()) }
                @if let Some(traceback) = &event.traceback {
                    details { summary { "Traceback" } pre tabindex="0" { (traceback) } }
                }
            },
            event.next_attempt.map_or_else(|| badge("warn", &event.state), |attempt_at| relative_time(attempt_at.0)),
            blocked_key_actions(query, event),
        ])
    };

    let body =
        html! { @for event_and_preview in events.iter().zip(&previews) { tr { (render_cells(event_and_preview)) } } };
    Ok(html! { @if !events.is_empty() { (BLOCKED_TABLE.render(&body)) } })
}

/// The buttons that suit the state of a blocked key, whose first event is `event`.
fn blocked_key_actions(query: &WaitingQuery, event: &WaitingEvent) -> Markup {
    let file_index = query.file.to_string();
    let seq = event.seq.to_string();
    let destination_field = ("destination", event.destination.as_str());
    // `back` is the destination filter of the list to return to.
    let retry_fields = [
        ("file", file_index.as_str()),
        destination_field,
        ("seq", seq.as_str()),
        ("confirmed", "yes"),
        ("back", query.destination.as_str()),
    ];

    // A shortened key would select nothing.
    let key = event.key.as_deref().filter(|key| event.blocks == "key" && clip(key) == *key).unwrap_or_default();

    html! {
        @match event.state.as_str() {
            "backoff" => {
                (operation_form("destinations/retry", &retry_fields, &html! {}, "Retry now"))
                (skip_form(query.file, event))
            }
            "held" => { a class="button" href=(outbox_url("/dead", query.file, &[destination_field, ("key", key)])) { "View dead letters" } }
            "paused" => { a class="button" href=(destination_url(query.file, &event.destination)) { "View pauses" } }
            _ => { "being sent" }
        }
    }
}

fn skip_form(file_index: usize, event: &WaitingEvent) -> Markup {
    let file_index = file_index.to_string();
    let seq = event.seq.to_string();
    let hidden_fields = [("file", &*file_index), ("destination", &event.destination), ("seqs", &seq)];
    let visible_fields = html! {};
    operation_form("destinations/skip", &hidden_fields, &visible_fields, "Skip…")
}

/// `GET /scheduled`: the recurring events, and one page of the events that wait for their due time.
async fn scheduled_page(
    State(admin): State<Arc<AdminState>>,
    Query(query): Query<WaitingQuery>,
) -> Result<Markup, ErrorPage> {
    let list_page = query.read(&admin, WaitReason::Scheduled).await?;
    let render_cells = |event: &WaitingEvent| {
        SCHEDULED_TABLE.cells([
            event_link(query.file, event.seq),
            html! { a href=(destination_url(query.file, &event.destination)) { (event.destination) } },
            text_or_dash(Some(&event.topic)),
            text_or_dash(event.key.as_deref()),
            text_or_dash(Some(&event.kind)),
            html! { @if let Some(due_at) = event.next_attempt { (relative_time(due_at.0)) small { (when(due_at.0)) } } },
            html! {
                (operation_form("outbox/cancel", &[("file", &query.file.to_string()), ("id", &event.id)], &html! {}, "Cancel…"))
                (skip_form(query.file, event))
            },
        ])
    };

    let recurring_section = super::recurring::render_section(&admin).await;
    let body = html! {
        (recurring_section)
        h2 { (format_count(list_page.total, "scheduled event")) }
        p {
            "These events are sent at their " code { "deliver_after" } " time, and are listed once per destination. "
            "Cancelling one stops it for every destination. Skipping one makes it a dead letter of that destination. "
            "To send one at another time, cancel it and enqueue it again. "
            "Events that wait for a retry are under " a href=(outbox_url("/blocked", query.file, &[])) { "Blocked" } "."
        }
        (filter_form(&admin, &query))
        @if !list_page.rows.is_empty() {
            (SCHEDULED_TABLE.render(&html! { @for event in &list_page.rows { tr { (render_cells(event)) } } }))
        }
        (render_pager("/scheduled", &query, &list_page))
    };
    Ok(page("/scheduled", "Scheduled events", &body))
}

/// A form that selects the destination, and the outbox file if there are several.
fn filter_form(admin: &AdminState, query: &WaitingQuery) -> Markup {
    html! {
        form method="get" role="search" aria-label="Filter the list" {
            (files(admin, query.file))
            (destinations(admin, query.file, &query.destination))
            button type="submit" { "Filter" }
        }
    }
}

fn render_pager(path: &str, query: &WaitingQuery, list_page: &ListPage<WaitingEvent, WaitingListPosition>) -> Markup {
    let page_url =
        |cursor: &str| outbox_url(path, query.file, &[("destination", &query.destination), ("cursor", cursor)]);
    let first_page_url = (!query.cursor.is_empty()).then(|| page_url(""));
    let next_page_url = list_page.next.as_ref().map(|position| page_url(&position.to_string()));
    pager(first_page_url, next_page_url)
}
