//! The dashboard: pages made on the server, with a script that keeps their live parts current.
//!
//! Invariant: every page works without the script and without any request to elsewhere; what comes from events is text,
//! escaped by maud, never markup.

mod attention;
mod audit;
mod blocked;
mod charts;
mod code_spans;
mod dead;
mod dead_letter;
mod destination;
mod event;
mod events;
pub(crate) mod failure;
mod job;
mod overview;
pub(crate) mod parts;
mod payload;
mod recurring;
mod replicas;
pub(crate) mod running;
mod scheduled;
mod sources;
mod types;
mod unrouted;
mod waiting_list;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, header};
use axum::response::IntoResponse;
use axum::routing::get;
use litepost_store::clock::wall;
use litepost_store::lanes::describe_holder;
use litepost_store::text;
use litepost_store::text::age;
use litepost_store::text::size;
use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::auth::csrf;
use crate::named_outbox::NamedOutbox;
use crate::state::AdminState;

const STYLE: &str = include_str!("assets/style.css");
const SCRIPT: &str = include_str!("assets/app.js");
/// Characters of an error, of headers or of another value on a detail page.
const FACT_CHARACTERS_MAX: usize = 8_000;

/// [`crate::presentation`] gives this field of a form the address of its page.
pub(crate) const BACK_FIELD: &str = r#"<input type="hidden" name="back">"#;
/// It replaces this with what the last action has done.
pub(crate) const NOTICE_PLACE: &str = "<!--notice-->";

/// The pages in the order of the navigation.
const PAGES: [(&str, &str); 9] = [
    ("/", "Overview"),
    ("/blocked", "Blocked"),
    ("/dead", "Dead letters"),
    ("/scheduled", "Scheduled"),
    ("/unrouted", "Unrouted"),
    ("/events", "Events"),
    ("/leases", "Leases"),
    ("/audit", "Audit log"),
    ("/config", "Configuration"),
];

pub(crate) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/", get(overview::overview))
        .route("/unrouted", get(unrouted::unrouted))
        .route("/blocked", get(blocked::blocked_page))
        .route("/scheduled", get(scheduled::scheduled_page))
        .route("/events", get(events::events_page))
        .route("/events/{file}/{seq}", get(event::event_page))
        .merge(payload::routes())
        .merge(dead_letter::routes())
        .merge(dead::routes())
        .merge(destination::routes())
        .merge(audit::routes())
        .route("/leases", get(leases))
        .route("/config", get(config))
        .route("/assets/app.js", get(|| async { asset("text/javascript; charset=utf-8", SCRIPT) }))
}

fn asset(kind: &'static str, text: &'static str) -> ([(HeaderName, &'static str); 1], &'static str) {
    ([(header::CONTENT_TYPE, kind)], text)
}

pub(crate) async fn stylesheet() -> impl IntoResponse {
    asset("text/css; charset=utf-8", STYLE)
}

pub(crate) fn page(path: &str, title: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " - litepost" }
                link rel="stylesheet" href="/assets/style.css";
                link rel="icon" href="data:,";
            }
            body {
                a class="skip" href="#main" { "Skip to content" }
                header {
                    strong { "litepost" }
                    nav aria-label="Pages" {
                        @for (to, name) in PAGES {
                            a href=(to) aria-current=[(to == path).then_some("page")] { (name) }
                        }
                    }
                }
                main id="main" { h1 { (title) } div id="offline" role="alert" {} (PreEscaped(NOTICE_PLACE)) (body) }
                script src="/assets/app.js" defer {}
            }
        }
    }
}

async fn leases(State(admin): State<Arc<AdminState>>) -> Markup {
    let files = admin.look().await;
    let now = wall().0;
    page(
        "/leases",
        "Leases",
        &html! {
            (parts::unreadable_outboxes(&files))
            div class="scroll" tabindex="0" role="region" aria-label="Leases" {
                table {
                    thead { tr {
                        th scope="col" { "Destination" } th scope="col" class="number" { "Lane" } th scope="col" { "Held by" }
                        th scope="col" class="number" { "Token" } th scope="col" class="number" { "Settled up to" }
                        th scope="col" class="number" { "Last settled" }
                    } }
                    tbody {
                        @for (file, found) in files.iter().flat_map(|file| file.destinations().map(move |found| (file, found))) {
                            @for lane in &found.lanes { tr {
                                th scope="row" { (file.label(&found.destination)) } td class="number" { (lane.lane) }
                                td { (lane.holder.as_deref().map(describe_holder).or_else(|| lane.owner.clone()).unwrap_or_else(|| "nobody".to_owned())) }
                                td class="number" { (lane.token) } td class="number" { (lane.acked) }
                                td class="number" { (age(now - lane.updated_at.0)) " ago" }
                            } }
                        }
                    }
                }
            }
        },
    )
}

