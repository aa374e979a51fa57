//! Reports a lane's outages and stops, in the log and in the outbox.
//!
//! Kept across leases. Invariant: an outage is logged when it begins, at long intervals while it lasts, and when it ends.

use std::sync::Arc;

use litepost_core::pipeline::LaneHealth;
use litepost_core::{EventRef, HintScope, Millis, Outcome, Unavailable, UnavailableKind};
use litepost_store::LaneError;
use litepost_store::breaker::BreakerState;
use litepost_store::lanes::Lease;
use litepost_store::text::age;

use super::quotation::PayloadWords;
use crate::clock;
use crate::writer::WriterHandle;

/// Between two reminders of an outage.
const REMIND_EVERY_MS: i64 = 300_000;
/// Between two log lines with different errors of one outage.
const LOG_NEW_ERROR_EVERY_MS: i64 = 30_000;
/// Between two log lines about timeouts outside an outage.
const LOG_TIMEOUT_EVERY_MS: i64 = 30_000;
/// An outage has also ended when a new lease was held for this long without an error, because there may be nothing to send.
const ASSUME_AVAILABLE_AFTER_MS: i64 = 5_000;

/// The end of a pause is stored, for `litepost status`, if the pause is longer than this.
const SHORT_PAUSE_MS: i64 = 4_000;

/// The value of [`OutageReporter::available_from`] once the destination has been reached under this lease.
const ALREADY_AVAILABLE: Millis = Millis(i64::MIN);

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
    began_at: Millis,
    logged_at: Millis,
    logged_error: LaneError,
}

pub(crate) struct OutageReporter {
    destination: Arc<str>,
    lane: u32,
    writer: WriterHandle,
    hint_scope: HintScope,
    outage: Option<LoggedOutage>,
    /// The error in the outbox, once this lease has written its state.
    stored_health: Option<Result<(), LaneError>>,
    /// The end of the pause that is stored with that error.
    stored_pause_end: Option<Millis>,
    /// When the destination counts as available again, if the breaker is closed then.
    available_from: Millis,
    /// The last event whose delivery found the destination unavailable.
    failed_event: Option<EventRef>,
    /// Whether an attempt has ended under this lease.
    has_finished_attempt: bool,
    /// Whether the lease began in an outage that was reported before.
    is_outage_resumed: bool,
    /// The event and error of a timeout, until it is known whether that began an outage.
    unlogged_timeout: Option<(EventRef, String)>,
    /// When a timeout outside an outage was last logged.
    timeout_logged_at: Option<Millis>,
}

impl OutageReporter {
    pub(super) fn new(task: &super::LaneTask) -> Self {
        Self {
            destination: Arc::clone(&task.destination),
            lane: task.lane.index,
            writer: task.writer.clone(),
            hint_scope: task.outbox.hint_scope().clone(),
            outage: None,
            stored_health: None,
            stored_pause_end: None,
            // Set when a lease begins.
            available_from: Millis(0),
            failed_event: None,
            has_finished_attempt: false,
            is_outage_resumed: false,
            unlogged_timeout: None,
            timeout_logged_at: None,
        }
    }

    /// Resets the state for a new lease. Its breaker starts closed, which does not prove that an outage has ended.
    pub(super) fn begin_session(&mut self) {
        self.stored_health = None;
        self.available_from = clock::mono().plus(ASSUME_AVAILABLE_AFTER_MS);
        self.has_finished_attempt = false;
        self.is_outage_resumed = false;
    }

    /// Notes that the outbox already shows the lane as healthy, so that need not be written.
    pub(super) fn note_stored_as_healthy(&mut self) {
        self.stored_health = Some(Ok(()));
    }

    /// Continues the outage of an earlier turn. Nothing is reported until the next attempt has ended.
    pub(super) fn resume_outage(&mut self, outage: Option<LoggedOutage>) {
        self.outage = outage;
        self.is_outage_resumed = true;
    }

    pub(super) fn take_outage(&mut self) -> Option<LoggedOutage> {
        self.outage.take()
    }

    pub(super) fn has_finished_attempt(&self) -> bool {
        self.has_finished_attempt
    }

    /// Whether the outbox shows an outage from before this lease, and the destination has not been reached since.
    pub(super) fn has_inherited_outage(&self) -> bool {
        self.stored_health.is_none() && self.available_from != ALREADY_AVAILABLE
    }

