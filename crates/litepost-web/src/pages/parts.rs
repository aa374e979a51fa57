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

/// Characters of a key, topic or error that a list shows.
const CELL_CHARACTERS_MAX: usize = 300;
/// Characters of a warning, which may list known values.
const WARNING_CHARACTERS_MAX: usize = 2_000;

/// A table with an accessible name and columns of (heading, CSS class). On a phone each row becomes a card.
pub(super) struct HtmlTable<const N: usize>(pub(super) &'static str, pub(super) [(&'static str, &'static str); N]);

impl<const N: usize> HtmlTable<N> {
    /// Renders the headings and `rows` in a region that the keyboard can scroll. On a phone each row becomes a card.
    pub(super) fn render(&self, rows: &Markup) -> Markup {
        let Self(name, columns) = *self;
        html! {
            div class="scroll" tabindex="0" role="region" aria-label=(name) {
                table class="cards" {
                    thead { tr { @for (heading, class) in columns { th scope="col" class=(class) { (heading) } } } }
                    tbody { (rows) }
                }
            }
        }
    }

    /// The cells of one row; the first is its heading.
    pub(super) fn cells(&self, cells: [Markup; N]) -> Markup {
        let Self(_, columns) = self;
        html! {
            @for (index, ((heading, class), cell)) in columns.iter().zip(cells).enumerate() {
                @if index == 0 { th scope="row" class=(class) { (cell) } }
                @else { td class=(class) data-label=(heading) { (cell) } }
            }
        }
    }
}

/// The URL of `path` for one outbox file. Empty parameters are left out.
pub(crate) fn outbox_url(path: &str, file_index: usize, parameters: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("file", &file_index.to_string());
    query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
    format!("{path}?{}", query.finish())
}

pub(super) fn destination_url(file_index: usize, name: &str) -> String {
    let encoded_name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
    // Form encoding writes a space as `+`, which a path would take literally.
    format!("/destinations/{file_index}/{}", encoded_name.replace('+', "%20"))
}

pub(super) fn event_link(file_index: usize, seq: litepost_core::Seq) -> Markup {
    html! { a href={ "/events/" (file_index) "/" (seq) } { (seq) } }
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
pub(super) fn format_number(value: i64) -> String {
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
pub(super) fn text_or_dash(text: Option<&str>) -> Markup {
    html! { (clip(text.filter(|text| !text.is_empty()).unwrap_or("-"))) }
}

/// An event's type and the start of its payload.
pub(super) fn event_summary(kind: &str, preview: &EventPreview) -> Markup {
    html! { (text_or_dash(Some(kind))) small { (preview.payload_start) } }
}

/// "5 min ago" or "in 5 min", with the exact time as a tooltip.
pub(super) fn relative_time(unix_ms: i64) -> Markup {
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
