//! The parts that pages share: tables, links, badges and numbers.
//!
//! Invariant: text of unknown length is shortened before it reaches a page.

use litepost_store::browse::EventPreview;
use litepost_store::clock::wall;
use litepost_store::health::Severity;
use litepost_store::status::{DestinationCondition, DestinationStatus};
use litepost_store::text;
use maud::{Markup, html};

use super::{age, when};
use crate::named_outbox::NamedOutbox;
use crate::state::OutboxStatus;

/// Characters of a key, topic or error that a list shows.
const CELL_CHARACTERS_MAX: usize = 300;
/// Characters of a warning, which may list known values.
const WARNING_CHARACTERS_MAX: usize = 2_000;
/// Outboxes that one notice names.
const NAMED_OUTBOXES_MAX: usize = 20;

/// A table with an accessible name and columns of (heading, CSS class). On a phone each row becomes a card.
pub(crate) struct HtmlTable<const N: usize>(pub(crate) &'static str, pub(crate) [(&'static str, &'static str); N]);

impl<const N: usize> HtmlTable<N> {
    /// Renders the headings and `rows` in a region that the keyboard can scroll. On a phone each row becomes a card.
    pub(crate) fn render(&self, rows: &Markup) -> Markup {
        self.render_with_outbox(/* has_outbox */ false, rows)
    }

    /// As [`HtmlTable::render`]. With `has_outbox`, the second column names each row's outbox.
    pub(super) fn render_with_outbox(&self, has_outbox: bool, rows: &Markup) -> Markup {
        let Self(name, columns) = *self;
        html! {
            div class="scroll" tabindex="0" role="region" aria-label=(name) {
                table class="cards" {
                    thead { tr { @for (index, (heading, class)) in columns.into_iter().enumerate() {
                        th scope="col" class=(class) { (heading) }
                        @if index == 0 && has_outbox { th scope="col" { "Outbox" } }
                    } } }
                    tbody { (rows) }
                }
            }
        }
    }

    /// The cells of one row; the first is its heading.
    pub(crate) fn cells(&self, cells: [Markup; N]) -> Markup {
        self.cells_with_outbox(None, cells)
    }

    pub(super) fn cells_with_outbox(&self, outbox: Option<&Markup>, cells: [Markup; N]) -> Markup {
        let Self(_, columns) = self;
        html! {
            @for (index, ((heading, class), cell)) in columns.iter().zip(cells).enumerate() {
                @if index == 0 {
                    th scope="row" class=(class) { (cell) }
                    @if let Some(outbox) = outbox { td class="text" data-label="Outbox" { (outbox) } }
                } @else { td class=(class) data-label=(heading) { (cell) } }
            }
        }
    }
}

/// One notice for each outbox that cannot be read, up to a limit.
pub(super) fn unreadable_outboxes(outboxes: &[OutboxStatus]) -> Markup {
    let errors = outboxes.iter().filter_map(|outbox| Some((&outbox.database, outbox.error.as_ref()?)));
    read_failures(&errors.collect::<Vec<_>>())
}

/// As [`unreadable_outboxes`], for pairs of a name and an error.
pub(super) fn read_failures(errors: &[(&String, &String)]) -> Markup {
    html! {
        @for (name, error) in errors.iter().take(NAMED_OUTBOXES_MAX) {
            p role="alert" class="notice bad" { (name) " cannot be read: " (text::clip(error, WARNING_CHARACTERS_MAX)) }
        }
        @if errors.len() > NAMED_OUTBOXES_MAX { p class="notice bad" { "Nor can " (errors.len() - NAMED_OUTBOXES_MAX) " more outboxes." } }
    }
}

/// Links to a list of several outboxes, the largest count first, as in "a.db (7), b.db (2) and 3 more".
pub(super) fn outbox_links(mut counts: Vec<(&NamedOutbox, i64)>, path: &str, parameters: &[(&str, &str)]) -> Markup {
    counts.sort_by_key(|(_, count)| -count);
    html! {
        @for (index, (outbox, count)) in counts.iter().take(NAMED_OUTBOXES_MAX).enumerate() {
            @if index > 0 { ", " }
            a href=(outbox.url(path, parameters)) { (outbox.name) }
            @if *count > 0 { " (" (format_number(*count)) ")" }
        }
        @if counts.len() > NAMED_OUTBOXES_MAX { " and " (counts.len() - NAMED_OUTBOXES_MAX) " more" }
    }
}

/// Links to the first and the next page of a list, where they exist.
pub(super) fn pager(first_page_url: Option<String>, next_page_url: Option<String>) -> Markup {
    html! {
        @if first_page_url.is_some() || next_page_url.is_some() {
            p class="row" {
                @if let Some(first_page_url) = first_page_url { a class="button" href=(first_page_url) { "First page" } }
                @if let Some(next_page_url) = next_page_url { a class="button" rel="next" href=(next_page_url) { "Next page" } }
            }
        }
    }
}

/// One notice for each warning.
pub(crate) fn notices<'a>(warnings: impl IntoIterator<Item = &'a String>) -> Markup {
    html! { @for warning in warnings { p role="status" class="notice warn" { (text::clip(warning, WARNING_CHARACTERS_MAX)) } } }
}

