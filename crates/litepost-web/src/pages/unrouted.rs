//! The page of events that no destination takes.
//!
//! Invariant: topics are escaped like all text from events.

use std::sync::Arc;

use axum::extract::State;
use litepost_core::Millis;
use litepost_store::aside::{self, UnroutedTopic};
use litepost_store::browse::UnroutedListEntry;
use maud::{Markup, html};

use super::parts::{HtmlTable, clip, format_count, format_number, notices, pager, relative_time, text_or_dash};
use super::{field, files, page};
use crate::error::ApiError;
use crate::files::PageQuery;
use crate::lists::UnroutedQuery;
use crate::selectors::ListFilter;
use crate::state::AdminState;

/// Topics that are summarised; the largest come first.
const TOPICS_MAX: usize = 20;

const TOPICS_TABLE: HtmlTable<3> =
    HtmlTable("Unrouted topics", [("Topic", "text"), ("Events", "number"), ("First deleted", "number")]);
const EVENTS_TABLE: HtmlTable<5> =
    HtmlTable("Unrouted events", [("Event", ""), ("Topic", "text"), ("Key", "text"), ("Found", ""), ("Deleted", "")]);

/// `GET /unrouted`: the largest topics that no destination takes, and one page of their events.
pub(super) async fn unrouted(
    State(admin): State<Arc<AdminState>>,
    PageQuery(outbox, mut query): PageQuery<UnroutedQuery>,
) -> Result<Markup, ApiError> {
    let outbox = outbox.unwrap_or_else(|| admin.outbox(0));
    let file_index = outbox.index;
    query.file = file_index;
    let list_page = query.read(&admin).await?;
    let mut summary = admin.read(file_index, aside::summary).await?;
    let warnings = ListFilter::Topic(query.topic.clone()).warnings(&admin, file_index, list_page.rows.len()).await;
    summary.unrouted.sort_by_key(|topic| -topic.events);

    let render_expiry = |expires_at: Option<Millis>| {
        expires_at.map_or_else(|| html! { "never" }, |Millis(unix_ms)| relative_time(unix_ms))
    };
    let render_topic_cells = |row: &UnroutedTopic| {
        let name = clip(&row.topic);
        let topic_link = html! { a href=(outbox.url("/unrouted", &[("topic", &name)])) { (name) } };
        TOPICS_TABLE.cells([topic_link, html! { (format_number(row.events)) }, render_expiry(row.expires_at)])
    };
    let render_event_cells = |row: &UnroutedListEntry| {
        let topic = text_or_dash(Some(&row.topic));
        let key = text_or_dash(row.key.as_deref());
        EVENTS_TABLE.cells([
            outbox.event_link(row.seq),
            topic,
            key,
            relative_time(row.since.0),
            render_expiry(row.expires_at),
        ])
    };

    let page_url = |after: &str| outbox.url("/unrouted", &[("topic", &query.topic), ("after", after)]);
    let first_page_url = (query.after > 0).then(|| page_url(""));
    let next_page_url = list_page.next.map(|seq| page_url(&seq.to_string()));
    let file_picker = files(&admin, &outbox);

    let body = html! {
        p class="lead" {
            "No destination takes these events. To deliver them, add their topic to a destination's "
            code { "topics" } " or " code { "tables" } " and run " code { "litepost reload" } ". "
            "To drop them, set " code { "retain_unrouted" } " to a duration, or to " code { "\"0s\"" } "."
        }
        form method="get" role="search" aria-label="Filter the list" {
            (file_picker) (field("topic", "Topic", &query.topic, "text")) button type="submit" { "Filter" }
        }
        (notices(&warnings))
        @if !summary.unrouted.is_empty() {
            h2 { "Largest topics" }
            (TOPICS_TABLE.render(&html! {
                @for row in summary.unrouted.iter().take(TOPICS_MAX) { tr { (render_topic_cells(row)) } }
            }))
        }
        @if summary.unrouted.len() > TOPICS_MAX {
            p { "Only the " (TOPICS_MAX) " largest of " (summary.unrouted.len()) " topics are shown. Filter to see another." }
        }
        h2 { (format_count(list_page.total, "unrouted event")) }
        @if !list_page.rows.is_empty() {
            (EVENTS_TABLE.render(&html! { @for row in &list_page.rows { tr { (render_event_cells(row)) } } }))
        }
        (pager(first_page_url, next_page_url))
    };
    Ok(page("/unrouted", &outbox.title("Unrouted events"), &body))
}
