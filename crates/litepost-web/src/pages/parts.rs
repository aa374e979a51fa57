//! The parts that pages share: tables, links, badges and numbers.
//!
//! Invariant: text of unknown length is shortened before it reaches a page.

use std::borrow::Cow;

use litepost_store::browse::EventPreview;
use litepost_store::clock::wall;
use litepost_store::health::Severity;
use litepost_store::status::{DestinationCondition, DestinationStatus};
use maud::{Markup, html};

use super::{age, when};

/// Characters of a key, topic or error that a list shows.
const CELL_CHARACTERS_MAX: usize = 300;
/// Characters of a warning, which may list known values.
const WARNING_CHARACTERS_MAX: usize = 2_000;

/// A table with an accessible name and columns of (heading, CSS class). On a phone each row becomes a card.
pub(super) struct HtmlTable<const N: usize>(pub(super) &'static str, pub(super) [(&'static str, &'static str); N]);

impl<const N: usize> HtmlTable<N> {
    pub(super) fn render(&self, rows: &Markup) -> Markup {
        html! {
            div class="scroll" tabindex="0" role="region" aria-label=(self.0) {
                table class="cards" {
                    thead { tr { @for (heading, class) in self.1 { th scope="col" class=(class) { (heading) } } } }
                    tbody { (rows) }
                }
            }
        }
    }

    /// The cells of one row; the first is its heading.
    pub(super) fn cells(&self, cells: [Markup; N]) -> Markup {
        html! {
            @for (at, ((heading, class), cell)) in self.1.iter().zip(cells).enumerate() {
                @if at == 0 { th scope="row" class=(class) { (cell) } }
                @else { td class=(class) data-label=(heading) { (cell) } }
            }
        }
    }
}

/// A link to `path` in one outbox file. Empty parameters are left out.
pub(crate) fn link(path: &str, file: usize, parameters: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("file", &file.to_string());
    query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
    format!("{path}?{}", query.finish())
}

pub(super) fn destination_link(file: usize, name: &str) -> String {
    let name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
    format!("/destinations/{file}/{}", name.replace('+', "%20"))
}

pub(super) fn event_link(file: usize, seq: litepost_core::Seq) -> Markup {
    html! { a href={ "/events/" (file) "/" (seq) } { (seq) } }
}

/// Links to the first and the next page of a list, where they exist.
pub(super) fn pager(first: Option<String>, next: Option<String>) -> Markup {
    html! {
        @if first.is_some() || next.is_some() {
            p class="row" {
                @if let Some(first) = first { a class="button" href=(first) { "First page" } }
                @if let Some(next) = next { a class="button" rel="next" href=(next) { "Next page" } }
            }
        }
    }
}

/// One notice for each warning.
pub(crate) fn notices<'a>(warnings: impl IntoIterator<Item = &'a String>) -> Markup {
    html! { @for warning in warnings { p role="status" class="notice warn" { (clip_to(warning, WARNING_CHARACTERS_MAX)) } } }
}

pub(super) fn badge(class: &str, text: &str) -> Markup {
    html! { span class={ "state " (class) } { (text) } }
}

/// The CSS class and label of a destination's state. A problem that needs attention rules out green.
pub(super) fn state(found: &DestinationStatus) -> (&'static str, &'static str) {
    let label = found.condition.label();
    match found.condition {
        DestinationCondition::Delivering
            if found.problems.iter().any(|problem| problem.severity() > Severity::Notice) =>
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
pub(super) fn number(value: i64) -> String {
    let mut text = value.to_string();
    let (mut at, sign) = (text.len(), usize::from(value < 0));
    while at > 3 + sign {
        at -= 3;
        text.insert(at, ',');
    }
    text
}

/// "1 key", "2 keys".
pub(crate) fn count(value: i64, noun: &str) -> String {
    format!("{} {noun}{}", number(value), if value == 1 { "" } else { "s" })
}

/// At most the first `characters_max` characters of `text`, with an ellipsis if it is longer.
pub(crate) fn clip_to(text: &str, characters_max: usize) -> Cow<'_, str> {
    text.char_indices().nth(characters_max).map_or(Cow::Borrowed(text), |(end, _)| format!("{}…", &text[..end]).into())
}

pub(crate) fn clip(text: &str) -> Cow<'_, str> {
    clip_to(text, CELL_CHARACTERS_MAX)
}

/// A cell that may be absent.
pub(super) fn optional(text: Option<&str>) -> Markup {
    html! { (clip(text.filter(|text| !text.is_empty()).unwrap_or("-"))) }
}

/// An event's type and the start of its payload.
pub(super) fn event_summary(kind: &str, preview: &EventPreview) -> Markup {
    html! { (optional(Some(kind))) small { (preview.payload_start) } }
}

/// "5 min ago" or "in 5 min", with the exact time as a tooltip.
pub(super) fn relative(ms: i64) -> Markup {
    let ahead = ms.saturating_sub(wall().0);
    html! {
        time title=(when(ms)) {
            @if ahead >= 1_000 { "in " (age(ahead)) } @else if ahead > -1_000 { "now" } @else { (age(ahead.saturating_neg())) " ago" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_nouns_agree() {
        assert_eq!([0, 1, 999, 1_234_567].map(|n| count(n, "key")), ["0 keys", "1 key", "999 keys", "1,234,567 keys"]);
        assert_eq!([clip_to("äöü", 2), clip_to("äö", 2)], ["äö…", "äö"]);
    }
}
