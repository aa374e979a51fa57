//! The table of a destination's events by type.
//!
//! Invariant: a cell links to a list only if that list then shows exactly its type.

use maud::{Markup, html};

use super::age;
use super::parts::{HtmlTable, clip, format_count, format_number, text_or_dash};
use crate::named_outbox::NamedOutbox;
use crate::types::{DestinationTypes, ROWS_READ_MAX, TypeRow};

const COUNTS_TABLE: HtmlTable<5> = HtmlTable(
    "Events by type",
    [("Type", "text"), ("Waiting", "number"), ("Scheduled", "number"), ("Failing", "number"), ("Dead", "number")],
);
const COUNTS_AND_CALLS_TABLE: HtmlTable<7> = {
    let HtmlTable(name, [kind, waiting, scheduled, failing, dead]) = COUNTS_TABLE;
    HtmlTable(name, [kind, waiting, scheduled, failing, dead, ("Running", "number"), ("Mean time", "number")])
};

/// Renders nothing unless an event has a type. `has_calls` is true for a handler or a webhook.
pub(super) fn render_section(
    types: &DestinationTypes,
    outbox: &NamedOutbox,
    destination: &str,
    has_calls: bool,
) -> Markup {
    if types.rows.iter().all(|row| row.kind.is_empty()) && !types.is_partial {
        return html! {};
    }

    let render_cells = |row: &TypeRow| {
        let [kind, waiting, scheduled, failing, dead] = render_counts(row, outbox, destination);
        if !has_calls {
            return COUNTS_TABLE.cells([kind, waiting, scheduled, failing, dead]);
        }

        let running = html! { (row.calls.running) };
        let mean_time = html! { (row.calls.mean_ms.map_or_else(|| "-".to_owned(), format_duration)) };
        COUNTS_AND_CALLS_TABLE.cells([kind, waiting, scheduled, failing, dead, running, mean_time])
    };
    let rows = html! { @for row in &types.rows { tr data-key=(clip(&row.kind)) { (render_cells(row)) } } };

    html! {
        h2 { "By type" }
        @if types.is_partial {
            p class="notice warn" {
                "Counting stopped after " (format_number(ROWS_READ_MAX.into())) " rows, so these numbers may be too low."
            }
        }
        @if !types.rows.is_empty() {
            @if has_calls { (COUNTS_AND_CALLS_TABLE.render(&rows)) } @else { (COUNTS_TABLE.render(&rows)) }
        }
        @if types.omitted_count > 0 {
            p {
                "And " (format_count(i64::try_from(types.omitted_count).unwrap_or(i64::MAX), "more type")) ". "
                code { "litepost status --by-type --json" } " lists all that have undelivered events."
            }
        }
        @if has_calls {
            p class="lead" {
                "Running calls are this relay's, and also count as waiting or failing. "
                "The mean time is that of this relay's calls since it started"
                @if outbox.is_one_of_several { ", in all outboxes of this destination" } "."
            }
        }
    }
}

fn render_counts(row: &TypeRow, outbox: &NamedOutbox, destination: &str) -> [Markup; 5] {
    let TypeRow { kind, counts, .. } = row;
    // A blank filter selects every type, and a very long one does not fit into a URL.
    let can_filter = !kind.trim().is_empty() && clip(kind) == *kind;
    let number = |count: i64| html! { (format_number(count)) };

    let name = html! {
        @if can_filter { a href=(outbox.url("/events", &[("type", kind)])) { (kind) } }
        @else { (text_or_dash(Some(kind))) }
    };
    let linked_count = |path, count: i64| {
        html! {
            @if can_filter && count > 0 {
                a href=(outbox.url(path, &[("destination", destination), ("type", kind)])) { (number(count)) }
            } @else { (number(count)) }
        }
    };
    [
        name,
        number(counts.waiting),
        linked_count("/scheduled", counts.scheduled),
        number(counts.failing),
        linked_count("/dead", counts.dead),
    ]
}

/// As [`age`], with a decimal where whole units would hide a difference.
#[allow(clippy::cast_possible_truncation, reason = "a call's milliseconds fit")]
fn format_duration(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        1_000.0..10_000.0 => format!("{:.1} s", ms / 1_000.0),
        _ => age(ms as i64),
    }
}
