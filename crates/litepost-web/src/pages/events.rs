//! Finds events, in one outbox or in all.
//!
//! Invariant: a search of all outboxes reads no more rows than that of one, and names the outboxes that may have more matches.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::State;
use litepost_store::search::{SearchHit, SearchQuery, SearchResults, search};
use litepost_store::{Snapshot, operations};
use maud::{Markup, html};

use super::event::delivery;
use super::parts::{HtmlTable, notices, outbox_links, pager, read_failures, relative_time, text_or_dash};
use super::{field, outbox_choice, page, size};
use crate::error::{ApiError, ErrorCause};
use crate::events::EventSearchParams;
use crate::files::PageQuery;
use crate::named_outbox::NamedOutbox;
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

pub(super) async fn events_page(
    State(admin): State<Arc<AdminState>>,
    PageQuery(chosen_outbox, mut query): PageQuery<EventSearchParams>,
) -> Result<Markup, ApiError> {
    query.limit.get_or_insert(PAGE);
    let has_several_outboxes = admin.shown.sources().len() > 1;
    let only_outbox = chosen_outbox.clone().or_else(|| (!has_several_outboxes).then(|| admin.outbox(0)));

    let (title, results) = match &only_outbox {
        Some(outbox) => {
            query.file = outbox.index;
            (outbox.title("Events"), search_one(&admin, outbox, &query).await?)
        }
        None => ("Events".to_owned(), search_all(&admin, &query).await?),
    };

    let body = html! {
        form method="get" role="search" aria-label="Find events" {
            (outbox_choice(&admin, chosen_outbox.as_ref(), /* offers_all */ true))
            (field("id", "Id", &query.id, "text")) (field("key", "Key", &query.key, "text"))
            (field("topic", "Topic", &query.topic, "text")) (field("type", "Type", &query.kind, "text"))
            (field("since", "Since (UTC)", &query.since, "datetime-local")) (field("until", "Until (UTC)", &query.until, "datetime-local"))
            button type="submit" { "Find" }
        }
        (results)
    };
    Ok(page("/events", &title, &body))
}

async fn search_one(admin: &AdminState, outbox: &NamedOutbox, query: &EventSearchParams) -> Result<Markup, ApiError> {
    let results = read_matches(admin, outbox, query.search()?).await?;
    let warnings = query.warnings(admin, &results).await;
    let matches: Vec<_> = results.events.into_iter().map(|event| (outbox, event)).collect();
    let page_url = |before: &str| outbox.url("/events", &[&filters(query)[..], &[("before", before)]].concat());

    Ok(html! {
        (notices(&warnings))
        @if matches.is_empty() && results.next_before.is_some() {
            p { "None of the events searched so far matches. The next page searches older ones." }
        } @else { (render_table(admin, &matches, query, /* has_outbox */ false).await?) }
        (pager(query.before.map(|_| page_url("")), results.next_before.map(|before| page_url(&before.to_string()))))
    })
}

/// The newest matches of all outboxes. Each gets an equal share of the rows that a search may read.
async fn search_all(admin: &AdminState, query: &EventSearchParams) -> Result<Markup, ApiError> {
    let outboxes: Vec<NamedOutbox> = admin.files_of(None).into_iter().map(|index| admin.outbox(index)).collect();
    let mut search_query = SearchQuery { before: None, ..query.search()? };
    search_query.rows_max = (search_query.rows_max / i64::try_from(outboxes.len()).unwrap_or(i64::MAX).max(1)).max(1);

    let (mut matches, mut errors) = (Vec::new(), Vec::new());
    let mut outboxes_with_more: Vec<&NamedOutbox> = Vec::new();
    for outbox in &outboxes {
        match read_matches(admin, outbox, search_query.clone()).await {
            Ok(results) => {
                outboxes_with_more.extend(results.next_before.map(|_| outbox));
                matches.extend(results.events.into_iter().map(|event| (outbox, event)));
            }
            Err(error) if error.cause == ErrorCause::NotCreated => {}
            Err(error) => errors.push((&outbox.name, error.message)),
        }

        matches.sort_by_key(|(_, event)| Reverse(event.created_at));
        outboxes_with_more.extend(matches.drain(search_query.limit.min(matches.len())..).map(|(outbox, _)| outbox));
    }
    outboxes_with_more.sort_by_key(|outbox| &outbox.name);
    outboxes_with_more.dedup_by_key(|outbox| outbox.index);

    Ok(html! {
        (read_failures(&errors.iter().map(|(name, error)| (*name, error)).collect::<Vec<_>>()))
        @if matches.is_empty() && !outboxes_with_more.is_empty() { p { "None of the newest events matches." } }
        @else { (render_table(admin, &matches, query, /* has_outbox */ true).await?) }
        @if !outboxes_with_more.is_empty() {
            p {
                "For older events, choose an outbox: "
                (outbox_links(outboxes_with_more.into_iter().map(|outbox| (outbox, 0)).collect(), "/events", &filters(query)))
            }
        }
    })
}

async fn read_matches(admin: &AdminState, outbox: &NamedOutbox, query: SearchQuery) -> Result<SearchResults, ApiError> {
    admin.read(outbox.index, move |snapshot| search(snapshot, &query)).await
}

fn filters(query: &EventSearchParams) -> [(&str, &str); 6] {
    let EventSearchParams { id, key, topic, kind, since, until, .. } = query;
    [("id", id), ("key", key), ("topic", topic), ("type", kind), ("since", since), ("until", until)]
}

async fn render_table(
    admin: &AdminState,
    matches: &[(&NamedOutbox, SearchHit)],
    query: &EventSearchParams,
    has_outbox: bool,
) -> Result<Markup, ApiError> {
    let running = RunningCalls::capture(&admin.shown);
    let mut rows = Vec::new();
    for of_one_outbox in matches.chunk_by(|(a, _), (b, _)| a.index == b.index) {
        let (outbox, seqs) = (of_one_outbox[0].0, Vec::from_iter(of_one_outbox.iter().map(|(_, event)| event.seq)));
        let routing = admin.shown.sources().get(outbox.index).map_or_default(|source| Arc::clone(&source.routing));
        let read_histories = move |snapshot: &dyn Snapshot| {
            seqs.iter().map(|seq| operations::journeys(snapshot, *seq, &routing)).collect::<Result<Vec<_>, _>>()
        };

        for ((_, event), histories) in of_one_outbox.iter().zip(admin.read(outbox.index, read_histories).await?) {
            let outbox_link =
                has_outbox.then(|| html! { a href=(outbox.url("/events", &filters(query))) { (outbox.name) } });
            let cells = [
                outbox.event_link(event.seq),
                delivery(&running.mark_running(outbox.index, event.seq, histories)),
                text_or_dash(Some(&event.topic)),
                text_or_dash(event.key.as_deref()),
                text_or_dash(Some(&event.kind)),
                relative_time(event.created_at.0),
                html! { (size(event.payload_bytes.unsigned_abs())) },
            ];
            rows.push(EVENTS.cells_with_outbox(outbox_link.as_ref(), cells));
        }
    }

    Ok(html! {
        @if rows.is_empty() {
            p { "No event matches." }
            p { "Delivered events are pruned. To keep them for a day, set " code { "retain = \"1d\"" } " in the app's section of the configuration." }
        } @else { (EVENTS.render_with_outbox(has_outbox, &html! { @for row in &rows { tr { (row) } } })) }
    })
}
