//! The dashboard: pages made on the server, with a script that keeps their live parts current.
//!
//! Invariant: every page works without the script and without any request to elsewhere; what comes from events is text,
//! escaped by maud, never markup.

mod attention;
mod audit;
mod charts;
mod code_spans;
mod dead;
mod dead_letter;
mod destination;
mod events;
mod job;
mod overview;
pub(crate) mod parts;
mod payload;
mod recurring;
mod replicas;
mod running;
mod sources;
mod types;
mod unrouted;
mod waiting;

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
use maud::{DOCTYPE, Markup, html};

use crate::auth::csrf;
use crate::error::ApiError;
use crate::state::AdminState;

const STYLE: &str = include_str!("assets/style.css");
const SCRIPT: &str = include_str!("assets/app.js");
/// Characters of an error, of headers or of another value on a detail page.
const FACT_CHARACTERS_MAX: usize = 8_000;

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
        .merge(waiting::routes())
        .merge(payload::routes())
        .merge(dead_letter::routes())
        .merge(events::routes())
        .merge(dead::routes())
        .merge(destination::routes())
        .merge(audit::routes())
        .route("/leases", get(leases))
        .route("/config", get(config))
        .route("/assets/style.css", get(|| async { asset("text/css; charset=utf-8", STYLE) }))
        .route("/assets/app.js", get(|| async { asset("text/javascript; charset=utf-8", SCRIPT) }))
}

fn asset(kind: &'static str, text: &'static str) -> ([(HeaderName, &'static str); 1], &'static str) {
    ([(header::CONTENT_TYPE, kind)], text)
}

pub(crate) struct ErrorPage(ApiError);

impl From<ApiError> for ErrorPage {
    fn from(refusal: ApiError) -> Self {
        Self(refusal)
    }
}

impl IntoResponse for ErrorPage {
    fn into_response(self) -> axum::response::Response {
        let found = self.0.status != axum::http::StatusCode::NOT_FOUND;
        let title = if found { "Request failed" } else { "Not found" };
        let body = page(
            "",
            title,
            &html! {
                p role="alert" class="notice bad" { (self.0.message) }
                @if !self.0.hint.is_empty() { p { (code_spans::render_with_code(&self.0.hint, &self.0.scope)) } }
            },
        );
        (self.0.status, body).into_response()
    }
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
                main id="main" { h1 { (title) } div id="offline" role="alert" {} (body) }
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
            div class="scroll" tabindex="0" role="region" aria-label="Leases" {
                table {
                    thead { tr {
                        th scope="col" { "Destination" } th scope="col" class="number" { "Lane" } th scope="col" { "Held by" }
                        th scope="col" class="number" { "Token" } th scope="col" class="number" { "Settled up to" }
                        th scope="col" class="number" { "Last settled" }
                    } }
                    tbody {
                        @for found in files.iter().filter_map(|file| file.status.as_ref()).flat_map(|status| &status.destinations) {
                            @for lane in &found.lanes { tr {
                                th scope="row" { (found.destination) } td class="number" { (lane.lane) }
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

/// Which file, when there are several.
fn files(admin: &AdminState, chosen: usize) -> Markup {
    let sources = admin.shown.sources();
    html! {
        @if sources.len() > 1 {
            label { "File " select name="file" {
                @for (index, source) in sources.iter().enumerate() {
                    option value=(index) selected[index == chosen] { (source.location) }
                }
            } }
        }
    }
}

/// A choice among the destinations of one file.
fn destinations(admin: &AdminState, file: usize, chosen: &str) -> Markup {
    let sources = admin.shown.sources();
    let mut names: Vec<&str> =
        sources.get(file).iter().flat_map(|source| &source.destinations).map(|name| &**name).collect();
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
    html! {
        form method="post" action={ "/act/" (name) } {
            input type="hidden" name="csrf" value=(csrf());
            @for (name, value) in hidden { input type="hidden" name=(name) value=(value); }
            (fields)
            button type="submit" { (button) }
        }
    }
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
