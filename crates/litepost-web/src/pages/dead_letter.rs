//! One dead letter: inspect, replay, edit or discard it.
//!
//! Invariant: a truncated payload is never offered for editing, because saving it would drop the rest.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use litepost_store::StoredValue;
use litepost_store::dead::{DeadEvent, DeadSummary};
use litepost_store::operations::HoldingLetter;
use maud::{Markup, html};

use super::payload::{self, SHOWN_BYTES_MAX};
use super::{facts, operation_form, page, when};
use crate::error::{ApiError, PathParams};
use crate::events::pretty;
use crate::named_outbox::NamedOutbox;
use crate::state::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/dead/{file}/{dead_id}", get(dead_letter_page))
}

pub(super) fn is_resolved(letter: &DeadSummary) -> bool {
    letter.replayed_at.is_some() || letter.discarded_at.is_some()
}

/// Shows a dead letter's details and the start of its payload, with the forms that act on it.
async fn dead_letter_page(
    State(admin): State<Arc<AdminState>>,
    PathParams((file, dead_id)): PathParams<(String, i64)>,
) -> Result<Markup, ApiError> {
    let outbox = admin.outbox_named(&file)?;
    let file_index = outbox.index;
    let letter = admin.read(file_index, move |snapshot| snapshot.dead_letter(dead_id, SHOWN_BYTES_MAX)).await?;
    let (letter, payload_bytes) =
        letter.ok_or_else(|| ApiError::not_found(format!("there is no dead letter {dead_id}")))?;
    let traceback = admin.read(file_index, move |snapshot| litepost_store::dead::traceback(snapshot, dead_id)).await?;
    let summary = letter.summary.clone();
    // The dead letter that holds this one's ordering group, if the group has other unresolved ones.
    let holding_letter = admin.read(file_index, move |snapshot| HoldingLetter::in_group_of(snapshot, &summary)).await?;

    let summary = &letter.summary;
    let detail_rows: Vec<(&str, String)> = vec![
        ("Destination", summary.destination.clone()),
        ("Reason", summary.reason.clone()),
        ("Attempts", summary.attempts.to_string()),
        ("Error", summary.error.clone().unwrap_or_default()),
        ("Error code", summary.error_code.clone().unwrap_or_default()),
        ("Dead since", when(summary.dead_at.0)),
        ("Replayed", summary.replayed_at.map_or_default(|time| when(time.0))),
        ("Replayed as event", summary.replayed_as.map_or_default(|seq| seq.to_string())),
        ("Discarded", summary.discarded_at.map_or_default(|time| when(time.0))),
        ("Event", format!("{} (seq {})", summary.id, summary.seq)),
        ("Topic", summary.topic.clone()),
        ("Key", summary.key.clone().unwrap_or_default()),
        ("Type", summary.kind.clone()),
        ("Written", when(letter.created_at.0)),
        ("Headers", letter.headers.clone().unwrap_or_default()),
    ];

    Ok(page(
        "/dead",
        &outbox.title(&format!("Dead letter {dead_id}")),
        &html! {
            (facts(&detail_rows))
            @if let Some(traceback) = traceback { h2 { "Traceback" } pre class="traceback" tabindex="0" { (traceback) } }
            p { a href=(outbox.event_url(summary.seq)) { "Delivery history of event " (summary.seq) " at all destinations" } }
            (payload::render_section(&outbox.dead_letter_url(dead_id), &letter.payload, payload_bytes as u64))
            @if let Some(holder) = &holding_letter { (release_form(&outbox, &summary.destination, holder)) }
            @if !is_resolved(summary) { (action_forms(&outbox, &letter, payload_bytes)) }
        },
    ))
}

/// A form that replays only `holder`, the dead letter that holds back a key or a topic.
fn release_form(outbox: &NamedOutbox, destination: &str, holder: &HoldingLetter) -> Markup {
    let dead_id = holder.dead_id.to_string();
    let group_kind = holder.scope.kind();
    let hidden_fields =
        [outbox.field(), ("destination", destination), (group_kind, holder.scope.name()), ("ids", &*dead_id)];

    html! {
        h2 { "Release the held " (group_kind) }
        p {
            "Event " a href=(outbox.dead_letter_url(holder.dead_id)) { (holder.event_id) } " holds this " (group_kind)
            ", which has other open dead letters."
        }
        (operation_form("dead/replay-in-order", &hidden_fields, &html! {}, "Replay only that event in order…"))
    }
}

/// The forms that replay, discard or edit a dead letter. `payload_bytes` is the size before truncation.
fn action_forms(outbox: &NamedOutbox, letter: &DeadEvent, payload_bytes: usize) -> Markup {
    let dead_id = letter.summary.dead_id.to_string();
    let letter_fields = [outbox.field(), ("ids", dead_id.as_str())];
    let edit_fields = [outbox.field(), ("dead_id", dead_id.as_str())];
    let (group_kind, group_name) =
        letter.summary.key.as_ref().map_or(("topic", &letter.summary.topic), |key| ("key", key));
    let group_fields =
        [outbox.field(), ("destination", letter.summary.destination.as_str()), (group_kind, group_name.as_str())];

    // Saving a truncated payload would drop its rest.
    let editable_payload = match &letter.payload {
        StoredValue::Text(_) if payload_bytes <= SHOWN_BYTES_MAX => Some(pretty(&letter.payload)),
        _ => None,
    };
    let headers = letter.headers.as_deref().unwrap_or_default();
    let no_inputs = html! {};

    // Browsers drop the first newline in a textarea, so each gets an extra one.
    html! {
        h2 { "Replay or discard" }
        div class="row" {
            (operation_form("dead/replay", &letter_fields, &no_inputs, "Replay unchanged…"))
            (operation_form("dead/discard", &letter_fields, &no_inputs, "Discard…"))
            (operation_form("dead/replay-in-order", &group_fields, &no_inputs, &format!("Replay all of its {group_kind} in order…")))
        }
        h2 { "Edit and replay" }
        p { "The dead letter keeps the original payload. You can review the changes before confirming them." }
        (operation_form("dead/edit", &edit_fields, &html! {
            @if let Some(text) = editable_payload {
                label class="wide" { "Payload " textarea name="payload" rows="12" spellcheck="false" { "\n" (text) } }
            }
            @else { p { "A binary or truncated payload cannot be edited here. Use " code { "litepost dead edit" } "." } }
            @if headers.len() <= SHOWN_BYTES_MAX {
                label class="wide" { "Headers, a JSON object " textarea name="headers" rows="3" spellcheck="false" { "\n" (headers) } }
            }
            label { input type="checkbox" name="in_order" value="true"; " Replay it with the other dead letters of its " (group_kind) }
        }, "Show the difference…"))
    }
}
