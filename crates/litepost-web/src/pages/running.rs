//! The running calls of one destination, as a table and as a count.
//!
//! Invariant: beside another relay, no number appears without a note that it is partial.

use std::collections::BTreeSet;

use litepost_relay::relay::running::RunningCall;
use litepost_store::clock::mono;
use litepost_store::status::DestinationStatus;
use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, clip, count, event_link, optional};
use crate::running::{RunningCalls, other_relays};
use crate::state::OutboxStatus;

const ROWS_MAX: usize = 50;
const RUNNING: HtmlTable<5> = HtmlTable(
    "Running",
    [("Event", ""), ("Type", "text"), ("Key", "text"), ("Attempt", "number"), ("Duration", "number")],
);

pub(super) struct DestinationCalls<'a> {
    file: usize,
    calls: Vec<&'a RunningCall>,
    other_relays: BTreeSet<String>,
}

impl<'a> DestinationCalls<'a> {
    /// `None` unless the destination is a handler or a webhook.
    pub(super) fn of(
        running: &'a RunningCalls,
        file: usize,
        looked: &OutboxStatus,
        found: &DestinationStatus,
    ) -> Option<Self> {
        let has_calls = looked.details.calling.iter().any(|name| **name == found.destination);
        has_calls.then(|| Self {
            file,
            calls: running.of(file, &found.destination).collect(),
            other_relays: other_relays(found),
        })
    }

    pub(super) fn count(&self) -> Markup {
        html! {
            (self.calls.len())
            @if !self.other_relays.is_empty() { "+" small { "partial: this relay only" } }
        }
    }

    pub(super) fn section(&self) -> Markup {
        let cells = |call: &RunningCall| {
            RUNNING.cells([
                html! {
                    (event_link(self.file, call.event.seq))
                    @if !call.others.is_empty() { small { "batch of " (call.others.len() + 1) } }
                },
                optional(Some(&call.event.kind)),
                optional(call.event.key.as_deref()),
                html! { (call.attempt) },
                html! { (age(mono().since(call.started))) },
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
                "This relay is running " (count(i64::try_from(self.calls.len()).unwrap_or(i64::MAX), "call"))
                @if self.calls.len() > ROWS_MAX { "; these are the " (ROWS_MAX) " longest" } "."
                @if !self.calls.is_empty() { " The actions on this page wait for running calls, and are refused after 25 seconds." }
            }
            @if !self.calls.is_empty() {
                (RUNNING.render(&html! { @for call in self.calls.iter().take(ROWS_MAX) { tr { (cells(call)) } } }))
            }
        }
    }
}
