//! One destination: how it stands, and what can be done to it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::get;
use maud::{Markup, html};

use super::{Trouble, age, deed, facts, field, page, state, when};
use crate::error::Refusal;
use crate::state::Admin;

pub(super) fn routes() -> Router<Arc<Admin>> {
    Router::new().route("/destinations/{file}/{name}", get(destination))
}

async fn destination(
    State(admin): State<Arc<Admin>>,
    Path((file, name)): Path<(usize, String)>,
) -> Result<Markup, Trouble> {
    let looked = admin.look().await;
    let missing = || Refusal::not_found(format!("there is no destination {name} in outbox file {file}"));
    let looked = looked.get(file).ok_or_else(missing)?;
    let status = looked.status.as_ref().ok_or_else(missing)?;
    let found = status.destinations.iter().find(|found| found.destination == name).ok_or_else(missing)?;
    let rows: Vec<(&str, String)> = vec![
        ("Outbox file", looked.database.clone()),
        ("Pending", found.pending.to_string()),
        ("Oldest", found.oldest_age_ms.map(age).unwrap_or_default()),
        ("Blocked keys", found.blocked_keys.to_string()),
        ("Scheduled", found.scheduled.to_string()),
        ("Dead letters", found.dead.to_string()),
        ("Delivered", found.delivered.to_string()),
        ("Skipped", found.skipped.to_string()),
        ("Expired", found.expired.to_string()),
        ("Error", found.error.clone().unwrap_or_default()),
        ("Since", found.state_since.map(|at| when(at.0)).unwrap_or_default()),
    ];
    let number = file.to_string();
    let this = [("file", number.as_str()), ("destination", name.as_str())];
    let pauses: Vec<_> = status.pauses.iter().filter(|pause| pause.destination == name).collect();
    Ok(page(
        "/",
        &name,
        &html! {
            p { (state(found.condition)) }
            (facts(&rows))
            p { a href={ "/dead?file=" (file) "&destination=" (name) } { "View dead letters" } " "
                a href={ "/audit?file=" (file) "&destination=" (name) } { "View audit log" } }
            @if !pauses.is_empty() { h2 { "Paused" } }
            @for pause in &pauses {
                @let mut hidden = this.to_vec();
                @let words = if pause.kind == "destination" { "the destination".to_owned() } else { format!("{} {}", pause.kind, pause.name) };
                p { (words) ", since " (when(pause.paused_at.0)) " by " (pause.actor) @if let Some(reason) = &pause.reason { ": " (reason) } }
                ({ if pause.kind != "destination" { hidden.push((pause.kind.as_str(), pause.name.as_str())); }
                   deed("destinations/resume", &hidden, &html! {}, &format!("Resume {words}…")) })
            }
            h2 { "Retry now" }
            p { "After a repair, retries blocked keys and probes an unavailable destination without waiting for the backoff." }
            (deed("destinations/retry", &this, &html! {}, "Retry now…"))
            h2 { "Pause" }
            p { "No events are sent until you resume. Enter a topic or a key to pause only that." }
            (deed("destinations/pause", &this, &html! { (field("topic", "Topic", "", "text")) (field("key", "Key", "", "text")) }, "Pause…"))
            h2 { "Resume a held key or topic" }
            p { "Releases a key or topic that is held behind a dead letter." }
            (deed("destinations/resume", &this, &html! { (field("topic", "Topic", "", "text")) (field("key", "Key", "", "text")) }, "Resume…"))
            h2 { "Skip" }
            p { "Moves pending events to the dead letters, from where they can be replayed." }
            (deed("destinations/skip", &this, &html! {
                (field("seqs", "Events (positions)", "", "text")) (field("topic", "or topic", "", "text")) (field("key", "or key", "", "text"))
            }, "Skip…"))
            h2 { "Rewind" }
            p { "Delivers events again from a position or time. SQL destinations and Redis streams ignore events \
                 they have already applied, unless you select Reapply." }
            (deed("destinations/rewind", &this, &html! {
                (field("seq", "From event", "", "number")) (field("time", "or from (UTC)", "", "datetime-local"))
                (field("reapply", "Reapply", "true", "checkbox"))
            }, "Rewind…"))
            @if found.state == "stalled" {
                h2 { "Accept gaps" }
                p { "Continues after events that are missing from the log. Those events are lost." }
                (deed("destinations/accept-holes", &this, &html! {}, "Accept…"))
            }
        },
    ))
}
