//! Dead letters: grouped by error, then listed newest first.
//!
//! Invariant: a bulk action carries the page's filter, so it covers the dead letters that the page counts.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use litepost_store::Snapshot;
use litepost_store::browse::{DeadGroup, DeadGroups, DeadSelection, EventPreview};
use litepost_store::dead::{DeadFilter, DeadSummary};
use maud::{Markup, PreEscaped, html};
use serde::Deserialize;

use super::dead_letter::is_resolved;
use super::parts::{
    HtmlTable, badge, event_summary, format_count, format_number, notices, outbox_links, pager, relative_time,
    text_or_dash,
};
use super::{BACK_FIELD, destinations, field, files, operation_form, page};
use crate::auth::csrf;
use crate::error::ApiError;
use crate::events::time;
use crate::files::PageQuery;
use crate::named_outbox::NamedOutbox;
use crate::operations::LIMIT_MAX;
use crate::selectors::ListFilter;
use crate::state::{AdminState, OutboxStatus};

/// Letters of one page.
const PAGE: u32 = 50;
/// Groups that are shown.
const GROUPS_MAX: usize = 20;
/// See [`litepost_core::DeadReason`].
const REASONS: [&str; 6] = ["max_attempts", "max_age", "permanent", "expired", "malformed", "skipped"];

const GROUPS: HtmlTable<5> = HtmlTable(
    "Dead letters by error",
    [("Error", "wide"), ("Destination", ""), ("Count", "number"), ("Newest", ""), ("Actions", "actions")],
);
const LETTERS: HtmlTable<6> = HtmlTable(
    "Dead letters",
    [("Number", ""), ("Destination", ""), ("Key", "text"), ("Event", "wide"), ("Error", "wide"), ("When", "")],
);

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/dead", get(dead))
}

/// The names are those of the operations' fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeadPageQuery {
    #[serde(skip)]
    outbox: NamedOutbox,
    destination: String,
    topic: String,
    key: String,
    #[serde(rename = "type")]
    kind: String,
    dead_reason: String,
    error_code: String,
    since: String,
    until: String,
    done: String,
    same_error_as: Option<i64>,
    before: Option<i64>,
}

impl DeadPageQuery {
    /// What says which letters, for forms.
    fn fields(&self) -> Vec<(&'static str, &str)> {
        let all = [
            ("destination", &self.destination),
            ("topic", &self.topic),
            ("key", &self.key),
            ("type", &self.kind),
            ("dead_reason", &self.dead_reason),
            ("error_code", &self.error_code),
            ("since", &self.since),
            ("until", &self.until),
        ];
        all.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name, value.as_str())).collect()
    }

    /// The link to a page of this list.
    fn link(&self, same_error_as: Option<i64>, before: Option<i64>) -> String {
        let [group, before] = [same_error_as, before].map(|id| id.map_or_default(|id| id.to_string()));
        let mut fields = self.fields();
        fields.extend([("done", self.done.as_str()), ("same_error_as", group.as_str()), ("before", before.as_str())]);
        self.outbox.url("/dead", &fields)
    }

    fn filter(&self) -> Result<DeadFilter, ApiError> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let at = |text: &str| time(text).map_err(|why| ApiError::new(StatusCode::BAD_REQUEST, why, ""));
        Ok(DeadFilter {
            destination: given(&self.destination),
            topic: given(&self.topic),
            key: given(&self.key),
            kind: given(&self.kind),
            reason: given(&self.dead_reason),
            error_code: given(&self.error_code),
            dead_since: at(&self.since)?,
            dead_until: at(&self.until)?,
            done: if self.done == "too" { None } else { Some(false) },
            limit: PAGE,
            ..DeadFilter::default()
        })
    }
}

