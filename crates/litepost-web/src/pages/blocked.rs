//! The page of blocked keys.
//!
//! Invariant: forms name a blocked key by its first event's position, so they work for any key and any ordering.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use litepost_core::Seq;
use litepost_core::pipeline::OperatorDecisions;
use litepost_store::browse::{WaitReason, WaitingEvent};
use litepost_store::health::BlockedCounts;
use maud::{Markup, html};

use super::parts::{HtmlTable, badge, clip, event_summary, format_count, outbox_links, relative_time, text_or_dash};
use super::waiting_list::{WaitingFilter, WaitingPage, WaitingRow};
use super::{confirmed_form, operation_form, page};
use crate::error::ApiError;
use crate::files::PageQuery;
use crate::named_outbox::NamedOutbox;
use crate::state::AdminState;

/// The most buttons of each kind above the list.
const BULK_BUTTONS_MAX: usize = 6;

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

/// `GET /blocked`: the blocked keys, with a retry button for each destination that has one in backoff.
pub(super) async fn blocked_page(
    State(admin): State<Arc<AdminState>>,
    PageQuery(outbox, filter): PageQuery<WaitingFilter>,
) -> Result<Markup, ApiError> {
    let list = WaitingPage::read(&admin, WaitReason::Blocked, outbox, filter).await?;
    let mut counts = BlockedCounts::default();
    for (destination, blocked_counts) in list.statuses.iter().flat_map(|status| &status.blocked_counts) {
        if list.filter.destination.is_empty() || list.filter.destination == *destination {
            counts.merge(blocked_counts);
        }
    }

    let body = html! {
        p class="lead" { "A rejected event blocks the later events of its key. Fix the cause, then retry." }
        (list.render_filter(&admin))
        div id="list" data-live {
            div class="toolbar" { h2 { (describe_blocked(&counts)) } (bulk_forms(&list)) }
            (list.render_outboxes())
            (dead_letters_notice(&list))
            (blocked_table(&list))
            (list.render_pager())
        }
    };
    Ok(page("/blocked", &list.title("Blocked"), &body))
}

/// Such as "2 blocked keys and 17 failing events".
pub(super) fn describe_blocked(counts: &BlockedCounts) -> String {
    let phrases: Vec<_> = counts.with_nouns().into_iter().map(|(count, noun)| format_count(count, noun)).collect();
    if phrases.is_empty() { format_count(0, "blocked key") } else { phrases.join(" and ") }
}

/// An event also leaves the list when it becomes a dead letter, so an empty list does not mean that all were delivered.
fn dead_letters_notice(list: &WaitingPage) -> Markup {
    let destination = &list.filter.destination;
    let counts = list.statuses.iter().map(|status| (&status.named, status.sum(destination, |found| found.dead)));
    let counts: Vec<_> = counts.filter(|(_, count)| *count > 0).collect();
    let total: i64 = counts.iter().map(|(_, count)| count).sum();

    html! { @if total > 0 {
        div id="dead-letters" class="notice warn" {
            div {
                strong { (format_count(total, "event")) @if total == 1 { " was not delivered, and is a dead letter." } @else { " were not delivered, and are dead letters." } }
                @if list.covers_several_outboxes() { small { (outbox_links(counts, "/dead", &[("destination", destination)])) } }
            }
            a class="button" href=(list.url_of("/dead")) { "View dead letters" }
        }
    } }
}

