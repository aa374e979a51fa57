//! Finding events, and one event with what became of it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query as Asked, State};
use axum::routing::get;
use litepost_core::Seq;
use litepost_store::Snapshot;
use litepost_store::operations::{self, DeliveryHistory};
use litepost_store::search::SearchHit;
use maud::{Markup, html};

use super::parts::{
    HtmlTable, badge, clip, destination_url, event_link, notices, outbox_url, pager, relative_time, text_or_dash,
};
use super::payload::{self, SHOWN_BYTES_MAX};
use super::{ErrorPage, facts, field, files, page, size, when};
use crate::error::ApiError;
use crate::events::EventSearchParams;
use crate::running::RunningCalls;
use crate::state::AdminState;

/// Events on one page unless the query gives a limit.
const PAGE: usize = 50;

const EVENTS: HtmlTable<7> = HtmlTable(
    "Events",
    [
        ("Event", ""),
        ("Delivery", ""),
        ("Topic", "text"),
        ("Key", "text"),
        ("Type", "text"),
        ("Written", ""),
        ("Size", "number"),
    ],
);

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/events", get(events)).route("/events/{file}/{seq}", get(event))
}

async fn events(
    State(admin): State<Arc<AdminState>>,
    Asked(mut query): Asked<EventSearchParams>,
) -> Result<Markup, ErrorPage> {
    query.limit.get_or_insert(PAGE);
    let (search, file) = (query.search()?, query.file);
    let routing = admin.shown.sources().get(file).map_or_default(|source| Arc::clone(&source.routing));
    let running = RunningCalls::capture(&admin.shown);
    let read = move |snapshot: &dyn Snapshot| {
        let results = litepost_store::search::search(snapshot, &search)?;
        let delivery = |event: &SearchHit| {
            operations::journeys(snapshot, event.seq, &routing)
                .map(|found| delivery(&running.mark_running(file, event.seq, found)))
        };
        Ok((results.events.iter().map(delivery).collect::<Result<Vec<_>, _>>()?, results))
    };
    let (deliveries, results) = admin.read(file, read).await?;
    let warnings = query.warnings(&admin, &results).await;
    let cells = |event: &SearchHit, delivery: Markup| {
        EVENTS.cells([
            event_link(file, event.seq),
            delivery,
            text_or_dash(Some(&event.topic)),
            text_or_dash(event.key.as_deref()),
            text_or_dash(Some(&event.kind)),
            relative_time(event.created_at.0),
            html! { (size(event.payload_bytes.unsigned_abs())) },
        ])
    };
    let at = |before: &str| {
        let EventSearchParams { id, key, topic, kind, since, until, .. } = &query;
        let filters: [(&str, &str); 7] = [
            ("id", id),
            ("key", key),
            ("topic", topic),
            ("type", kind),
            ("since", since),
            ("until", until),
            ("before", before),
        ];
        outbox_url("/events", file, &filters)
    };
    let body = html! {
        form method="get" role="search" aria-label="Find events" {
            (files(&admin, file))
            (field("id", "Id", &query.id, "text")) (field("key", "Key", &query.key, "text"))
            (field("topic", "Topic", &query.topic, "text")) (field("type", "Type", &query.kind, "text"))
            (field("since", "Since (UTC)", &query.since, "datetime-local")) (field("until", "Until (UTC)", &query.until, "datetime-local"))
            button type="submit" { "Find" }
        }
        (notices(&warnings))
        @if results.events.is_empty() && results.next_before.is_some() {
            p { "None of the events searched so far matches. The next page searches older ones." }
        } @else if results.events.is_empty() {
            p { "No event matches." }
            p { "Delivered events are pruned. To keep them for a day, set " code { "retain = \"1d\"" } " in the app's section of the configuration." }
        } @else {
            (EVENTS.render(&html! { @for (event, delivery) in results.events.iter().zip(deliveries) { tr { (cells(event, delivery)) } } }))
        }
        (pager(query.before.map(|_| at("")), results.next_before.map(|before| at(&before.to_string()))))
    };
    Ok(page("/events", "Events", &body))
}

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

async fn event(
    State(admin): State<Arc<AdminState>>,
    Path((file, name)): Path<(usize, String)>,
) -> Result<Markup, ErrorPage> {
    let seq = match crate::events::position(&admin, file, name.clone()).await {
        Ok(seq) => seq,
        Err(error) => {
            let job = super::job::read_section(&admin, file, &name).await?.ok_or(error)?;
            let body = html! { p { "The event of this job is not in the log." } (facts(&[("Id", name)])) (job) };
            return Ok(page("/events", "Job", &body));
        }
    };
    let read = move |snapshot: &dyn Snapshot| litepost_store::search::body(snapshot, Seq(seq), SHOWN_BYTES_MAX);
    let body = admin.read(file, read).await?;
    let routing = admin.shown.sources().get(file).map_or_default(|source| Arc::clone(&source.routing));
    let journeys = admin.read(file, move |snapshot| operations::journeys(snapshot, Seq(seq), &routing)).await?;
    let journeys = RunningCalls::capture(&admin.shown).mark_running(file, Seq(seq), journeys);
    let Some(body) = body else { return gone(seq, file, &journeys) };
    let event = &body.event;
    let job = super::job::read_section(&admin, file, &event.id).await?;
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
        &format!("Event {seq}"),
        &html! {
            (facts(&rows))
            (job.unwrap_or_default())
            (timeline(file, &journeys))
            (payload::render_section(&format!("/events/{file}/{seq}"), &body.payload, event.payload_bytes.unsigned_abs()))
        },
    ))
}

/// An event that the log does not hold any more may still be a dead letter.
fn gone(seq: i64, file: usize, journeys: &[DeliveryHistory]) -> Result<Markup, ErrorPage> {
    if journeys.iter().all(|journey| journey.moments.is_empty()) {
        return Err(ApiError::not_found(format!("event {seq} is not in the log")).into());
    }
    let body = html! {
        p { "This event was settled by every destination and has been pruned." }
        (timeline(file, journeys))
    };
    Ok(page("/events", &format!("Event {seq}"), &body))
}

fn timeline(file: usize, journeys: &[DeliveryHistory]) -> Markup {
    html! {
        h2 { "Delivery history" }
        @if journeys.is_empty() { p { "No destination is registered in this outbox yet." } } @else {
            div class="scroll" tabindex="0" role="region" aria-label="Delivery history" {
                table class="cards" {
                    thead { tr { th scope="col" { "Destination" } th scope="col" { "Status" } th scope="col" { "Timeline" } } }
                    tbody { @for journey in journeys { tr {
                        th scope="row" { a href=(destination_url(file, &journey.destination)) { (journey.destination) } }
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
