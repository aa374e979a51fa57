//! A payload's start on a page, and the whole of it as a download.
//!
//! Invariant: a download is an attachment of opaque bytes, so a browser never renders it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use litepost_core::Seq;
use litepost_store::StoredValue;
use maud::{Markup, html};

use super::{ErrorPage, size};
use crate::error::ApiError;
use crate::events::pretty;
use crate::state::AdminState;

/// Bytes of a payload that a page shows.
pub(super) const SHOWN_BYTES_MAX: usize = 64 << 10;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/events/{file}/{seq}/payload", get(of_event))
        .route("/dead/{file}/{dead_id}/payload", get(of_dead_letter))
}

/// Shows `start`, the beginning of a payload of `bytes` bytes. `path` is the path of the page.
pub(super) fn section(path: &str, start: &StoredValue, bytes: u64) -> Markup {
    let shown = SHOWN_BYTES_MAX as u64;
    html! {
        div class="toolbar" {
            h2 { "Payload" }
            a class="button" href={ (path) "/payload" } download { "Download (" (size(bytes)) ")" }
        }
        @if bytes > shown { p class="lead" { "Truncated to the first " (size(shown)) "." } }
        pre class="payload" tabindex="0" { (pretty(start)) }
    }
}

async fn of_event(
    State(admin): State<Arc<AdminState>>,
    Path((file, seq)): Path<(usize, i64)>,
) -> Result<Response, ErrorPage> {
    let body = admin.read(file, move |snapshot| litepost_store::search::body(snapshot, Seq(seq), usize::MAX)).await?;
    let body = body.ok_or_else(|| ApiError::not_found(format!("event {seq} is not in the log")))?;
    Ok(download(&format!("event-{seq}"), body.payload))
}

async fn of_dead_letter(
    State(admin): State<Arc<AdminState>>,
    Path((file, dead_id)): Path<(usize, i64)>,
) -> Result<Response, ErrorPage> {
    let letter = admin.read(file, move |snapshot| litepost_store::dead::show(snapshot, dead_id)).await?;
    let letter = letter.ok_or_else(|| ApiError::not_found(format!("there is no dead letter {dead_id}")))?;
    Ok(download(&format!("dead-letter-{dead_id}"), letter.payload))
}

fn download(name: &str, payload: StoredValue) -> Response {
    let (extension, bytes) = match payload {
        StoredValue::Text(text) => ("txt", text.into_bytes()),
        StoredValue::Blob(bytes) => ("bin", bytes),
        _ => ("bin", Vec::new()),
    };
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}.{extension}\"")),
    ];
    (headers, bytes).into_response()
}
