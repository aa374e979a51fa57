//! A batch as requests: lines side by side, each in order, within what the host is to get.
//!
//! Called by the relay through [`Sink`]. Invariant: no request is begun that could not be answered within the delivery's
//! deadline, and the first of a delivery always has an outcome of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Ordering, Outcome, Rejection, Unavailable, UnavailableKind};
use reqwest::Client;

use super::limit::{HostLimiter, PermitTimeout, RequestPermit};
use super::method::has_body;
use super::request::{self, RequestParts};
use super::{Endpoint, SharedClient, answer};
use crate::clock;
use crate::expression::run_evaluation;
use crate::shared::lines::{InFlightLimits, side_by_side};
use crate::shared::message::MessageEncoder;
use crate::sink::{Batch, Sink};

/// Stands for no limit on the wait for a pass.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// One connection of the destination.
pub(super) struct HttpSink {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) limiter: Option<Arc<HostLimiter>>,
    /// The pass for the next delivery, which is a single event.
    pub(super) prepared: Option<RequestPermit>,
    pub(super) client: Arc<Client>,
    pub(super) shared_client: SharedClient,
    pub(super) mapping: MessageEncoder,
    pub(super) ordering: Ordering,
    /// How long the only request of a delivery may take.
    pub(super) timeout_alone: Duration,
    /// How long a request may take beside others.
    pub(super) timeout: Duration,
    /// How long after the beginning of a delivery requests may still be begun.
    pub(super) patience: Duration,
}

impl Sink for HttpSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        if let (Some(pass), [event]) = (self.prepared.take(), &batch.events[..]) {
            return Box::pin(async move {
                vec![match self.request(event).await {
                    Ok(parts) => self.send(parts, Some(pass), true).await,
                    Err(rejection) => Outcome::Rejected(rejection),
                }]
            });
        }
        Box::pin(async move {
            let until = clock::instant() + self.patience;
            if self.endpoint.batch.is_some() && batch.events.len() > 1 {
                let outcome = match self.whole(batch, until).await {
                    Ok(outcome) | Err(outcome) => outcome,
                };
                // The server refuses something in it; one by one it says what.
                if !matches!(outcome, Outcome::Rejected(_)) {
                    return vec![outcome; batch.events.len()];
                }
            }
            let width = InFlightLimits { window: self.endpoint.parallel, depth: 1 };
            side_by_side(batch, self.ordering, width, |at| self.begin(batch, at, until)).await
        })
    }

    fn prepare_call(&mut self, _attempt: u32) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.prepared = match &self.limiter {
                Some(limiter) => limiter.pass(clock::instant() + YEAR).await.ok(),
                None => Some(RequestPermit::default()),
            };
        })
    }
}

impl HttpSink {
    async fn request(&self, event: &EventRef) -> Result<RequestParts, Rejection> {
        let (endpoint, original) = (Arc::clone(&self.endpoint), event.original().clone());
        let route =
            run_evaluation(endpoint.routes.may_block(&original), move || endpoint.routes.route_for(&original)).await?;
        request::single(&self.endpoint, route, &self.mapping, event)
    }

    /// All events in one request.
    async fn whole(&self, batch: &Batch, until: Instant) -> Result<Outcome, Outcome> {
        let pass = self.pass(until, true).await?;
        let parts = request::batch(&self.endpoint, &self.mapping, &batch.events).map_err(Outcome::Rejected)?;
        Ok(self.send(parts, pass, true).await)
    }

    /// One event in one request: the future sends it.
    async fn begin(&self, batch: &Batch, at: usize, until: Instant) -> Result<impl Future<Output = Outcome>, Outcome> {
        let pass = self.pass(until, at == 0).await?;
        let parts = self.request(&batch.events[at]).await.map_err(Outcome::Rejected)?;
        Ok(self.send(parts, pass, batch.events.len() == 1))
    }

    /// The right to a request, or what becomes of the event without: deferred, except for the first, since a delivery
    /// must say what is wrong when nothing was tried.
    async fn pass(&self, until: Instant, first: bool) -> Result<Option<RequestPermit>, Outcome> {
        if !first && clock::instant() > until {
            return Err(Outcome::Deferred);
        }
        let Some(limiter) = &self.limiter else { return Ok(None) };
        let late = match limiter.pass(until).await {
            Ok(pass) => return Ok(Some(pass)),
            Err(late) => late,
        };
        if !first {
            return Err(Outcome::Deferred);
        }
        let (limits, shown) = (&self.endpoint.limits, &self.endpoint.base.shown);
        let (message, wait) = match late {
            PermitTimeout::Parallel => {
                (format!("{} has reached its limit of concurrent requests (host_parallel)", limits.host), None)
            }
            PermitTimeout::Rate(wait) => {
                (format!("{} has reached its rate limit (host_per_second)", limits.host), Some(wait))
            }
        };
        let retry_after_ms = wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX));
        let message = format!("{shown}: {message}");
        Err(Outcome::Unavailable(Unavailable {
            retry_after_ms,
            ..Unavailable::new(UnavailableKind::Throttled, message).unsent()
        }))
    }

    /// `alone`: no other answer depends on this one.
    async fn send(&self, parts: RequestParts, pass: Option<RequestPermit>, alone: bool) -> Outcome {
        let request = self.client.request(parts.method.clone(), parts.url).headers(parts.headers);
        // The client sends no length for an empty body, and some servers refuse a POST without one.
        let request = match (has_body(&parts.method), parts.body.is_empty()) {
            (false, _) => request,
            (true, true) => request.header("content-length", 0),
            (true, false) => request.body(parts.body),
        };
        let request = request.timeout(if alone { self.timeout_alone } else { self.timeout });
        let answered = async {
            let response = request.send().await?;
            self.endpoint.has_responded.store(true, std::sync::atomic::Ordering::Relaxed);
            answer::outcome(&self.endpoint, &parts.route, &parts.method, response).await
        };
        let outcome = match answered.await {
            Ok(outcome) => outcome,
            // Nothing was sent, and no later attempt builds it better.
            Err(e) if e.is_builder() => {
                Outcome::Rejected(Rejection::never("request", answer::failed(&parts.route.target, e).message))
            }
            Err(e) => {
                self.shared_client.discard();
                Outcome::Unavailable(answer::suggest_tls(&self.endpoint, answer::failed(&parts.route.target, e)))
            }
        };
        drop(pass);
        outcome
    }
}
