//! The running calls of one destination, as a table and as a count.
//!
//! Invariant: beside another relay, no number appears without a note that it is partial.

use std::collections::BTreeSet;

use litepost_relay::relay::running::RunningCall;
use litepost_store::clock::mono;
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, clip, format_count, text_or_dash};
use crate::named_outbox::NamedOutbox;
use crate::running::{RunningCalls, other_relays};
use crate::state::OutboxStatus;

const ROWS_MAX: usize = 50;
const RUNNING_TABLE: HtmlTable<5> = HtmlTable(
    "Running",
    [("Event", ""), ("Type", "text"), ("Key", "text"), ("Attempt", "number"), ("Duration", "number")],
);

pub(super) struct DestinationCalls<'a> {
    outbox: &'a NamedOutbox,
    calls: Vec<&'a RunningCall>,
    other_relays: BTreeSet<String>,
}

impl<'a> DestinationCalls<'a> {
    /// Collects a destination's running calls. `None` unless the destination is a handler or a webhook.
    pub(super) fn of(running: &'a RunningCalls, outbox: &'a OutboxStatus, status: &DestinationStatus) -> Option<Self> {
        let lists_calls = outbox.calling.iter().any(|name| **name == status.destination);
        lists_calls.then(|| Self {
            outbox: &outbox.named,
            calls: running.calls_to(outbox.named.index, &status.destination).collect(),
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
                @if !self.calls.is_empty() { " A pause takes effect at once. The other actions wait for running calls." }
            }
            (render_calls(self.outbox, &self.calls))
        }
    }
}

/// The table of the first of `calls`; nothing if there are none.
pub(crate) fn render_calls(outbox: &NamedOutbox, calls: &[&RunningCall]) -> Markup {
    let render_cells = |call: &RunningCall| {
        RUNNING_TABLE.cells([
            html! {
                (outbox.event_link(call.event.seq))
                @if !call.others.is_empty() { small { "batch of " (call.others.len() + 1) } }
            },
            text_or_dash(Some(&call.event.kind)),
            text_or_dash(call.event.key.as_deref()),
            html! { (call.attempt) },
            html! { (age(mono().since(call.started))) },
        ])
    };

    let rows =
        html! { @for call in calls.iter().take(ROWS_MAX) { tr data-key=(call.event.seq) { (render_cells(call)) } } };
    html! { @if !calls.is_empty() { (RUNNING_TABLE.render(&rows)) } }
}