/// The buttons that retry all failing keys of a destination, and those that replay all of its held keys if it has several.
fn bulk_forms(list: &WaitingPage) -> Markup {
    let destinations_with = |is_counted: fn(&WaitingEvent) -> bool, count_min: usize| {
        let mut counts = BTreeMap::<(&str, &str), (&NamedOutbox, usize)>::new();
        for WaitingRow { outbox, event, .. } in list.rows.iter().filter(|row| is_counted(&row.event)) {
            counts.entry((&outbox.name, &event.destination)).or_insert((outbox, 0)).1 += 1;
        }

        let frequent = counts.into_iter().filter(move |(_, (_, count))| *count >= count_min);
        frequent.take(BULK_BUTTONS_MAX).map(|((_, name), (outbox, _))| {
            let label = if list.covers_several_outboxes() { outbox.title(name) } else { name.to_owned() };
            ([outbox.field(), ("destination", name)], label)
        })
    };
    let is_replayable = |event: &WaitingEvent| {
        event.state == "held" && event.error_code.as_deref() != Some(OperatorDecisions::MAY_BE_APPLIED)
    };

    html! {
        @for (fields, label) in destinations_with(|event| event.state == "backoff", 1) {
            (confirmed_form("destinations/retry", &fields, &format!("Retry all of {label} now")))
        }
        @for (fields, label) in destinations_with(is_replayable, 2) {
            (operation_form("dead/replay-in-order", &fields, &html! {}, &format!("Replay all held keys of {label} in order…")))
        }
    }
}

/// Renders a row for the first event of each blocked key, and one below it for a traceback; nothing if there are none.
pub(super) fn blocked_table(list: &WaitingPage) -> Markup {
    let has_outbox = list.covers_several_outboxes();
    let rows = html! { @for row in &list.rows {
        tr data-key=(row.key()) { (list.render_cells(&BLOCKED_TABLE, row, cells(row))) }
        @if let Some(traceback) = &row.event.traceback {
            tr class="traceback" data-key={ "traceback " (row.key()) } {
                td class="wide" colspan=(BLOCKED_TABLE.1.len() + usize::from(has_outbox)) {
                    details { summary { "Traceback" } pre tabindex="0" { (traceback) } }
                }
            }
        }
    } };
    html! { @if !list.rows.is_empty() { (BLOCKED_TABLE.render_with_outbox(has_outbox, &rows)) } }
}

fn cells(row: &WaitingRow) -> [Markup; 6] {
    let WaitingRow { outbox, event, preview } = row;
    // `blocks` says what waits: the event's whole key, its whole topic, or only the event itself.
    let group_label = match (event.blocks.as_str(), &event.key) {
        ("event", None) => "no key".to_owned(),
        ("topic", _) | (_, None) => format!("topic {}", clip(&event.topic)),
        (_, Some(key)) => clip(key),
    };

    [
        html! {
            (group_label)
            small {
                @if event.seq != Seq::ZERO { "event " (outbox.event_link(event.seq)) ", " }
                (relative_time(event.since.0))
            }
            small {
                @if event.blocks == "event" { "delays no other event in " (clip(&event.topic)) }
                @else { (format_count(event.events, "event")) " waiting" }
            }
        },
        outbox.destination_link(&event.destination),
        event_summary(&event.kind, preview),
        html! { (text_or_dash(event.error.as_deref().or(event.error_code.as_deref()))) small { (preview.attempt()) } },
        event.next_attempt.map_or_else(|| badge("warn", &event.state), |attempt_at| relative_time(attempt_at.0)),
        key_actions(row),
    ]
}

/// The buttons that suit the state of a blocked key.
fn key_actions(row: &WaitingRow) -> Markup {
    let WaitingRow { outbox, event, .. } = row;
    let seq = event.seq.to_string();
    let destination_field = ("destination", event.destination.as_str());
    // A shortened key would select nothing.
    let key = event.key.as_deref().filter(|key| event.blocks == "key" && clip(key) == *key).unwrap_or_default();

    html! {
        @match event.state.as_str() {
            "backoff" => {
                (confirmed_form("destinations/retry", &[outbox.field(), destination_field, ("seq", &seq)], "Retry now"))
                (row.skip_form())
            }
            "held" => { a class="button" href=(outbox.url("/dead", &[destination_field, ("key", key)])) { "View dead letters" } }
            "paused" => { a class="button" href=(outbox.destination_url(&event.destination)) { "View pauses" } }
            _ => { "being sent" }
        }
    }
}
