//! One dead letter: inspect, replay, edit or discard it.
//!
//! Invariant: a truncated payload is never offered for editing, because saving it would drop the rest.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::get;
use litepost_store::StoredValue;
use litepost_store::dead::{DeadEvent, DeadSummary};
use litepost_store::operations::HoldingLetter;
use maud::{Markup, html};

use super::payload::{self, SHOWN_BYTES_MAX};
use super::{ErrorPage, facts, operation_form, page, when};
use crate::error::ApiError;
use crate::events::pretty;
use crate::state::AdminState;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/dead/{file}/{dead_id}", get(dead_letter))
}

pub(super) fn is_done(letter: &DeadSummary) -> bool {
    letter.replayed_at.is_some() || letter.discarded_at.is_some()
}

async fn dead_letter(
    State(admin): State<Arc<AdminState>>,
    Path((file, dead_id)): Path<(usize, i64)>,
) -> Result<Markup, ErrorPage> {
    let letter = admin.read(file, move |snapshot| snapshot.dead_letter(dead_id, SHOWN_BYTES_MAX)).await?;
    let (letter, bytes) = letter.ok_or_else(|| ApiError::not_found(format!("there is no dead letter {dead_id}")))?;
    let traceback = admin.read(file, move |snapshot| litepost_store::dead::traceback(snapshot, dead_id)).await?;
    let summary = letter.summary.clone();
    let holding_letter = admin.read(file, move |snapshot| HoldingLetter::in_group_of(snapshot, &summary)).await?;

    let summary = &letter.summary;
    let rows: Vec<(&str, String)> = vec![
        ("Destination", summary.destination.clone()),
        ("Reason", summary.reason.clone()),
        ("Attempts", summary.attempts.to_string()),
        ("Error", summary.error.clone().unwrap_or_default()),
        ("Error code", summary.error_code.clone().unwrap_or_default()),
        ("Dead since", when(summary.dead_at.0)),
        ("Replayed", summary.replayed_at.map(|at| when(at.0)).unwrap_or_default()),
        ("Replayed as event", summary.replayed_as.map(|seq| seq.to_string()).unwrap_or_default()),
        ("Discarded", summary.discarded_at.map(|at| when(at.0)).unwrap_or_default()),
        ("Event", format!("{} (seq {})", summary.id, summary.seq)),
        ("Topic", summary.topic.clone()),
        ("Key", summary.key.clone().unwrap_or_default()),
        ("Type", summary.kind.clone()),
        ("Written", when(letter.created_at.0)),
        ("Headers", letter.headers.clone().unwrap_or_default()),
    ];
    Ok(page(
        "/dead",
        &format!("Dead letter {dead_id}"),
        &html! {
            (facts(&rows))
            @if let Some(traceback) = traceback { h2 { "Traceback" } pre tabindex="0" { (traceback) } }
            p { a href={ "/events/" (file) "/" (summary.seq) } { "Delivery history of event " (summary.seq) " at all destinations" } }
            (payload::section(&format!("/dead/{file}/{dead_id}"), &letter.payload, bytes as u64))
            @if let Some(holder) = &holding_letter { (release_form(file, &summary.destination, holder)) }
            @if !is_done(summary) { (action_forms(file, &letter, bytes)) }
        },
    ))
}

/// Replays only the dead letter that holds the group.
fn release_form(file: usize, destination: &str, holder: &HoldingLetter) -> Markup {
    let file = file.to_string();
    let dead_id = holder.dead_id.to_string();
    let kind = holder.scope.kind();
    let fields = [("file", &*file), ("destination", destination), (kind, holder.scope.name()), ("ids", &*dead_id)];

    html! {
        h2 { "Release the held " (kind) }
        p {
            "Event " a href={ "/dead/" (file) "/" (dead_id) } { (holder.event_id) } " holds this " (kind)
            ", which has other open dead letters."
        }
        (operation_form("dead/replay-in-order", &fields, &html! {}, "Replay only that event in order…"))
    }
}

fn action_forms(file: usize, letter: &DeadEvent, bytes: usize) -> Markup {
    let (file, number) = (file.to_string(), letter.summary.dead_id.to_string());
    let this = [("file", file.as_str()), ("ids", number.as_str())];
    let edited = [("file", file.as_str()), ("dead_id", number.as_str())];
    let (kind, name) = letter.summary.key.as_ref().map_or(("topic", &letter.summary.topic), |key| ("key", key));
    let group = [("file", file.as_str()), ("destination", letter.summary.destination.as_str()), (kind, name.as_str())];
    let text = match &letter.payload {
        StoredValue::Text(_) if bytes <= SHOWN_BYTES_MAX => Some(pretty(&letter.payload)),
        _ => None,
    };
    let headers = letter.headers.as_deref().unwrap_or_default();
    html! {
        h2 { "Replay or discard" }
        div class="row" {
            (operation_form("dead/replay", &this, &html! {}, "Replay unchanged…"))
            (operation_form("dead/discard", &this, &html! {}, "Discard…"))
            (operation_form("dead/replay-in-order", &group, &html! {}, &format!("Replay all of its {kind} in order…")))
        }
        h2 { "Edit and replay" }
        p { "The dead letter keeps the original payload. You can review the changes before confirming them." }
        (operation_form("dead/edit", &edited, &html! {
            @if let Some(text) = text { label class="wide" { "Payload " textarea name="payload" rows="12" spellcheck="false" { "\n" (text) } } }
            @else { p { "A binary or truncated payload cannot be edited here. Use " code { "litepost dead edit" } " or the API." } }
            @if headers.len() <= SHOWN_BYTES_MAX {
                label class="wide" { "Headers, a JSON object " textarea name="headers" rows="3" spellcheck="false" { "\n" (headers) } }
            }
            label { input type="checkbox" name="in_order" value="true"; " Replay in order, before the held events of its " (kind) }
        }, "Show the difference…"))
    }
}
