//! Renders the parts of litepost's own messages that are in backticks as code.
//!
//! Invariant: a backtick in a command's quoted argument is the user's text, and is kept.

use litepost_store::hints::read_command;
use maud::{Markup, html};

/// Renders a hint or a next step. Everything in backticks becomes code.
pub(super) fn render_with_code(text: &str) -> Markup {
    render_spans(text, "`")
}

/// A message that may also quote the user's text. Only litepost's commands become code.
pub(super) fn render_with_commands(text: &str) -> Markup {
    render_spans(text, "`litepost ")
}

/// Renders each span from `opening`, which starts with a backtick, to its closing backtick as code.
fn render_spans(mut text: &str, opening: &str) -> Markup {
    let mut spans = Vec::new();
    while let Some(opening_index) = text.find(opening)
        && let Some((_, code_length)) = read_command(&text[opening_index + 1..])
    {
        let closing_index = opening_index + 1 + code_length;
        let plain_text = &text[..opening_index];
        let code_text = &text[opening_index + 1..closing_index];
        spans.push((plain_text, code_text));
        text = &text[closing_index + 1..];
    }

    html! { @for (plain_text, code_text) in spans { (plain_text) code { (code_text) } } (text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_and_unpaired_backticks_stay_text() {
        let markup = render_with_commands("table `é` is gone; run `litepost verify` or `litepost sk…");
        assert_eq!(markup.0, "table `é` is gone; run <code>litepost verify</code> or `litepost sk…");
    }
}
