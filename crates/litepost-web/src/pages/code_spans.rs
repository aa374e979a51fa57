//! Renders the parts of litepost's own messages that are in backticks as code.
//!
//! Invariant: a backtick in a command's quoted argument is the user's text, and is kept.

use litepost_store::hints::read_command;
use maud::{Markup, html};

/// A hint or a next step.
pub(super) fn with_code(text: &str) -> Markup {
    render(text, "`")
}

/// A message that may also quote the user's text. Only litepost's commands become code.
pub(super) fn with_commands(text: &str) -> Markup {
    render(text, "`litepost ")
}

fn render(mut text: &str, opening: &str) -> Markup {
    let mut spans = Vec::new();
    while let Some(start) = text.find(opening)
        && let Some((_, length)) = read_command(&text[start + 1..])
    {
        let end = start + 1 + length;
        spans.push((&text[..start], &text[start + 1..end]));
        text = &text[end + 1..];
    }

    html! { @for (before, span) in spans { (before) code { (span) } } (text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_and_unpaired_backticks_stay_text() {
        let markup = with_commands("table `é` is gone; run `litepost verify` or `litepost sk…");
        assert_eq!(markup.0, "table `é` is gone; run <code>litepost verify</code> or `litepost sk…");
    }
}
