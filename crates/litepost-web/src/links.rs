//! Makes the links of pages and redirects relative, so that a proxy can serve the dashboard under any path prefix.
//!
//! Invariant: only markup is rewritten. maud escapes every quote in text and in attribute values, so `="/` after an
//! attribute's name occurs nowhere else.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

/// Middleware that rewrites absolute paths, in a redirect or an HTML page, relative to the request's path.
pub(crate) async fn make_relative(request: Request, next: Next) -> Response {
    let depth = request.uri().path().matches('/').count().saturating_sub(1);
    let path_to_root = if depth == 0 { "./".to_owned() } else { "../".repeat(depth) };
    let (mut parts, body) = next.run(request).await.into_parts();

    let redirect_target =
        parts.headers.get(header::LOCATION).and_then(|location| location.to_str().ok()?.strip_prefix('/'));
    if let Some(relative_target) =
        redirect_target.and_then(|target| HeaderValue::try_from(format!("{path_to_root}{target}")).ok())
    {
        parts.headers.insert(header::LOCATION, relative_target);
    }

    if !is_html(&parts.headers) {
        return Response::from_parts(parts, body);
    }

    let Ok(page) = to_bytes(body, usize::MAX).await else { return StatusCode::INTERNAL_SERVER_ERROR.into_response() };
    let page = String::from_utf8_lossy(&page)
        .replace("href=\"/", &format!("href=\"{path_to_root}"))
        .replace("src=\"/", &format!("src=\"{path_to_root}"))
        .replace("action=\"/", &format!("action=\"{path_to_root}"));
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, Body::from(page))
}

pub(crate) fn is_html(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}