    /// Notes that an attempt to connect or to deliver has ended.
    pub(super) fn note_attempt(&mut self, has_reached_destination: bool) {
        self.has_finished_attempt = true;
        if has_reached_destination {
            self.available_from = ALREADY_AVAILABLE;
        }
    }

    /// When the end of an outage may have to be reported.
    pub(super) fn next_timer(&self, now: Millis) -> Option<Millis> {
        let awaits_recovery = self.outage.is_some() && self.available_from > now;
        awaits_recovery.then_some(self.available_from)
    }

    /// Notes whether a delivery has reached the destination. If not, keeps the first failed event for the log.
    pub(super) fn note_outcomes<'e>(&mut self, outcomes: &[Outcome], events: impl FnOnce() -> &'e [EventRef]) {
        match outcomes.iter().position(|outcome| matches!(outcome, Outcome::Unavailable(_))) {
            Some(failed_index) => {
                self.failed_event = events().get(failed_index).cloned();
                self.has_finished_attempt = true;

                if let (Some(event), Outcome::Unavailable(outage)) = (&self.failed_event, &outcomes[failed_index])
                    && outage.kind == UnavailableKind::Timeout
                {
                    // `litepost torture` reads this.
                    tracing::debug!(target: "litepost_timeouts", destination = %self.destination, event_id = &*event.id, "timed out");
                    self.unlogged_timeout.get_or_insert_with(|| (event.clone(), outage.message.clone()));
                }
            }
            // Deferred events were not attempted, so they prove nothing.
            None if outcomes.iter().all(|outcome| *outcome == Outcome::Deferred) => {}
            None => {
                let has_reached_destination = true;
                self.note_attempt(has_reached_destination);
            }
        }
    }

    /// Reports the state of the lane's circuit breaker, in the log and in the outbox. `awaits_first_answer` is true
    /// while the lane connects, or probes whether an earlier outage has ended.
    pub(super) fn report_health(&mut self, lease: &Lease, health: &LaneHealth, awaits_first_answer: bool) {
        // A timeout that has opened the breaker is reported as an outage instead.
        if let (Some((event, error)), LaneHealth::Closed) = (self.unlogged_timeout.take(), health) {
            self.log_timeout(&event, &error);
        }

        match health {
            // A stop or an outage from before this lease stays in the outbox until the destination has answered.
            LaneHealth::Closed if awaits_first_answer => {}
            LaneHealth::Closed => self.report_healthy(lease),
            // This outage was reported before the lease began, and no attempt has ended since.
            LaneHealth::Open { .. } | LaneHealth::HalfOpen { .. }
                if self.is_outage_resumed && !self.has_finished_attempt => {}
            LaneHealth::Open { error, until, .. } => {
                let error = error.clone().into();
                self.store_pause(lease, &error, *until);
                self.report_unavailable(lease, &error);
            }
            LaneHealth::HalfOpen { error } => self.report_unavailable(lease, &error.clone().into()),
            LaneHealth::Stalled { expected, found } => {
                let error = format!("event {expected} is missing from the log; the next event is {found}");
                self.report_outage(lease, OutageCause::Gap, &LaneError::new(error));
            }
        }
    }

    /// Logs a timeout that has left the breaker closed, because the destination answers other events.
    fn log_timeout(&mut self, event: &EventRef, message: &str) {
        let now = clock::mono();
        if self.timeout_logged_at.is_some_and(|logged_at| now.since(logged_at) < LOG_TIMEOUT_EVERY_MS) {
            return;
        }
        self.timeout_logged_at = Some(now);

        let error = PayloadWords::of(event.payload.bytes()).mask(message);
        tracing::warn!(
            destination = %self.destination,
            event_id = &*event.id,
            seq = event.seq.0,
            topic = &*event.topic,
            "type" = Some(&*event.kind).filter(|kind| !kind.is_empty()),
            error,
            "a delivery timed out; retrying"
        );
    }

    /// Stores the error with the time of the next attempt, once for each long pause of the breaker. A stop
    /// is exempt, because it lasts until an operator acts.
    fn store_pause(&mut self, lease: &Lease, error: &LaneError, pause_end: Millis) {
        let remaining_ms = pause_end.since(clock::mono());
        let is_new_long_pause = remaining_ms > SHORT_PAUSE_MS && self.stored_pause_end != Some(pause_end);

        if is_new_long_pause && error.stop.is_none() {
            self.stored_health = Some(Err(error.clone()));
            self.stored_pause_end = Some(pause_end);

            let error = LaneError { next_attempt: Some(clock::wall().plus(remaining_ms)), ..error.clone() };
            self.writer.record_health(lease.clone(), BreakerState::Open, Some(&error));
        }
    }

    pub(super) fn report_unavailable(&mut self, lease: &Lease, error: &LaneError) {
        self.report_outage(lease, OutageCause::Destination, error);
    }

    /// Reports that the lane has failed because of the outbox, and is being released.
    pub(super) fn report_outbox_failure(&mut self, lease: &Lease, error: &LaneError) {
        self.failed_event = None;
        self.report_outage(lease, OutageCause::Outbox, error);
    }

    /// Logs the end of an outage, and stores that the lane is healthy. After an outage, both wait until the destination
    /// counts as available again.
    fn report_healthy(&mut self, lease: &Lease) {
        self.failed_event = None;

        if let Some(outage) = &self.outage {
            let now = clock::mono();
            if now < self.available_from {
                return;
            }

            let destination = &self.destination;
            let outage_duration = age(now.since(outage.began_at));
            let message = if outage.cause == OutageCause::Destination {
                "destination available again"
            } else {
                "delivery resumed"
            };
            tracing::info!(%destination, lane = self.lane, after = outage_duration, "{message}");
            self.outage = None;
        }

        let previous_health = self.stored_health.replace(Ok(()));
        if previous_health != Some(Ok(())) {
            let no_error = None;
            self.writer.record_health(lease.clone(), BreakerState::Closed, no_error);
        }
    }

    /// Masks the failed event's payload in an outage's error. A stop is litepost's own text, and needs no mask.
    pub(super) fn mask_payload(&self, error: &Unavailable) -> Unavailable {
        let mut error = error.clone();
        if error.stop.is_none() {
            error.edit_texts(|text| self.mask_text(text));
        }
        error
    }

    fn mask_text(&self, text: &mut String) {
        if let Some(event) = &self.failed_event {
            *text = PayloadWords::of(event.payload.bytes()).mask(text);
        }
    }

    /// Stores the error in the outbox if it has changed. Logs it when an outage begins or changes its cause, and
    /// otherwise only at intervals.
    fn report_outage(&mut self, lease: &Lease, cause: OutageCause, error: &LaneError) {
        // Probing an unavailable destination is not worth a write each time.
        let is_already_stored = matches!(&self.stored_health, Some(Err(stored_error)) if stored_error == error);
        if !is_already_stored {
            self.stored_health = Some(Err(error.clone()));
            let state = if cause == OutageCause::Gap { BreakerState::Stalled } else { BreakerState::Open };
            self.writer.record_health(lease.clone(), state, Some(error));
        }

        let needs_operator = error.stop.is_some();
        let cause = if needs_operator { OutageCause::Conflict } else { cause };
        let now = clock::mono();
        let is_log_due = |outage: &LoggedOutage| {
            let interval_ms = if outage.logged_error == *error { REMIND_EVERY_MS } else { LOG_NEW_ERROR_EVERY_MS };
            outage.cause != cause || now.since(outage.logged_at) >= interval_ms
        };
        let should_log = self.outage.as_ref().is_none_or(is_log_due);
        if !should_log {
            return;
        }

        let began_at = self.outage.as_ref().map(|outage| outage.began_at);
        self.outage = Some(LoggedOutage {
            cause,
            began_at: began_at.unwrap_or(now),
            logged_at: now,
            logged_error: error.clone(),
        });

        let destination = &self.destination;
        let lane = self.lane;
        let event_id = self.failed_event.as_deref().map(|event| &*event.id);
        let outage_age = began_at.map(|began_at| age(now.since(began_at)));
        let message = match cause {
            OutageCause::Destination => {
                let mut cause = error.cause.clone();
                cause.edit_texts(|text| self.mask_text(text));
                let error = cause.render(&self.hint_scope);
                return tracing::warn!(%destination, lane, event_id, error, since = outage_age, "destination unavailable; retrying");
            }
            OutageCause::Conflict => "delivery stopped: an operator must decide",
            OutageCause::Gap => "delivery stopped: events are missing",
            OutageCause::Outbox => "delivery stopped; retrying",
        };
        tracing::error!(%destination, lane, error = error.render(&self.hint_scope), since = outage_age, "{message}");
    }
}
