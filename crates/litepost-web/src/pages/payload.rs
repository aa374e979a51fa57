//! A payload's start on a page, and the whole of it as a download.
//!
//! Invariant: a download is an attachment of opaque bytes, so a browser never renders it.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use litepost_core::Seq;
use litepost_store::StoredValue;
use maud::{Markup, html};

use super::size;
use crate::error::{ApiError, PathParams};
use crate::events::pretty;
use crate::state::AdminState;

/// Bytes of a payload that a page shows.
pub(super) const SHOWN_BYTES_MAX: usize = 64 << 10;

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/events/{file}/{seq}/payload", get(download_event_payload))
        .route("/dead/{file}/{dead_id}/payload", get(download_dead_letter_payload))
}

/// Shows the start of a payload, with a link that downloads all `total_bytes` of it.
pub(super) fn render_section(page_path: &str, payload_start: &StoredValue, total_bytes: u64) -> Markup {
    let max_shown_bytes = SHOWN_BYTES_MAX as u64;
    html! {
        div class="toolbar" {
            h2 { "Payload" }
            a class="button" href={ (page_path) "/payload" } download { "Download (" (size(total_bytes)) ")" }
        }
        @if total_bytes > max_shown_bytes { p class="lead" { "Truncated to the first " (size(max_shown_bytes)) "." } }
        pre class="payload" tabindex="0" { (pretty(payload_start)) }
    }
}

async fn download_event_payload(
    State(admin): State<Arc<AdminState>>,
    PathParams((file, seq)): PathParams<(String, i64)>,
) -> Result<Response, ApiError> {
    let file_index = admin.file_named(&file)?;
    let max_bytes = usize::MAX;
    let body =
        admin.read(file_index, move |snapshot| litepost_store::search::body(snapshot, Seq(seq), max_bytes)).await?;
    let body = body.ok_or_else(|| ApiError::not_found(format!("event {seq} is not in the log")))?;
    Ok(attachment_response(&format!("event-{seq}"), body.payload))
}

async fn download_dead_letter_payload(
    State(admin): State<Arc<AdminState>>,
    PathParams((file, dead_id)): PathParams<(String, i64)>,
) -> Result<Response, ApiError> {
    let file_index = admin.file_named(&file)?;
    let letter = admin.read(file_index, move |snapshot| litepost_store::dead::show(snapshot, dead_id)).await?;
    let letter = letter.ok_or_else(|| ApiError::not_found(format!("there is no dead letter {dead_id}")))?;
    Ok(attachment_response(&format!("dead-letter-{dead_id}"), letter.payload))
}

/// A response that a browser saves as a file, and never renders.
fn attachment_response(file_stem: &str, payload: StoredValue) -> Response {
    let (extension, bytes) = match payload {
        StoredValue::Text(text) => ("txt", text.into_bytes()),
        StoredValue::Blob(bytes) => ("bin", bytes),
        _ => ("bin", Vec::new()),
    };
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{file_stem}.{extension}\"")),
    ];
    (headers, bytes).into_response()
}
