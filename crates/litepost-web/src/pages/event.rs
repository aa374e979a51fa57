//! One event, with what became of it.

use std::sync::Arc;

use axum::extract::State;
use litepost_core::Seq;
use litepost_store::operations::{self, DeliveryHistory};
use litepost_store::{Snapshot, browse};
use maud::{Markup, html};

use super::parts::{badge, clip};
use super::payload::{self, SHOWN_BYTES_MAX};
use super::{facts, page, when};
use crate::error::{ApiError, PathParams};
use crate::named_outbox::NamedOutbox;
use crate::running::RunningCalls;
use crate::state::AdminState;

/// One badge for each state that the event has at some destination, with the destinations as a tooltip.
pub(super) fn delivery(journeys: &[DeliveryHistory]) -> Markup {
    let mut states: Vec<((&str, &str), Vec<&str>)> = Vec::new();
    for journey in journeys {
        let state = match journey.standing.as_str() {
            "not_for_it" | "elsewhere" => continue,
            "left_out" => ("", "left out by the destination's where"),
            "before_start" => ("", "before start"),
            "settled" => ("", "settled"),
            "backoff" | "releasing" => ("warn", "retrying"),
            "behind" => ("warn", "blocked"),
            "held" => ("bad", "held"),
            other => state_label(other),
        };
        match states.iter_mut().find(|(known, _)| *known == state) {
            Some((_, names)) => names.push(&journey.destination),
            None => states.push((state, vec![journey.destination.as_str()])),
        }
    }
    html! {
        @if states.is_empty() { (badge("warn", "unrouted")) }
        @for ((class, text), names) in &states {
            span class={ "state " (class) } title=(clip(&names.join(", "))) {
                (text) @if names.len() > 1 { " ×" (names.len()) }
            } " "
        }
    }
}

pub(super) async fn event_page(
    State(admin): State<Arc<AdminState>>,
    PathParams((file, name)): PathParams<(String, String)>,
) -> Result<Markup, ApiError> {
    let outbox = admin.outbox_named(&file)?;
    let file = outbox.index;
    let seq = match crate::events::position(&admin, file, name.clone()).await {
        Ok(seq) => seq,
        Err(error) => {
            let job = super::job::read_section(&admin, &outbox, &name).await?.ok_or(error)?;
            let body = html! { p { "The event of this job is not in the log." } (facts(&[("Id", name)])) (job) };
            return Ok(page("/events", &outbox.title("Job"), &body));
        }
    };
    let read = move |snapshot: &dyn Snapshot| litepost_store::search::body(snapshot, Seq(seq), SHOWN_BYTES_MAX);
    let body = admin.read(file, read).await?;
    let routing = admin.shown.sources().get(file).map_or_default(|source| Arc::clone(&source.routing));
    let journeys = admin.read(file, move |snapshot| operations::journeys(snapshot, Seq(seq), &routing)).await?;
    let journeys = RunningCalls::capture(&admin.shown).mark_running(file, Seq(seq), journeys);
    let tracebacks = admin.read(file, move |snapshot| browse::tracebacks(snapshot, Seq(seq))).await?;
    let history = html! {
        (timeline(&outbox, &journeys))
        @for (destination, traceback) in &tracebacks { h2 { "Traceback at " (destination) } pre class="traceback" tabindex="0" { (traceback) } }
    };
    let title = outbox.title(&format!("Event {seq}"));

    // An event that the log does not hold any more may still be a dead letter.
    let Some(body) = body else {
        if journeys.iter().all(|journey| journey.moments.is_empty()) {
            return Err(ApiError::not_found(format!("event {seq} is not in the log")));
        }
        let body = html! { p { "This event was settled by every destination and has been pruned." } (history) };
        return Ok(page("/events", &title, &body));
    };
    let event = &body.event;
    let job = super::job::read_section(&admin, &outbox, &event.id).await?;
    let rows: Vec<(&str, String)> = vec![
        ("Id", event.id.clone()),
        ("Topic", event.topic.clone()),
        ("Key", event.key.clone().unwrap_or_default()),
        ("Type", event.kind.clone()),
        ("Written", when(event.created_at.0)),
        ("Version", body.version.map_or_default(|version| version.to_string())),
        ("Source", body.source.clone().unwrap_or_default()),
        ("Deliver after", body.deliver_after.map_or_default(|at| when(at.0))),
        ("Expires", body.expires_at.map_or_default(|at| when(at.0))),
        ("Headers", body.headers.clone().unwrap_or_default()),
    ];
    Ok(page(
        "/events",
        &title,
        &html! {
            (facts(&rows))
            (job.unwrap_or_default())
            (history)
            (payload::render_section(&outbox.event_url(Seq(seq)), &body.payload, event.payload_bytes.unsigned_abs()))
        },
    ))
}

fn timeline(outbox: &NamedOutbox, journeys: &[DeliveryHistory]) -> Markup {
    html! {
        h2 { "Delivery history" }
        @if journeys.is_empty() { p { "No destination is registered in this outbox yet." } } @else {
            div class="scroll" tabindex="0" role="region" aria-label="Delivery history" {
                table class="cards" {
                    thead { tr { th scope="col" { "Destination" } th scope="col" { "Status" } th scope="col" { "Timeline" } } }
                    tbody { @for journey in journeys { tr {
                        th scope="row" { (outbox.destination_link(&journey.destination)) }
                        @let (class, text) = state_label(&journey.standing);
                        td { (badge(class, text)) }
                        td class="wide" {
                            @if journey.moments.is_empty() { "-" } @else {
                                ol class="timeline" { @for moment in &journey.moments {
                                    li { time { (when(moment.at.0)) } " " strong { (moment.what.replace('_', " ")) } " " (clip(&moment.detail)) }
                                } }
                            }
                        }
                    } } }
                }
            }
        }
    }
}

/// The CSS class and the text of a state.
fn state_label(word: &str) -> (&'static str, &str) {
    match word {
        "delivered" => ("good", "delivered"),
        "not_for_it" => ("", "not for this destination"),
        "before_start" => ("", "written before this destination began"),
        "settled" => ("good", "settled: delivered or not routed here"),
        "running" => ("good", "running"),
        "waiting" => ("", "pending"),
        "backoff" | "releasing" => ("warn", "failed; will be retried"),
        "held" => ("bad", "held until an operator resumes it"),
        "scheduled" => ("", "scheduled"),
        "behind" => ("warn", "blocked by an earlier failed event"),
        "skipping" => ("warn", "will be skipped"),
        "dead" => ("bad", "dead letter"),
        "replayed" => ("good", "dead letter, replayed"),
        "discarded" => ("", "dead letter, discarded"),
        "purged" => ("", "dead letter, purged or kept by a previous destination"),
        "fast_forwarded" => ("", "fast-forwarded; may not have been sent"),
        "possibly_lost" => ("bad", "possibly lost; the destination has lost data"),
        "elsewhere" => ("", "a replay for another destination"),
        other => ("", other),
    }
}
