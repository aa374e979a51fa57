//! What a response means: delivered, this event is wrong, or the server cannot be used now.
//!
//! Called by the http sink for each request. Invariant: nothing configured as a secret gets into a message, whatever
//! the server echoes; no response occupies more memory than a bound.

use std::error::Error as _;
use std::sync::Arc;

use litepost_connect::http::{from_now_ms, retry_after};
use litepost_connect::mask;
use litepost_core::{Outcome, Rejection, RetryHint, Unavailable, UnavailableKind};
use reqwest::header::{DATE, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};

use super::Endpoint;
use super::addresses::RefusedHostError;
use super::delivered_if::{DELETED_ALREADY_HINT, is_redirect_after_acting};
use super::redirect::RedirectLocation;
use super::route::{RequestRoute, RequestUrl};
use crate::expression::run_evaluation;

/// How much of an error's body is looked at, bytes.
const ERROR_BODY_MAX: usize = 2 << 10;
/// How much of a success's body is read so that the connection can be used again, bytes.
const DRAIN_MAX: usize = 64 << 10;
/// The largest body that `delivered_if` judges, bytes.
const JUDGED_BODY_MAX: usize = 4 << 20;
/// How much of an error's body is shown, characters.
const SHOWN_MAX: usize = 300;
/// How long an endpoint that is gone is left alone, at least: an hour.
const GONE_PAUSE_MS: i64 = 3_600_000;
/// From this clock difference on, a receiver may refuse `webhook-timestamp`: the Standard Webhooks libraries tolerate five
/// minutes, and the request takes some time itself.
const SKEW_MAX_MS: i64 = 290_000;

/// Sorts a response. An error if `delivered_if` needs its body, and that breaks off.
pub(super) async fn outcome(
    endpoint: &Endpoint,
    route: &RequestRoute,
    method: &Method,
    mut response: Response,
) -> reqwest::Result<Outcome> {
    let (status, mut body) = (response.status(), Vec::new());
    let location = RedirectLocation::of(&response, &route.target);
    let Some((key, condition)) = route.delivered_if.condition_for(method, status) else {
        let is_delivered = status.is_success() || (method == Method::DELETE && status == StatusCode::GONE);
        // The status has already decided.
        let _ = read(&mut response, if is_delivered { DRAIN_MAX } else { ERROR_BODY_MAX }, &mut body).await;
        let message = || describe(endpoint, route, method, status, location.as_ref(), &body);
        return Ok(if is_delivered { Outcome::Delivered } else { refusal(endpoint, route, &response, message()) });
    };
    read(&mut response, JUDGED_BODY_MAX + 1, &mut body).await?;
    let (key, start) = (format!("delivered_if.{key}"), body[..body.len().min(ERROR_BODY_MAX)].to_vec());
    let judged = if body.len() > JUDGED_BODY_MAX {
        Err(Rejection::never("expression", format!("`{key}` failed: the response has more than 4 MiB")))
    } else {
        let (evaluator, condition, key) = (Arc::clone(&endpoint.routes.evaluator), Arc::clone(condition), key.clone());
        let may_block = condition.may_block(body.len());
        let header = location.as_ref().map(|location| location.header.clone());
        let accepts = move || {
            evaluator.is_true_for_response(
                &key,
                &condition,
                status.as_u16(),
                &String::from_utf8_lossy(&body),
                header.as_deref(),
            )
        };
        run_evaluation(may_block, accepts).await
    };
    let rejection = match judged {
        Ok(true) => return Ok(Outcome::Delivered),
        Ok(false) => Rejection::new(status.as_str(), format!("`{key}` is false")),
        Err(rejection) => rejection,
    };
    // SQLite may quote the response.
    let why = masked(endpoint, location.as_ref(), &rejection.message);
    let message = format!("{} ({why})", describe(endpoint, route, method, status, location.as_ref(), &start));
    Ok(if status.is_success() {
        Outcome::Rejected(Rejection { message, retry_after_ms: retry_after_ms(&response), ..rejection })
    } else {
        refusal(endpoint, route, &response, message)
    })
}

fn retry_after_ms(response: &Response) -> Option<i64> {
    response.headers().get(RETRY_AFTER).and_then(|v| v.to_str().ok()).and_then(retry_after)
}

/// The outcome of a status that is no success.
fn refusal(endpoint: &Endpoint, route: &RequestRoute, response: &Response, mut message: String) -> Outcome {
    let (status, retry_after_ms) = (response.status(), retry_after_ms(response));
    let date = response.headers().get(DATE).and_then(|v| v.to_str().ok());
    let skew_ms = date.and_then(from_now_ms).filter(|ms| ms.abs() >= SKEW_MAX_MS && endpoint.signer.signs());
    if let Some(ms) = skew_ms {
        message =
            format!("{message} (its clock differs from this machine's by {} s; synchronise them)", ms.abs() / 1_000);
    }
    // Only this event's resource is gone, not the endpoint.
    if status == StatusCode::GONE && route.target.is_templated() {
        return Outcome::Rejected(Rejection { retry_after_ms, ..Rejection::hold(status.as_str(), message) });
    }
    match classify(status, message, retry_after_ms) {
        // Many receivers answer 400 to a signature whose timestamp is out of range.
        Outcome::Rejected(rejection) if skew_ms.is_some() && rejection.retry == RetryHint::Policy => {
            Outcome::Unavailable(Unavailable::new(UnavailableKind::Server, rejection.message))
        }
        outcome => outcome,
    }
}

