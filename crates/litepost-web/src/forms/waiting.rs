//! Answers a confirmation: with the page where the action began, or with the calls that it waits for.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use litepost_store::clock::mono;
use litepost_store::text::age;
use maud::{Markup, html};
use tokio::time::{Instant, timeout};

use super::actions::{Action, ActionLog, confirmation_url};
use super::preview::hidden_fields;
use crate::error::ApiError;
use crate::pages::page;
use crate::pages::running::render_calls;
use crate::presentation::FINISHED_ACTION;
use crate::running::RunningCalls;
use crate::state::AdminState;

/// The field with a person's choice to wait or not.
pub(super) const CHOICE: &str = "wait";

const LONGER_WAIT: Duration = Duration::from_mins(15);
/// A call that has been running this long is shown, instead of waiting for it in silence.
const LONG_CALL: Duration = Duration::from_secs(2);
/// A request ends after this long, although its action goes on.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Applies a choice on the waiting page.
pub(super) async fn choose(
    admin: &Arc<AdminState>,
    actions: &ActionLog,
    id: u64,
    choice: &str,
) -> Result<Response, ApiError> {
    let wait = if choice == "longer" { LONGER_WAIT } else { Duration::ZERO };
    respond(admin, &*actions.extend(admin, id, wait)?).await
}

/// Waits until the action has ended, or waits for a long call.
pub(super) async fn respond(admin: &AdminState, action: &Action) -> Result<Response, ApiError> {
    let (started_at, mut result) = (Instant::now(), action.result.clone());
    let operation = &action.request.operation;
    let waits_for_long_call = || {
        let running = RunningCalls::capture(&admin.shown);
        let longest_ms = running
            .calls_in(operation.file, operation.destination.as_deref())
            .map(|call| mono().since(call.started))
            .max();
        action.request.waits_for_calls && Duration::from_millis(longest_ms.unwrap_or(0).unsigned_abs()) >= LONG_CALL
    };

    while timeout(LONG_CALL, result.wait_for(Option::is_some)).await.is_err() {
        if waits_for_long_call() || started_at.elapsed() >= RESPONSE_WAIT_MAX {
            break;
        }
    }
    respond_now(admin, action)
}

pub(super) fn respond_now(admin: &AdminState, action: &Action) -> Result<Response, ApiError> {
    let back = &action.request.back;
    let result = action.result.borrow().clone();
    match result {
        Some(Ok(_)) => {
            let separator = if back.contains('?') { '&' } else { '?' };
            Ok(Redirect::to(&format!("{back}{separator}{FINISHED_ACTION}={}", action.id)).into_response())
        }
        Some(Err(mut error)) if !action.has_given_up() => {
            error.context.back = Some(back.clone());
            Err(error)
        }
        _ => Ok((StatusCode::ACCEPTED, render_page(admin, action)).into_response()),
    }
}

fn render_page(admin: &AdminState, action: &Action) -> Markup {
    let request = &action.request;
    let running = RunningCalls::capture(&admin.shown);
    let calls: Vec<_> = running.calls_in(request.operation.file, request.operation.destination.as_deref()).collect();
    let has_given_up = action.has_given_up();

    let format_wait = |wait: Duration| age(i64::try_from(wait.as_millis()).unwrap_or(i64::MAX));
    let choice_form = |choice: &str, label: &str| {
        let fields = vec![(CHOICE.to_owned(), choice.to_owned()), ("back".to_owned(), request.back.clone())];
        html! {
            form method="post" action=(confirmation_url(request.route.name, action.id)) {
                (hidden_fields(&fields))
                button type="submit" { (label) }
            }
        }
    };

    let body = html! {
        p class="lead" { (request.route.summary) ". This applies to " (request.subject) "." }
        @if !has_given_up { noscript { meta http-equiv="refresh" content="3"; } }
        div id="waiting" data-live {
            p class="notice warn" {
                @if has_given_up { "The action has stopped waiting, and is not done. Delivery continues." }
                @else {
                    @if calls.is_empty() { "The action is still running, or waits for the calls of another relay." }
                    @else { "The action waits for these calls to end, and no new call starts meanwhile." }
                    " It gives up waiting in " (format_wait(action.deadline.remaining())) "."
                }
            }
            (render_calls(&admin.outbox(request.operation.file), &calls))
            div class="row" {
                @if has_given_up { a class="button" href=(request.back) { "Go back" } } @else { (choice_form("stop", "Stop waiting")) }
                (choice_form("longer", &format!("Go on waiting, up to {}", format_wait(LONGER_WAIT))))
            }
        }
    };
    page("", "Waiting", &body)
}
