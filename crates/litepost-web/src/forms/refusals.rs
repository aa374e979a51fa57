//! The part of a preview about the dead letters that a replay would leave open to keep their keys' order.

use maud::{Markup, html};
use serde_json::Value;

use super::fields::FormFields;
use super::preview::hidden_fields;
use crate::operations::OperationRoute;
use crate::pages::parts::{clip, format_count};

/// Dead letters that are listed.
const SHOWN: usize = 20;

/// Lists the refused dead letters of `answer`, and offers a preview of the request in `fields` out of order.
pub(super) fn render(route: &OperationRoute, fields: &FormFields, answer: &Value) -> Markup {
    let Some(refusals) = answer["refused"].as_array() else { return html! {} };
    let count = i64::try_from(refusals.len()).unwrap_or(i64::MAX);

    html! {
        div class="notice warn" {
            p { "To keep the order of each key, this leaves " (format_count(count, "dead letter")) " open." }
            ul { @for refusal in refusals.iter().take(SHOWN) { li {
                "Dead letter " (refusal["dead_id"])
                @if let Some(key) = refusal["key"].as_str() { " (key " (clip(key)) ")" }
                ": " (clip(refusal["message"].as_str().unwrap_or_default()))
            } } }
            form method="post" action={ "/act/" (route.name) } {
                input type="hidden" name="out_of_order" value="true";
                (hidden_fields(fields))
                p { "Out of order, an older event can overwrite newer data." }
                button type="submit" { "Replay out of order…" }
            }
        }
    }
}
