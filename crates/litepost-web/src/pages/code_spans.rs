//! Renders a hint with each of its commands as code.

use litepost_core::{Hint, HintScope, HintSpan};
use litepost_store::text::clip;
use maud::{Markup, html};

use super::FACT_CHARACTERS_MAX;

/// Renders a hint or a next step. The names that its prose has in backticks become code too.
pub(super) fn render_with_code(hint: &Hint, scope: &HintScope) -> Markup {
    render_spans(hint, scope, |prose| {
        html! { @for (index, text) in prose.split('`').enumerate() { @if index % 2 == 0 { (text) } @else { code { (text) } } } }
    })
}

/// Renders a message that may quote the user's text, in which backticks mean nothing.
pub(super) fn render_with_commands(hint: &Hint, scope: &HintScope) -> Markup {
    render_spans(hint, scope, |prose| html! { (prose) })
}

fn render_spans(hint: &Hint, scope: &HintScope, render_prose: fn(&str) -> Markup) -> Markup {
    html! {
        @for span in hint.render_spans(scope) {
            @match span {
                HintSpan::Text(prose) => (render_prose(&clip(prose, FACT_CHARACTERS_MAX))),
                HintSpan::Command(command) => code { (clip(&command, FACT_CHARACTERS_MAX)) },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::hint;

    use super::*;

    #[test]
    fn backticks_in_the_users_text_stay_text() {
        let name = "`litepost é`";
        let markup =
            render_with_commands(&hint!("{name} is paused; run `litepost resume {name}`"), &HintScope::default());
        assert_eq!(markup.0, "`litepost é` is paused; run <code>litepost resume '`litepost é`'</code>");
    }
}
