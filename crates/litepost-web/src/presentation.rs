//! Completes the responses that a person sees: it makes a page of each error, and says what the last action has done.
//!
//! Invariant: only the API and the probes answer with JSON. As in [`crate::links`], only markup is replaced, because maud escapes
//! every angle bracket in text.

use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use maud::html;

use crate::error::ApiError;
use crate::files::take_parameter;
use crate::forms::ActionLog;
use crate::links::is_html;
use crate::pages::{self, BACK_FIELD, NOTICE_PLACE};

/// The parameter with the action that has led to a page.
pub(crate) const FINISHED_ACTION: &str = "finished";

/// Middleware for every route.
pub(crate) async fn present(Extension(actions): Extension<Arc<ActionLog>>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if path.starts_with("/api/") || ["/metrics", "/ready"].contains(&path) {
        return next.run(request).await;
    }

    let (mut request, body) = request.into_parts();
    let action_id = take_parameter(&mut request, FINISHED_ACTION).ok().flatten().and_then(|id| id.parse().ok());
    let is_get = request.method == Method::GET;
    let own_address =
        request.uri.path_and_query().filter(|_| is_get).map_or("/", |address| address.as_str()).to_owned();
    let (mut response, body) = next.run(Request::from_parts(request, body)).await.into_parts();

    let status = response.status;
    let page = if is_html(&response.headers) {
        String::from_utf8_lossy(&to_bytes(body, usize::MAX).await.unwrap_or_default()).into_owned()
    } else if status.is_client_error() || status.is_server_error() {
        let error = response.extensions.remove::<ApiError>().unwrap_or_else(|| error_without_text(status));
        response.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        pages::failure::render(&error, /* may_reload */ is_get).into_string()
    } else {
        return Response::from_parts(response, body);
    };

    let is_signed_in =
        ![StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    let notice = action_id.filter(|_| is_signed_in).and_then(|id| actions.notice(id)).unwrap_or_default();
    let back_field = html! { input type="hidden" name="back" value=(own_address); };
    let page = page.replace(BACK_FIELD, &back_field.0).replacen(NOTICE_PLACE, &notice.0, 1);

    response.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(response, Body::from(page))
}

/// An error of the router or of the time limit.
fn error_without_text(status: StatusCode) -> ApiError {
    let message = match status {
        StatusCode::GATEWAY_TIMEOUT => format!("the outbox has not answered within {:?}", crate::ANSWER_WITHIN),
        _ => "there is no such page".to_owned(),
    };
    ApiError::new(status, message, "")
}
