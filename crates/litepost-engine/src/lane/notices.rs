//! Reports a lane's outages and stops, in the log and in the outbox.
//!
//! Kept across leases. Invariant: an outage is logged when it begins, at long intervals while it lasts, and when it ends.

use std::sync::Arc;

use litepost_core::pipeline::LaneHealth;
use litepost_core::{DeliveryStop, EventRef, Millis, Outcome, UnavailableKind};
use litepost_store::breaker::{BreakerState, with_next_attempt};
use litepost_store::lanes::Lease;
use litepost_store::text::age;

use super::quotation::PayloadWords;
use crate::clock;
use crate::writer::WriterHandle;

/// Between two reminders of an outage.
const REMIND_EVERY_MS: i64 = 300_000;
/// Between two log lines with different errors of one outage.
const CHANGE_EVERY_MS: i64 = 30_000;
/// Between two log lines about timeouts outside an outage.
const TIMEOUT_EVERY_MS: i64 = 30_000;
/// An outage has also ended when a new lease was held for this long without an error, because there may be nothing to send.
const QUIET_MS: i64 = 5_000;

/// The end of a pause is stored, for `litepost status`, if the pause is longer than this.
const SHORT_PAUSE_MS: i64 = 4_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum OutageCause {
    Destination,
    /// The destination's records contradict the outbox.
    Conflict,
    /// Events are missing from the log.
    Gap,
    Outbox,
}

/// What was last logged of an outage.
pub(crate) struct LoggedOutage {
    cause: OutageCause,
    began: Millis,
    logged_at: Millis,
    logged_error: String,
}

pub(crate) struct OutageReporter {
    destination: Arc<str>,
    lane: u32,
    writer: WriterHandle,
    outage: Option<LoggedOutage>,
    /// The error in the outbox, once this lease has written its state.
    stored: Option<Result<(), String>>,
    /// The end of the pause that is stored with that error.
    stored_until: Option<Millis>,
    /// When the destination counts as available again, if the breaker is closed then.
    trusted_from: Millis,
    /// The last event whose delivery found the destination unavailable.
    failed: Option<EventRef>,
    /// Whether an attempt has ended under this lease.
    has_answer: bool,
    /// Whether the lease began in an outage that was reported before.
    is_resumed: bool,
    /// The event and error of a timeout, until it is known whether that began an outage.
    timeout: Option<(EventRef, String)>,
    /// When a timeout outside an outage was last logged.
    timeout_logged_at: Option<Millis>,
}

impl OutageReporter {
    pub(super) fn new(destination: Arc<str>, lane: u32, writer: WriterHandle) -> Self {
        Self {
            destination,
            lane,
            writer,
            outage: None,
            stored: None,
            stored_until: None,
            trusted_from: Millis(0),
            failed: None,
            has_answer: false,
            is_resumed: false,
            timeout: None,
            timeout_logged_at: None,
        }
    }

    /// A session begins. Its breaker is closed, which proves nothing yet.
    pub(super) fn begin(&mut self) {
        (self.stored, self.trusted_from) = (None, clock::mono().plus(QUIET_MS));
        (self.has_answer, self.is_resumed) = (false, false);
    }

    /// The outbox shows no outage, so that need not be written.
    pub(super) fn found_healthy(&mut self) {
        self.stored = Some(Ok(()));
    }

    /// Continues the outage of an earlier turn. Nothing is reported until the next attempt has ended.
    pub(super) fn resume(&mut self, outage: Option<LoggedOutage>) {
        (self.outage, self.is_resumed) = (outage, true);
    }

    pub(super) fn take_outage(&mut self) -> Option<LoggedOutage> {
        self.outage.take()
    }

    pub(super) fn has_answer(&self) -> bool {
        self.has_answer
    }

    /// Whether the outbox shows an outage from before this lease, and the destination has not been reached since.
    pub(super) fn has_inherited_outage(&self) -> bool {
        self.stored.is_none() && self.trusted_from != Millis(i64::MIN)
    }

    /// An attempt to connect has ended.
    pub(super) fn connected(&mut self, is_reached: bool) {
        self.has_answer = true;
        if is_reached {
            self.trusted_from = Millis(i64::MIN);
        }
    }

    /// When the end of an outage may have to be reported.
    pub(super) fn next_timer(&self, now: Millis) -> Option<Millis> {
        Some(self.trusted_from).filter(|at| self.outage.is_some() && *at > now)
    }

