//! The running calls of one destination, as a table and as a count.
//!
//! Invariant: beside another relay, no number appears without a note that it is partial.

use std::collections::BTreeSet;

use litepost_relay::relay::running::RunningCall;
use litepost_store::clock::mono;
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, clip, event_link, format_count, text_or_dash};
use crate::running::{RunningCalls, other_relays};
use crate::state::OutboxStatus;

const ROWS_MAX: usize = 50;
const RUNNING_TABLE: HtmlTable<5> = HtmlTable(
    "Running",
    [("Event", ""), ("Type", "text"), ("Key", "text"), ("Attempt", "number"), ("Duration", "number")],
);

pub(super) struct DestinationCalls<'a> {
    file_index: usize,
    calls: Vec<&'a RunningCall>,
    other_relays: BTreeSet<String>,
}

impl<'a> DestinationCalls<'a> {
    /// Collects a destination's running calls. `None` unless the destination is a handler or a webhook.
    pub(super) fn of(
        running: &'a RunningCalls,
        file_index: usize,
        outbox: &OutboxStatus,
        status: &DestinationStatus,
    ) -> Option<Self> {
        let lists_calls = outbox.calling.iter().any(|name| **name == status.destination);
        lists_calls.then(|| Self {
            file_index,
            calls: running.calls_to(file_index, &status.destination).collect(),
            other_relays: other_relays(status),
        })
    }

    pub(super) fn render_count(&self) -> Markup {
        html! {
            (self.calls.len())
            @if !self.other_relays.is_empty() { "+" small { "partial: this relay only" } }
        }
    }

    /// Renders the table of the longest-running calls, with a warning if other relays may have more.
    pub(super) fn render_section(&self) -> Markup {
        let render_cells = |call: &RunningCall| {
            let duration_ms = mono().since(call.started);
            RUNNING_TABLE.cells([
                html! {
                    (event_link(self.file_index, call.event.seq))
                    @if !call.others.is_empty() { small { "batch of " (call.others.len() + 1) } }
                },
                text_or_dash(Some(&call.event.kind)),
                text_or_dash(call.event.key.as_deref()),
                html! { (call.attempt) },
                html! { (age(duration_ms)) },
            ])
        };

        html! {
            h2 { "Running" }
            @if !self.other_relays.is_empty() {
                div class="notice warn" { div {
                    strong { "Other relays hold lanes of this destination. Their calls are not listed." }
                    @for relay in &self.other_relays { small { (clip(relay)) } }
                } }
            }
            p {
                "This relay is running " (format_count(i64::try_from(self.calls.len()).unwrap_or(i64::MAX), "call"))
                @if self.calls.len() > ROWS_MAX { "; these are the " (ROWS_MAX) " longest" } "."
                @if self.calls.len() > ROWS_MAX { " " a href="/api/running" { "The API lists them all." } }
                @if !self.calls.is_empty() { " The actions on this page wait for running calls, and are refused after 25 seconds." }
            }
            @if !self.calls.is_empty() {
                (RUNNING_TABLE.render(&html! { @for call in self.calls.iter().take(ROWS_MAX) { tr { (render_cells(call)) } } }))
            }
        }
    }
}
