//! The page of events that no destination takes.
//!
//! Invariant: topics are escaped like all text from events.

use std::sync::Arc;

use axum::extract::{Query, State};
use litepost_core::Millis;
use litepost_store::aside::{self, UnroutedTopic};
use litepost_store::browse::UnroutedListEntry;
use maud::{Markup, html};

use super::parts::{HtmlTable, clip, count, event_link, link, notices, number, optional, pager, relative};
use super::{ErrorPage, field, files, page};
use crate::lists::UnroutedQuery;
use crate::selectors::ListFilter;
use crate::state::AdminState;

/// Topics that are summarised; the largest come first.
const TOPICS_MAX: usize = 20;

const TOPICS: HtmlTable<3> =
    HtmlTable("Unrouted topics", [("Topic", "text"), ("Events", "number"), ("First deleted", "number")]);
const EVENTS: HtmlTable<5> =
    HtmlTable("Unrouted events", [("Event", ""), ("Topic", "text"), ("Key", "text"), ("Found", ""), ("Deleted", "")]);

pub(super) async fn unrouted(
    State(admin): State<Arc<AdminState>>,
    Query(query): Query<UnroutedQuery>,
) -> Result<Markup, ErrorPage> {
    let (file, found) = (query.file, query.read(&admin).await?);
    let mut summary = admin.read(file, aside::summary).await?;
    let warnings = ListFilter::Topic(query.topic.clone()).warnings(&admin, file, found.rows.len()).await;
    summary.unrouted.sort_by_key(|topic| -topic.events);
    let deleted = |at: Option<Millis>| at.map_or_else(|| html! { "never" }, |at| relative(at.0));
    let topic = |row: &UnroutedTopic| {
        let name = clip(&row.topic);
        let name = html! { a href=(link("/unrouted", file, &[("topic", &name)])) { (name) } };
        TOPICS.cells([name, html! { (number(row.events)) }, deleted(row.expires_at)])
    };
    let event = |row: &UnroutedListEntry| {
        let (topic, key) = (optional(Some(&row.topic)), optional(row.key.as_deref()));
        EVENTS.cells([event_link(file, row.seq), topic, key, relative(row.since.0), deleted(row.expires_at)])
    };
    let at = |after: &str| link("/unrouted", file, &[("topic", &query.topic), ("after", after)]);
    let body = html! {
        p class="lead" {
            "No destination takes these events. To deliver them, add their topic to a destination's "
            code { "topics" } " or " code { "tables" } " and run " code { "litepost reload" } ". "
            "Otherwise they are deleted after " code { "retain_unrouted" } "; set it to " code { "\"0s\"" } " to drop them."
        }
        form method="get" role="search" aria-label="Filter the list" {
            (files(&admin, file)) (field("topic", "Topic", &query.topic, "text")) button type="submit" { "Filter" }
        }
        (notices(&warnings))
        @if !summary.unrouted.is_empty() {
            h2 { "Largest topics" }
            (TOPICS.render(&html! { @for row in summary.unrouted.iter().take(TOPICS_MAX) { tr { (topic(row)) } } }))
        }
        @if summary.needs_migration && !summary.unrouted.is_empty() {
            p class="notice warn" { span { "These events stop pruning and cannot be listed until you run " code { "litepost migrate" } "." } }
        } @else {
            h2 { (count(found.total, "unrouted event")) }
        }
        @if !found.rows.is_empty() { (EVENTS.render(&html! { @for row in &found.rows { tr { (event(row)) } } })) }
        (pager((query.after > 0).then(|| at("")), found.next.map(|next| at(&next.to_string()))))
    };
    Ok(page("/unrouted", "Unrouted events", &body))
}
