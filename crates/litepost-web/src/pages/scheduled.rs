//! The page of recurring and scheduled events.

use std::sync::Arc;

use axum::extract::State;
use litepost_store::browse::WaitReason;
use maud::{Markup, html};

use super::parts::{HtmlTable, clip, event_summary, format_count, relative_time, text_or_dash};
use super::waiting_list::{WaitingFilter, WaitingPage, WaitingRow};
use super::{operation_form, page, recurring, when};
use crate::error::ApiError;
use crate::files::PageQuery;
use crate::state::AdminState;

const SCHEDULED_TABLE: HtmlTable<7> = HtmlTable(
    "Scheduled events",
    [
        ("Event", ""),
        ("Destination", ""),
        ("Topic", "text"),
        ("Key", "text"),
        ("Type", "wide"),
        ("Due", ""),
        ("Actions", "actions"),
    ],
);

/// `GET /scheduled`: the recurring events, and one page of the events that wait for their due time.
pub(super) async fn scheduled_page(
    State(admin): State<Arc<AdminState>>,
    PageQuery(outbox, filter): PageQuery<WaitingFilter>,
) -> Result<Markup, ApiError> {
    let list = WaitingPage::read(&admin, WaitReason::Scheduled, outbox, filter).await?;
    let rows = html! { @for row in &list.rows { tr { (list.render_cells(&SCHEDULED_TABLE, row, cells(row))) } } };

    let body = html! {
        (recurring::render_section(&admin).await)
        h2 {
            (list.total.map_or_else(|| "Scheduled events".to_owned(), |total| format_count(total, "scheduled event")))
            @if !list.filter.kind.is_empty() { " of type " (clip(&list.filter.kind)) }
        }
        p {
            "These events are sent at their " code { "deliver_after" } " time, and are listed once per destination. "
            "Cancelling one stops it for every destination. Skipping one makes it a dead letter of that destination. "
            "To send one at another time, cancel it and enqueue it again. "
            "Events that wait for a retry are under " a href=(list.url_of("/blocked")) { "Blocked" } "."
        }
        (list.render_filter(&admin))
        (list.render_outboxes())
        @if !list.rows.is_empty() { (SCHEDULED_TABLE.render_with_outbox(list.covers_several_outboxes(), &rows)) }
        @else if list.total.is_none() { p { "No scheduled event matches." } }
        (list.render_pager())
    };
    Ok(page("/scheduled", &list.title("Scheduled events"), &body))
}

fn cells(row: &WaitingRow) -> [Markup; 7] {
    let WaitingRow { outbox, event, preview } = row;
    [
        outbox.event_link(event.seq),
        outbox.destination_link(&event.destination),
        text_or_dash(Some(&event.topic)),
        text_or_dash(event.key.as_deref()),
        event_summary(&event.kind, preview),
        html! { @if let Some(due_at) = event.next_attempt { (relative_time(due_at.0)) small { (when(due_at.0)) } } },
        html! {
            (operation_form("outbox/cancel", &[outbox.field(), ("id", &event.id)], &html! {}, "Cancel…"))
            (row.skip_form())
        },
    ]
}
