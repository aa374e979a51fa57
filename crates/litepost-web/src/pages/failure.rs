//! The page of an error.

use axum::http::StatusCode;
use maud::{Markup, html};

use super::code_spans::render_with_code;
use super::page;
use crate::error::{ApiError, ErrorContext};

/// With `may_reload`, the page of an outage reloads itself once that has ended.
pub(crate) fn render(error: &ApiError, may_reload: bool) -> Markup {
    let ErrorContext { scope, page_text, back } = &*error.context;
    let title = match error.status {
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::UNAUTHORIZED => "Sign in",
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => "Outbox unavailable",
        _ => "Request failed",
    };
    let is_outage = error.status.is_server_error();

    let body = html! {
        div id="failure" data-live[is_outage && may_reload] {
            p role="alert" class="notice bad" {
                @if let Some(outbox) = scope.outbox.as_ref().filter(|_| is_outage) { (outbox) " cannot be used: " }
                (page_text.as_ref().unwrap_or(&error.message))
            }
            @if page_text.is_none() && !error.hint.is_empty() { p { (render_with_code(&error.hint, scope)) } }
        }
        @if let Some(back) = back { p { a class="button" href=(back) { "Go back" } } }
    };
    page("", title, &body)
}
