//! What a response means: delivered, this event is wrong, or the server cannot be used now.
//!
//! Called by the http sink for each request. Invariant: nothing configured as a secret gets into a message, whatever
//! the server echoes; no response occupies more memory than a bound.

use std::error::Error as _;

use litepost_connect::http::{from_now_ms, retry_after};
use litepost_connect::mask;
use litepost_core::{Outcome, Rejection, RetryHint, Unavailable, UnavailableKind};
use reqwest::header::{DATE, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};

use super::Endpoint;
use super::addresses::Refused;

/// How much of an error's body is looked at, bytes.
const ERROR_BODY_MAX: usize = 2 << 10;
/// How much of a success's body is read so that the connection can be used again, bytes.
const DRAIN_MAX: usize = 64 << 10;
/// How much of an error's body is shown, characters.
const SHOWN_MAX: usize = 300;
/// How long an endpoint that is gone is left alone, at least: an hour.
const GONE_PAUSE_MS: i64 = 3_600_000;
/// From this clock difference on, a receiver may refuse `webhook-timestamp`: the Standard Webhooks libraries tolerate five
/// minutes, and the request takes some time itself.
const SKEW_MAX_MS: i64 = 290_000;

/// Sorts a response.
pub(super) async fn outcome(endpoint: &Endpoint, method: &Method, mut response: Response) -> Outcome {
    let status = response.status();
    let is_deleted = method == Method::DELETE && matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE);
    if status.is_success() || is_deleted {
        read(&mut response, DRAIN_MAX).await;
        return Outcome::Delivered;
    }
    let retry_after_ms = response.headers().get(RETRY_AFTER).and_then(|v| v.to_str().ok()).and_then(retry_after);
    let date = response.headers().get(DATE).and_then(|v| v.to_str().ok());
    let skew_ms = date.and_then(from_now_ms).filter(|ms| ms.abs() >= SKEW_MAX_MS && endpoint.signer.signs());
    let body = read(&mut response, ERROR_BODY_MAX).await;
    let mut message = describe(endpoint, status, &body);
    if let Some(ms) = skew_ms {
        message =
            format!("{message} (its clock differs from this machine's by {} s; synchronise them)", ms.abs() / 1_000);
    }
    // Only this event's resource is gone, not the endpoint.
    if status == StatusCode::GONE && endpoint.url_template.is_some() {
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

fn describe(endpoint: &Endpoint, status: StatusCode, body: &[u8]) -> String {
    let mut message = format!("{} answered {status}", endpoint.shown);
    if status.is_redirection() {
        message.push_str(" (redirects are not followed; set url to the new address)");
    }
    // Before the text is cut, which could leave the start of a secret.
    let text = endpoint.secrets.mask(&mask::apply(&endpoint.destination, &String::from_utf8_lossy(body)));
    let text: String = text.trim().chars().take(SHOWN_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if !text.is_empty() {
        message.push_str(": ");
        message.push_str(&text);
    }
    message
}

/// Reads up to `max` bytes; an error half-way ends it, the status has already decided.
async fn read(response: &mut Response, max: usize) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < max {
        match response.chunk().await {
            Ok(Some(chunk)) => body.extend_from_slice(&chunk[..chunk.len().min(max - body.len())]),
            Ok(None) | Err(_) => break,
        }
    }
    body
}

/// No response at all.
pub(super) fn failed(endpoint: &Endpoint, e: reqwest::Error) -> Unavailable {
    let kind =
        match std::iter::successors(e.source(), |&cause| cause.source()).any(<dyn std::error::Error>::is::<Refused>) {
            true => UnavailableKind::Denied,
            false if e.is_timeout() => UnavailableKind::Timeout,
            false => UnavailableKind::Connect,
        };
    let unsent = e.is_connect();
    let message = format!("{}: {}", endpoint.shown, litepost_connect::one_line(&e.without_url()));
    Unavailable { unsent, ..Unavailable::new(kind, message) }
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
