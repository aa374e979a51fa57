//! The part of a preview about the dead letters that a replay would leave open to keep their keys' order.

use maud::{Markup, html};
use serde_json::Value;

use super::{FormFields, SHOWN, plain};
use crate::auth::csrf;
use crate::operations::OperationRoute;
use crate::pages::parts::format_count;

/// Lists the refused dead letters of `answer`, and offers a preview of the request in `fields` out of order.
pub(super) fn render(route: &OperationRoute, fields: &FormFields, answer: &Value) -> Markup {
    let Some(refusals) = answer["refused"].as_array() else { return html! {} };
    let count = i64::try_from(refusals.len()).unwrap_or(i64::MAX);

    html! {
        div class="notice warn" {
            p { "To keep the order of each key, this leaves " (format_count(count, "dead letter")) " open." }
            ul { @for refusal in refusals.iter().take(SHOWN) { li {
                "Dead letter " (plain(&refusal["dead_id"]))
                @if refusal["key"].is_string() { " (key " (plain(&refusal["key"])) ")" }
                ": " (plain(&refusal["message"]))
            } } }
            form method="post" action={ "/act/" (route.name) } {
                input type="hidden" name="csrf" value=(csrf());
                input type="hidden" name="out_of_order" value="true";
                @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
                p { "Out of order, an older event can overwrite newer data." }
                button type="submit" { "Replay out of order…" }
            }
        }
    }
}