/// Without a chosen outbox, the page shows the first one that has dead letters.
async fn dead(
    State(admin): State<Arc<AdminState>>,
    PageQuery(chosen_outbox, mut query): PageQuery<DeadPageQuery>,
) -> Result<Markup, ApiError> {
    let statuses = if admin.shown.sources().len() > 1 { admin.look().await } else { Vec::new() };
    let first_with_letters = statuses.iter().find(|status| status.sum(&query.destination, |found| found.dead) > 0);
    query.outbox = chosen_outbox
        .or_else(|| first_with_letters.map(|status| status.named.clone()))
        .unwrap_or_else(|| admin.outbox(admin.files_of(Some(&query.destination)).first().copied().unwrap_or_default()));

    let selection = DeadSelection { filter: query.filter()?, same_error_as: query.same_error_as };
    let before = query.before.unwrap_or(i64::MAX);
    let limits = admin.shown.attempt_limits(query.outbox.index);
    let read = move |snapshot: &dyn Snapshot| {
        let letters = selection.newest(snapshot, before)?;
        let preview =
            |letter: &DeadSummary| EventPreview::of_dead(snapshot, letter, limits.get(&*letter.destination).copied());
        let previews = letters.iter().map(preview).collect::<Result<Vec<_>, _>>()?;
        Ok((selection.groups(snapshot)?, letters, previews))
    };
    let (found, letters, previews) = admin.read(query.outbox.index, read).await?;
    let warnings =
        ListFilter::Dead(Box::new(query.filter()?)).warnings(&admin, query.outbox.index, letters.len()).await;
    let last = letters.last().filter(|_| letters.len() == PAGE as usize && found.total > i64::from(PAGE));
    let next = last.map(|last| query.link(query.same_error_as, Some(last.dead_id)));
    let body = html! {
        (other_outboxes(&statuses, &query.outbox))
        div class="toolbar" {
            h2 { (format_count(found.total, "dead letter")) @if query.same_error_as.is_some() { " with this error" } }
            @if query.same_error_as.is_some() { a class="button" href=(query.link(None, None)) { "Show all errors" } }
            @if found.total > 0 { (bulk(&query, query.same_error_as, " all that match…")) }
        }
        details open[query.fields().iter().any(|(name, _)| *name != "destination") || query.done == "too"] {
            summary {
                "Filters"
                @if !query.destination.is_empty() { ": " (query.destination) }
            }
            (search(&admin, &query))
        }
        (notices(&warnings))
        @if found.total > 0 && query.before.is_none() { (groups(&query, &found)) }
        @if letters.is_empty() { p { "No dead letter matches." } } @else { (table(&query, &letters, &previews)) }
        (pager(query.before.map(|_| query.link(query.same_error_as, None)), next))
    };

    // Without its outbox, the address would lead to another tenant once this one has no dead letters.
    let body = super::returning_to(&query.link(query.same_error_as, query.before), &body);
    Ok(page("/dead", &query.outbox.title("Dead letters"), &body))
}

/// Links to the other outboxes that have dead letters, because the page shows one.
fn other_outboxes(statuses: &[OutboxStatus], shown: &NamedOutbox) -> Markup {
    let counts = statuses.iter().map(|status| (&status.named, status.sum("", |found| found.dead)));
    let counts: Vec<_> = counts.filter(|(outbox, count)| outbox.index != shown.index && *count > 0).collect();
    html! {
        (super::parts::unreadable_outboxes(statuses))
        @if !counts.is_empty() {
            div class="notice warn" { div { strong { "Other outboxes have dead letters" } small { (outbox_links(counts, "/dead", &[])) } } }
        }
    }
}

fn groups(query: &DeadPageQuery, found: &DeadGroups) -> Markup {
    let partial = found.grouped < found.total;
    let cells = |group: &DeadGroup| {
        let error = text_or_dash(group.error.as_deref().or(group.error_code.as_deref()).or(Some(&group.reason)));
        GROUPS.cells([
            html! {
                a href=(query.link(Some(group.dead_id), None)) { (error) }
                small { (group.reason) @if group.error_code.is_some() { ", " (text_or_dash(group.error_code.as_deref())) } }
                @if let Some(types) = group.list_types() { small { "Types: " (types) } }
            },
            html! { (group.destination) },
            html! { strong { (format_number(group.count)) @if partial { "+" } } },
            relative_time(group.newest_at.0),
            bulk(query, Some(group.dead_id), " group…"),
        ])
    };
    html! {
        h2 { "By error" }
        (GROUPS.render(&html! { @for group in found.groups.iter().take(GROUPS_MAX) { tr { (cells(group)) } } }))
        @if partial { p class="lead" { "Groups are counted among the newest " (format_count(found.grouped, "dead letter")) "." } }
        @if found.groups.len() > GROUPS_MAX { p class="lead" { "Only the " (GROUPS_MAX) " newest errors are shown. Filter to see others." } }
    }
}

