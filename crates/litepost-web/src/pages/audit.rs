//! Who did what to delivery, and why.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use maud::{Markup, html};
use serde::Deserialize;

use super::parts::{clip, notices};
use super::{field, files, page, when};
use crate::error::ApiError;
use crate::files::PageQuery;
use crate::lists::AuditTail;
use crate::selectors::ListFilter;
use crate::state::AdminState;

/// Entries on the page.
const PAGE: u32 = 200;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route("/audit", get(audit))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AuditPageQuery {
    destination: String,
}

async fn audit(
    State(admin): State<Arc<AdminState>>,
    PageQuery(outbox, query): PageQuery<AuditPageQuery>,
) -> Result<Markup, ApiError> {
    let outbox = outbox.unwrap_or_else(|| admin.outbox(0));
    let AuditTail { entries, has_more } = AuditTail::read(&admin, outbox.index, &query.destination, PAGE).await?;
    let warnings =
        ListFilter::Destination(query.destination.clone()).warnings(&admin, outbox.index, entries.len()).await;
    Ok(page(
        "/audit",
        &outbox.title("Audit log"),
        &html! {
            form method="get" role="search" aria-label="Filter the audit log" {
                (files(&admin, &outbox))
                (field("destination", "Destination", &query.destination, "text"))
                button type="submit" { "Filter" }
            }
            (notices(&warnings))
            @if entries.is_empty() { p { "The audit log is empty." } } @else {
                div class="scroll" tabindex="0" role="region" aria-label="Audit log" {
                    table {
                        thead { tr {
                            th scope="col" { "Time" } th scope="col" { "Actor" } th scope="col" { "Action" }
                            th scope="col" { "Destination" } th scope="col" { "Reason" } th scope="col" { "Details" }
                        } }
                        tbody { @for entry in entries.iter().rev() { tr {
                            td { (when(entry.at.0)) } td { (entry.actor) } th scope="row" { (entry.action) }
                            td { (entry.destination.as_deref().unwrap_or("-")) } td { (entry.reason.as_deref().unwrap_or("-")) }
                            td class="wide" { code { (clip(&entry.detail.to_string())) } }
                        } } }
                    }
                }
            }
            @if has_more {
                p { "Only the newest " (PAGE) " entries are shown. For more, run " code { "litepost audit --limit N" } "." }
            }
        },
    ))
}