fn classify(status: StatusCode, message: String, retry_after_ms: Option<i64>) -> Outcome {
    let unavailable =
        |kind| Outcome::Unavailable(Unavailable { retry_after_ms, ..Unavailable::new(kind, message.clone()) });
    let code = status.as_str();
    let rejected = |rejection| Outcome::Rejected(Rejection { retry_after_ms, ..rejection });
    match status.as_u16() {
        // Besides the registered codes, those of common proxies: nginx (494 to 499) and AWS load balancers (460).
        420 | 429 => unavailable(UnavailableKind::Throttled),
        408 | 460 | 499 => unavailable(UnavailableKind::Timeout),
        421 | 425 => unavailable(UnavailableKind::Busy),
        401 | 403 | 407 | 495..=498 => unavailable(UnavailableKind::Denied),
        // The receiver is gone and has said so. No event is at fault, and asking again soon would be rude.
        410 => Outcome::Unavailable(Unavailable {
            retry_after_ms: Some(retry_after_ms.unwrap_or(0).max(GONE_PAUSE_MS)),
            ..Unavailable::new(
                UnavailableKind::Denied,
                format!("{message} (the endpoint is permanently gone; change url or remove the destination)"),
            )
        }),
        // Too large: no later attempt makes it smaller.
        413 | 431 | 494 => rejected(Rejection::never(code, message)),
        // The endpoint is not there, or does not speak our method or media type: nothing of the event's doing.
        // Neither is an unpaid account, a locked resource, a failed dependency or a legal block.
        402 | 404 | 405 | 406 | 411 | 414 | 415 | 417 | 423 | 424 | 426 | 428 | 451 => {
            rejected(Rejection::hold(code, message))
        }
        400..=499 => rejected(Rejection::new(code, message)),
        _ => unavailable(UnavailableKind::Server),
    }
}

/// The start of a server's text, on one line and without secrets.
fn masked(endpoint: &Endpoint, location: Option<&RedirectLocation>, text: &str) -> String {
    // Before the text is cut, which could leave the start of a secret.
    let mut text = endpoint.secrets.mask(&mask::apply(&endpoint.destination, text));
    if let Some(location) = location {
        text = location.secrets.mask(&text);
    }
    text.trim().chars().take(SHOWN_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

fn describe(
    endpoint: &Endpoint,
    route: &RequestRoute,
    method: &Method,
    status: StatusCode,
    location: Option<&RedirectLocation>,
    body: &[u8],
) -> String {
    let mut message = format!("{} answered {status}", route.target.shown);
    if let Some(location) = location {
        message = format!("{message} with Location {}", masked(endpoint, None, &location.display_url));
    }
    let has_rule = route.delivered_if.condition_for(method, status).is_some();
    if status.is_redirection() && !has_rule {
        let alternative = if is_redirect_after_acting(status) {
            format!(", or delivered_if.{} if the receiver acts before it redirects", status.as_str())
        } else {
            String::new()
        };
        message = format!("{message} (redirects are not followed; set url to the new address{alternative})");
    }
    let text = masked(endpoint, location, &String::from_utf8_lossy(body));
    if !text.is_empty() {
        message.push_str(": ");
        message.push_str(&text);
    }
    if method == Method::DELETE && status == StatusCode::NOT_FOUND && !has_rule {
        message = format!("{message} (check the URL; {DELETED_ALREADY_HINT})");
    }
    message
}

/// Reads up to `max` bytes.
async fn read(response: &mut Response, max: usize, body: &mut Vec<u8>) -> reqwest::Result<()> {
    while body.len() < max
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk[..chunk.len().min(max - body.len())]);
    }
    Ok(())
}

/// No response at all.
pub(super) fn failed(target: &RequestUrl, e: reqwest::Error) -> Unavailable {
    let kind = match std::iter::successors(e.source(), |&cause| cause.source())
        .any(<dyn std::error::Error>::is::<RefusedHostError>)
    {
        true => UnavailableKind::Denied,
        false if e.is_timeout() => UnavailableKind::Timeout,
        false => UnavailableKind::Connect,
    };
    let unsent = e.is_connect();
    let message = format!("{}: {}", target.shown, litepost_connect::one_line(&e.without_url()));
    Unavailable { unsent, ..Unavailable::new(kind, message) }
}

/// Adds a suggestion to the `outage` of a request, if a missing `https://` may have caused it.
pub(super) fn suggest_tls(endpoint: &Endpoint, mut outage: Unavailable) -> Unavailable {
    let has_responded = endpoint.has_responded.load(std::sync::atomic::Ordering::Relaxed);
    if !has_responded && endpoint.base.url.expose().scheme() == "http" {
        outage.message = litepost_connect::tls::with_suggestion(&outage.message, "https://");
    }
    outage
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(status: u16) -> String {
        match classify(StatusCode::from_u16(status).unwrap(), String::new(), Some(7)) {
            Outcome::Rejected(r) => {
                assert_eq!((r.retry_after_ms, r.code), (Some(7), status.to_string()));
                match r.retry {
                    RetryHint::Policy => "policy".into(),
                    RetryHint::Never => "never".into(),
                    RetryHint::Hold => "hold".into(),
                }
            }
            Outcome::Unavailable(u) => format!("{:?}", u.kind),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn every_status_has_its_class() {
        for (status, class) in [
            (301, "Server"),
            (400, "policy"),
            (401, "Denied"),
            (403, "Denied"),
            (404, "hold"),
            (408, "Timeout"),
            (410, "Denied"),
            (409, "policy"),
            (413, "never"),
            (415, "hold"),
            (422, "policy"),
            (402, "hold"),
            (414, "hold"),
            (421, "Busy"),
            (423, "hold"),
            (426, "hold"),
            (494, "never"),
            (496, "Denied"),
            (499, "Timeout"),
            (425, "Busy"),
            (429, "Throttled"),
            (500, "Server"),
            (503, "Server"),
            (599, "Server"),
        ] {
            assert_eq!(kind(status), class, "{status}");
        }
    }
}