fn search(admin: &AdminState, query: &DeadPageQuery) -> Markup {
    html! {
        form method="get" role="search" aria-label="Filter dead letters" {
            (files(admin, &query.outbox))
            (destinations(admin, Some(&query.outbox), &query.destination))
            (field("topic", "Topic", &query.topic, "text")) (field("key", "Key", &query.key, "text"))
            (field("type", "Type", &query.kind, "text"))
            label { "Reason " select name="dead_reason" {
                option value="" { "any" }
                @for reason in REASONS { option value=(reason) selected[reason == query.dead_reason] { (reason) } }
            } }
            (field("error_code", "Error code", &query.error_code, "text"))
            (field("since", "Dead since (UTC)", &query.since, "datetime-local"))
            (field("until", "Dead before (UTC)", &query.until, "datetime-local"))
            label class="check" { input type="checkbox" name="done" value="too" checked[query.done == "too"]; " Include replayed and discarded" }
            button type="submit" { "Filter" }
        }
    }
}

fn table(query: &DeadPageQuery, letters: &[DeadSummary], previews: &[EventPreview]) -> Markup {
    let cells = |(letter, preview): (&DeadSummary, &EventPreview)| {
        let id = letter.dead_id;
        LETTERS.cells([
            html! {
                @if !is_resolved(letter) { input type="checkbox" name="ids" value=(id) aria-label={ "Select dead letter " (id) }; " " }
                a href=(query.outbox.dead_letter_url(id)) { (id) }
                @if letter.replayed_at.is_some() { " " (badge("good", "replayed")) }
                @if letter.discarded_at.is_some() { " " (badge("", "discarded")) }
            },
            html! { (letter.destination) },
            html! { (text_or_dash(letter.key.as_deref())) small { (text_or_dash(Some(&letter.topic))) } },
            event_summary(&letter.kind, preview),
            html! {
                (text_or_dash(letter.error.as_deref().or(letter.error_code.as_deref()).or(Some(&letter.reason))))
                small { (preview.attempt()) }
            },
            relative_time(letter.dead_at.0),
        ])
    };
    html! {
        form method="post" action="/act/dead/replay" class="list" {
            input type="hidden" name="csrf" value=(csrf());
            input type="hidden" name="file" value=(query.outbox.name);
            (PreEscaped(BACK_FIELD))
            div class="toolbar" {
                h2 { "Newest first" }
                button type="submit" { "Replay selected…" }
                button type="submit" formaction="/act/dead/discard" { "Discard selected…" }
            }
            (LETTERS.render(&html! { @for letter in letters.iter().zip(previews) { tr { (cells(letter)) } } }))
        }
    }
}

/// The forms that replay or discard everything that matches, on all pages. `label` follows the verb on their buttons.
fn bulk(query: &DeadPageQuery, same_error_as: Option<i64>, label: &str) -> Markup {
    let limit = LIMIT_MAX.to_string();
    let group = same_error_as.map_or_default(|id| id.to_string());
    let mut hidden = query.fields();
    hidden.extend([
        query.outbox.field(),
        ("limit", limit.as_str()),
        ("same_error_as", group.as_str()),
        ("all", "true"),
    ]);
    html! {
        (operation_form("dead/replay", &hidden, &html! {}, &format!("Replay{label}")))
        (operation_form("dead/discard", &hidden, &html! {}, &format!("Discard{label}")))
    }
}
