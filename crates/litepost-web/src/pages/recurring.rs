//! This relay's recurring events, at the top of the page of scheduled events.

use std::sync::Arc;

use litepost_core::Seq;
use litepost_relay::recurring::RecurringStatus;
use litepost_store::Snapshot;
use litepost_store::operations::journeys;
use maud::{Markup, html};

use super::events::delivery;
use super::parts::{HtmlTable, badge, clip, destination_link, event_link, optional, relative};
use super::{operation_form, when};
use crate::error::ApiError;
use crate::running::RunningCalls;
use crate::state::AdminState;

const RECURRING: HtmlTable<6> = HtmlTable(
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

/// Those of all outboxes. One that cannot be read hides no other.
pub(super) async fn section(admin: &AdminState) -> Markup {
    let (mut rows, mut errors) = (Vec::new(), Vec::new());
    for (file, source) in admin.shown.sources().iter().enumerate() {
        match rows_of(admin, file).await {
            Ok(found) => rows.extend(found),
            Err(error) => errors.push(format!(
                "The recurring events of {} cannot be read: {}",
                source.path.display(),
                error.message
            )),
        }
    }
    html! { div id="recurring" data-live {
        @if !rows.is_empty() {
            h2 { "Recurring events" }
            (RECURRING.render(&html! { @for row in rows { tr { (row) } } }))
        }
        (super::parts::notices(&errors))
    } }
}

async fn rows_of(admin: &AdminState, file: usize) -> Result<Vec<Markup>, ApiError> {
    let mut rows = Vec::new();
    for found in crate::recurring::outlooks(&admin.shown, file).await? {
        let last = html! {
            @if let Some((at, seq)) = found.last_at.zip(found.last_seq) { (relative(at.0)) " " (last_event(admin, file, seq).await?) }
            @else { "-" }
        };
        let name = format!("{}.{}", found.app, found.name);
        rows.push(RECURRING.cells([
            html! { (clip(&name)) },
            optional(Some(&found.kind)),
            html! { code { (clip(&found.cron)) } small { (found.time_zone) } },
            last,
            next(file, &found),
            html! { @if found.enabled { (operation_form("recurring/run", &[("name", &name)], &html! {}, "Run now…")) } },
        ]));
    }
    Ok(rows)
}

/// The event's badges, and a link while it has a page.
async fn last_event(admin: &AdminState, file: usize, seq: Seq) -> Result<Markup, ApiError> {
    let routing = admin.shown.sources().get(file).map(|source| Arc::clone(&source.routing)).unwrap_or_default();
    let read = move |state: &dyn Snapshot| Ok((state.envelope(seq)?.is_some(), journeys(state, seq, &routing)?));
    let (is_stored, found) = admin.read(file, read).await?;
    let has_page = is_stored || found.iter().any(|journey| !journey.moments.is_empty());
    Ok(html! {
        (delivery(&RunningCalls::now(&admin.shown).mark(file, seq, found)))
        small { "event " @if has_page { (event_link(file, seq)) } @else { (seq) ", pruned" } }
    })
}

fn next(file: usize, found: &RecurringStatus) -> Markup {
    html! {
        @if !found.enabled { (badge("", "disabled")) }
        @else if let Some(last) = &found.waiting_for {
            (badge("warn", "waiting"))
            small { "for event " (event_link(file, last.seq)) " at " a href=(destination_link(file, &last.destination)) { (last.destination) } }
        } @else if let Some(at) = found.next_at { (relative(at.0)) small { (when(at.0)) } }
        @if let Some(warning) = &found.warning { small { (warning) } }
    }
}