    pub(super) fn answered<'e>(&mut self, outcomes: &[Outcome], events: impl FnOnce() -> &'e [EventRef]) {
        match outcomes.iter().position(|outcome| matches!(outcome, Outcome::Unavailable(_))) {
            Some(at) => {
                (self.failed, self.has_answer) = (events().get(at).cloned(), true);
                if let (Some(event), Outcome::Unavailable(trouble)) = (&self.failed, &outcomes[at])
                    && trouble.kind == UnavailableKind::Timeout
                {
                    // `litepost torture` reads this.
                    tracing::debug!(target: "litepost_timeouts", destination = %self.destination, event_id = &*event.id, "timed out");
                    self.timeout.get_or_insert_with(|| (event.clone(), trouble.message.clone()));
                }
            }
            None if outcomes.iter().all(|outcome| *outcome == Outcome::Deferred) => {}
            None => self.connected(true),
        }
    }

    pub(super) fn health(&mut self, lease: &Lease, health: &LaneHealth, is_connecting: bool) {
        if let (Some((event, error)), LaneHealth::Closed) = (self.timeout.take(), health) {
            self.log_timeout(&event, &error);
        }

        match health {
            // A stop or an outage from before this lease stays in the outbox until the destination has answered.
            LaneHealth::Closed if is_connecting => {}
            LaneHealth::Closed => self.working(lease),
            LaneHealth::Open { .. } | LaneHealth::HalfOpen { .. } if self.is_resumed && !self.has_answer => {}
            LaneHealth::Open { error, until, .. } => {
                self.store_pause(lease, error, *until);
                self.unavailable(lease, error);
            }
            LaneHealth::HalfOpen { error } => self.unavailable(lease, error),
            LaneHealth::Stalled { expected, found } => {
                let error = format!("event {expected} is missing from the log; the next event is {found}");
                self.failing(lease, OutageCause::Gap, &error);
            }
        }
    }

    /// Logs a timeout that has left the breaker closed, because the destination answers other events.
    fn log_timeout(&mut self, event: &EventRef, error: &str) {
        let now = clock::mono();
        if self.timeout_logged_at.is_some_and(|time| now.since(time) < TIMEOUT_EVERY_MS) {
            return;
        }
        self.timeout_logged_at = Some(now);

        let error = PayloadWords::of(event.payload.bytes()).mask(litepost_core::split_traceback(error).0);
        tracing::warn!(
            destination = %self.destination,
            event_id = &*event.id,
            seq = event.seq.0,
            topic = &*event.topic,
            error,
            "a delivery timed out; retrying"
        );
    }

    /// Stores the error with the end of a long pause, once for each pause. A stop lasts until an operator acts.
    fn store_pause(&mut self, lease: &Lease, error: &str, until: Millis) {
        let left_ms = until.since(clock::mono());
        if left_ms > SHORT_PAUSE_MS && self.stored_until != Some(until) && DeliveryStop::read(error).is_none() {
            (self.stored, self.stored_until) = (Some(Err(error.to_owned())), Some(until));
            let error = with_next_attempt(error, clock::wall().plus(left_ms));
            self.writer.health(lease.clone(), BreakerState::Open, Some(error));
        }
    }

    pub(super) fn unavailable(&mut self, lease: &Lease, error: &str) {
        self.failing(lease, OutageCause::Destination, error);
    }

    /// Reports that the lane has failed because of the outbox, and is being released.
    pub(super) fn interrupted(&mut self, lease: &Lease, error: &str) {
        self.failed = None;
        self.failing(lease, OutageCause::Outbox, error);
    }

    fn working(&mut self, lease: &Lease) {
        self.failed = None;
        if let Some(outage) = &self.outage {
            let now = clock::mono();
            if now < self.trusted_from {
                return;
            }
            let (destination, after) = (&self.destination, age(now.since(outage.began)));
            let message = if outage.cause == OutageCause::Destination {
                "destination available again"
            } else {
                "delivery resumed"
            };
            tracing::info!(%destination, lane = self.lane, after, "{message}");
            self.outage = None;
        }
        if self.stored.replace(Ok(())) != Some(Ok(())) {
            self.writer.health(lease.clone(), BreakerState::Closed, None);
        }
    }

    /// An outage's error, with the failed event's payload masked. A stop's message is litepost's own text, and needs no mask.
    pub(super) fn masked(&self, error: &str) -> String {
        match self.failed.as_deref().filter(|_| DeliveryStop::read(error).is_none()) {
            Some(event) => PayloadWords::of(event.payload.bytes()).mask(error),
            None => error.to_owned(),
        }
    }

    fn failing(&mut self, lease: &Lease, cause: OutageCause, error: &str) {
        // Probing an unavailable destination is not worth a write each time.
        if !matches!(&self.stored, Some(Err(stored)) if stored == error) {
            self.stored = Some(Err(error.to_owned()));
            let state = if cause == OutageCause::Gap { BreakerState::Stalled } else { BreakerState::Open };
            self.writer.health(lease.clone(), state, Some(error.to_owned()));
        }
        let cause = if DeliveryStop::read(error).is_some() { OutageCause::Conflict } else { cause };
        let now = clock::mono();
        let is_due = |outage: &LoggedOutage| {
            let interval = if outage.logged_error == error { REMIND_EVERY_MS } else { CHANGE_EVERY_MS };
            outage.cause != cause || now.since(outage.logged_at) >= interval
        };
        if !self.outage.as_ref().is_none_or(is_due) {
            return;
        }
        let began = self.outage.as_ref().map(|outage| outage.began);
        self.outage =
            Some(LoggedOutage { cause, began: began.unwrap_or(now), logged_at: now, logged_error: error.to_owned() });
        let (destination, lane, event) = (&self.destination, self.lane, self.failed.as_deref());
        let (event_id, since) = (event.map(|event| &*event.id), began.map(|began| age(now.since(began))));
        let message = match cause {
            OutageCause::Destination => {
                let error = self.masked(litepost_core::split_traceback(error).0);
                return tracing::warn!(%destination, lane, event_id, error, since, "destination unavailable; retrying");
            }
            OutageCause::Conflict => "delivery stopped: an operator must decide",
            OutageCause::Gap => "delivery stopped: events are missing",
            OutageCause::Outbox => "delivery stopped; retrying",
        };
        tracing::error!(%destination, lane, error, since, "{message}");
    }
}