pub(super) fn badge(class: &str, text: &str) -> Markup {
    html! { span class={ "state " (class) } { (text) } }
}

/// The CSS class and label of a destination's state. A problem that needs attention rules out green.
pub(super) fn state_class_and_label(status: &DestinationStatus) -> (&'static str, &'static str) {
    let label = status.condition.label();
    match status.condition {
        DestinationCondition::Delivering
            if status.problems.iter().any(|problem| problem.severity() > Severity::Notice) =>
        {
            ("warn", "needs attention")
        }
        DestinationCondition::Delivering => ("good", label),
        DestinationCondition::Retrying | DestinationCondition::Paused | DestinationCondition::PartlyPaused => {
            ("warn", label)
        }
        _ => ("bad", label),
    }
}

/// An integer with thousands separators.
pub(crate) fn format_number(value: i64) -> String {
    let mut text = value.to_string();
    let sign_length = usize::from(value < 0);
    let mut comma_index = text.len();
    while comma_index > 3 + sign_length {
        comma_index -= 3;
        text.insert(comma_index, ',');
    }
    text
}

/// "1 key", "2 keys".
pub(crate) fn format_count(value: i64, noun: &str) -> String {
    format!("{} {noun}{}", format_number(value), if value == 1 { "" } else { "s" })
}

/// Shortens `text` to fit a table cell.
pub(crate) fn clip(text: &str) -> String {
    text::clip(text, CELL_CHARACTERS_MAX)
}

/// A cell's shortened text, or a dash if it is absent or empty.
pub(crate) fn text_or_dash(text: Option<&str>) -> Markup {
    html! { (clip(text.filter(|text| !text.is_empty()).unwrap_or("-"))) }
}

/// An event's type and the start of its payload.
pub(crate) fn event_summary(kind: &str, preview: &EventPreview) -> Markup {
    html! { (text_or_dash(Some(kind))) small { (preview.payload_start) } }
}

/// "5 min ago" or "in 5 min", with the exact time as a tooltip.
pub(crate) fn relative_time(unix_ms: i64) -> Markup {
    let now_ms = wall().0;
    let ahead_ms = unix_ms.saturating_sub(now_ms);
    let exact_time = when(unix_ms);

    html! {
        time title=(exact_time) {
            @if ahead_ms >= 1_000 { "in " (age(ahead_ms)) }
            @else if ahead_ms > -1_000 { "now" }
            @else { (age(ahead_ms.saturating_neg())) " ago" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_nouns_agree() {
        assert_eq!(
            [0, 1, 999, 1_234_567].map(|n| format_count(n, "key")),
            ["0 keys", "1 key", "999 keys", "1,234,567 keys"]
        );
    }
}
