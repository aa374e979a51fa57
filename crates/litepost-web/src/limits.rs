//! The listener's limits: the size of a request, and failed logins.
//!
//! Invariants: an oversized body is refused before it is stored; the right token is accepted whatever failed before, because
//! behind a proxy all clients share one address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{FromRequest as _, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::ApiError;

/// The default of `admin.max_request_bytes`.
pub(crate) const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The default of `admin.max_failed_logins`.
pub(crate) const FAILED_LOGINS_MAX: u32 = 10;
/// Failed logins are counted for this long, then forgotten.
pub(crate) const LOGIN_WINDOW: Duration = Duration::from_secs(60);
/// Further addresses count as over the limit until the window ends.
const ADDRESSES_MAX: usize = 10_000;

/// Middleware that buffers the request's body within the router's `DefaultBodyLimit`, which is `max_bytes`.
pub(crate) async fn limit_body(
    State(max_bytes): State<usize>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let too_large_error = || {
        let message = format!("the request body is larger than {max_bytes} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message, "send less, or raise admin.max_request_bytes")
    };
    if request.body().size_hint().lower() > max_bytes as u64 {
        return Err(too_large_error());
    }

    // The declared size may be missing, so the extractor enforces the limit while it reads.
    let (parts, body) = request.into_parts();
    match Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await {
        Ok(bytes) => Ok(next.run(Request::from_parts(parts, Body::from(bytes))).await),
        Err(error) if error.status() == StatusCode::PAYLOAD_TOO_LARGE => Err(too_large_error()),
        Err(_) => Err(ApiError::new(StatusCode::BAD_REQUEST, "the request body is incomplete", "send it again")),
    }
}

/// The wrong tokens that each address sent in the current window.
pub(crate) struct FailedLogins {
    max_failures: u32,
    window: Mutex<(Instant, HashMap<IpAddr, u32>)>,
}

impl FailedLogins {
    pub(crate) fn new(max_failures: u32) -> Self {
        Self { max_failures, window: Mutex::new((Instant::now(), HashMap::new())) }
    }

    /// Counts one failure. Returns the refusal for an address that is over the limit.
    pub(crate) fn record(&self, address: IpAddr, now: Instant) -> Option<ApiError> {
        let mut window = self.window.lock();
        let (window_start, failure_counts) = &mut *window;
        if failure_counts.is_empty() || now.duration_since(*window_start) >= LOGIN_WINDOW {
            *window_start = now;
            failure_counts.clear();
        }

        // An address for which the map has no room counts as over the limit.
        let can_track_address = failure_counts.len() < ADDRESSES_MAX || failure_counts.contains_key(&address);
        if can_track_address {
            let failure_count = failure_counts.entry(address).or_default();
            *failure_count = failure_count.saturating_add(1);
            if *failure_count <= self.max_failures {
                return None;
            }
            let is_first_refusal = *failure_count - 1 == self.max_failures;
            if is_first_refusal {
                tracing::warn!(client = %address, "too many failed logins to the admin listener");
            }
        }

        Some(ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            format!(
                "too many failed logins from this address; admin.max_failed_logins allows {} a minute",
                self.max_failures
            ),
            "send the right token, which is still accepted",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_per_address_and_forgotten_after_a_minute() {
        let (logins, now) = (FailedLogins::new(2), Instant::now());
        let (one, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        assert_eq!([(); 3].map(|()| logins.record(one, now).is_some()), [false, false, true]);
        assert!(logins.record(other, now).is_none());
        assert!(logins.record(one, now + LOGIN_WINDOW).is_none());
    }
}
