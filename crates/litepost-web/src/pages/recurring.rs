//! This relay's recurring events, at the top of the page of scheduled events.

use std::sync::Arc;

use litepost_core::Seq;
use litepost_relay::recurring::RecurringStatus;
use litepost_store::Snapshot;
use litepost_store::operations::journeys;
use maud::{Markup, html};

use super::event::delivery;
use super::parts::{HtmlTable, badge, clip, relative_time, text_or_dash};
use super::{operation_form, when};
use crate::error::ApiError;
use crate::named_outbox::NamedOutbox;
use crate::running::RunningCalls;
use crate::state::AdminState;

const RECURRING_TABLE: HtmlTable<6> = HtmlTable(
    "Recurring events",
    [
        ("Name", "text"),
        ("Type", "text"),
        ("Schedule", ""),
        ("Last occurrence", ""),
        ("Next", ""),
        ("Actions", "actions"),
    ],
);

/// Renders the recurring events of all outboxes. An outbox that cannot be read gets a warning, and hides no other.
pub(super) async fn render_section(admin: &AdminState) -> Markup {
    let mut rows = Vec::new();
    let mut errors = Vec::new();
    for (file_index, outbox) in admin.shown.sources().iter().enumerate() {
        match render_outbox_rows(admin, file_index).await {
            Ok(outbox_rows) => rows.extend(outbox_rows),
            Err(error) => {
                errors.push(format!("The recurring events of {} cannot be read: {}", outbox.location, error.message));
            }
        }
    }

    html! { div id="recurring" data-live {
        @if !rows.is_empty() {
            h2 { "Recurring events" }
            (RECURRING_TABLE.render(&html! { @for row in rows { tr { (row) } } }))
        }
        (super::parts::notices(&errors))
    } }
}

/// The table cells of each recurring event of one outbox.
async fn render_outbox_rows(admin: &AdminState, file_index: usize) -> Result<Vec<Markup>, ApiError> {
    let mut rows = Vec::new();
    for status in crate::recurring::read_statuses(&admin.shown, file_index).await? {
        let last_occurrence = html! {
            @if let Some((occurred_at, seq)) = status.last_at.zip(status.last_seq) {
                (relative_time(occurred_at.0)) " " (render_last_event(admin, file_index, seq).await?)
            } @else { "-" }
        };

        let full_name = format!("{}.{}", status.app, status.name);
        rows.push(RECURRING_TABLE.cells([
            html! { (clip(&full_name)) },
            text_or_dash(Some(&status.kind)),
            html! { code { (clip(&status.cron)) } small { (status.time_zone) } },
            last_occurrence,
            render_next_occurrence(&admin.outbox(file_index), &status),
            html! { @if status.enabled { (operation_form("recurring/run", &[("name", &full_name)], &html! {}, "Run now…")) } },
        ]));
    }
    Ok(rows)
}

/// The delivery badges of the event at `seq`, and a link while it has a page.
async fn render_last_event(admin: &AdminState, file_index: usize, seq: Seq) -> Result<Markup, ApiError> {
    let routing = admin.shown.sources().get(file_index).map_or_default(|outbox| Arc::clone(&outbox.routing));
    let read_event = move |snapshot: &dyn Snapshot| {
        let is_stored = snapshot.envelope(seq)?.is_some();
        let delivery_histories = journeys(snapshot, seq, &routing)?;
        Ok((is_stored, delivery_histories))
    };
    let (is_stored, histories) = admin.read(file_index, read_event).await?;

    // A pruned event keeps its page while its history at some destination has entries.
    let has_page = is_stored || histories.iter().any(|history| !history.moments.is_empty());
    let histories = RunningCalls::capture(&admin.shown).mark_running(file_index, seq, histories);
    let delivery_badges = delivery(&histories);
    Ok(html! {
        (delivery_badges)
        small { "event " @if has_page { (admin.outbox(file_index).event_link(seq)) } @else { (seq) ", pruned" } }
    })
}

/// When the event occurs next, or why it does not: it is disabled, or waits for its last occurrence.
fn render_next_occurrence(outbox: &NamedOutbox, status: &RecurringStatus) -> Markup {
    let neutral_class = "";
    html! {
        @if !status.enabled { (badge(neutral_class, "disabled")) }
        @else if let Some(last_event) = &status.waiting_for {
            (badge("warn", "waiting"))
            small {
                "for event " (outbox.event_link(last_event.seq))
                " at " (outbox.destination_link(&last_event.destination))
            }
        } @else if let Some(next_at) = status.next_at {
            @let exact_time = when(next_at.0);
            (relative_time(next_at.0)) small { (exact_time) }
        }
        @if let Some(warning) = &status.warning { small { (warning) } }
    }
}