async fn config(State(admin): State<Arc<AdminState>>) -> Markup {
    page(
        "/config",
        "Configuration",
        &html! {
            p { "litepost " (admin.version) ". Connection values are masked." }
            pre tabindex="0" { (&*admin.shown.config()) }
        },
    )
}

/// Chooses an outbox, if there are several.
fn files(admin: &AdminState, chosen: &NamedOutbox) -> Markup {
    outbox_choice(admin, Some(chosen), /* offers_all */ false)
}

fn outbox_choice(admin: &AdminState, chosen: Option<&NamedOutbox>, offers_all: bool) -> Markup {
    let sources = admin.shown.sources();
    html! {
        @if sources.len() > 1 {
            label { "Outbox " select name="file" {
                @if offers_all { option value="" { "all" } }
                @for (index, source) in sources.iter().enumerate() {
                    option value=(source.location) selected[chosen.is_some_and(|chosen| chosen.index == index)] { (source.location) }
                }
            } }
        } @else if let Some(chosen) = chosen { input type="hidden" name="file" value=(chosen.name); }
    }
}

/// Chooses among the destinations of one outbox, or of all.
fn destinations(admin: &AdminState, outbox: Option<&NamedOutbox>, chosen: &str) -> Markup {
    let sources = admin.shown.sources();
    let shown_sources =
        sources.iter().enumerate().filter(|(index, _)| outbox.is_none_or(|outbox| outbox.index == *index));
    let mut names: Vec<&str> = shown_sources.flat_map(|(_, source)| &source.destinations).map(|name| &**name).collect();
    names.sort_unstable();
    names.dedup();
    if !chosen.is_empty() && !names.contains(&chosen) {
        names.push(chosen);
    }
    html! {
        label { "Destination " select name="destination" {
            option value="" { "all" }
            @for name in names { option value=(name) selected[name == chosen] { (name) } }
        } }
    }
}

/// A form that requests an operation: it leads to a page that shows what would be done.
fn operation_form(name: &str, hidden: &[(&str, &str)], fields: &Markup, button: &str) -> Markup {
    post_form(&format!("/act/{name}"), hidden, fields, button)
}

/// A form that runs an operation at once, without a preview.
fn confirmed_form(name: &str, hidden: &[(&str, &str)], button: &str) -> Markup {
    post_form(&crate::forms::new_confirmation_url(name), &[hidden, &[("confirmed", "yes")]].concat(), &html! {}, button)
}

fn post_form(action: &str, hidden: &[(&str, &str)], fields: &Markup, button: &str) -> Markup {
    html! {
        form method="post" action=(action) {
            input type="hidden" name="csrf" value=(csrf());
            (PreEscaped(BACK_FIELD))
            @for (name, value) in hidden { input type="hidden" name=(name) value=(value); }
            (fields)
            button type="submit" { (button) }
        }
    }
}

/// Makes the forms in `body` return to `address`, instead of the address that was requested.
fn returning_to(address: &str, body: &Markup) -> Markup {
    PreEscaped(body.0.replace(BACK_FIELD, &html! { input type="hidden" name="back" value=(address); }.0))
}

/// A field of a form.
fn field(name: &str, label: &str, value: &str, kind: &str) -> Markup {
    html! { label { (label) " " input type=(kind) name=(name) value=(value); } }
}

fn facts(rows: &[(&str, String)]) -> Markup {
    html! { dl { @for (name, value) in rows.iter().filter(|(_, value)| !value.is_empty()) { dt { (name) } dd { (text::clip(value, FACT_CHARACTERS_MAX)) } } } }
}

pub(crate) fn when(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).map_or_else(|_| ms.to_string(), |at| at.strftime("%F %T%.3fZ").to_string())
}
