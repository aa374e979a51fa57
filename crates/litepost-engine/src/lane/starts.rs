//! Moves a handler's lanes from a relay where it cannot start to one where it can.
//!
//! Invariants: a relay requests a lane only after its own handler has started. A holder only reports a failed start, and releases
//! the lane only on request.

use std::sync::Arc;

use litepost_core::{Millis, Outcome, Unavailable, UnavailableKind};
use litepost_store::lanes::Lease;
use litepost_store::lease::{cannot_start, holder_that_cannot_start, may_request};
use litepost_store::routing::has_other_filter;
use parking_lot::{Mutex, MutexGuard};

use super::LaneTask;
use crate::sink::{ProgramKind, SinkContext};
use crate::{OutboxError, clock, rng, slot};

/// After a successful trial start of the handler, the relay may request lanes for this long.
const TRIAL_VALID_MS: i64 = 10_000;
/// Between two log lines with the same error.
const REMIND_EVERY_MS: i64 = 300_000;

/// A relay's attempts to start one destination's handler.
#[derive(Clone, Default)]
pub(crate) struct HandlerStarts(Arc<Mutex<HandlerStartState>>);

#[derive(Default)]
struct HandlerStartState {
    /// The end of the last successful trial.
    last_success_at: Option<Millis>,
    is_trial_running: bool,
    /// Failed starts since the handler last answered a call. A trial does not reset them, or relays whose handlers pass it and then
    /// fail would trade a lane without a pause.
    failure_count: u32,
    next_trial_at: Option<Millis>,
    /// The time and the error of the last log line.
    last_logged: Option<(Millis, String)>,
}

impl HandlerStarts {
    /// `None` unless the destination is a handler.
    pub(crate) fn for_program(program: Option<ProgramKind>) -> Option<Self> {
        (program == Some(ProgramKind::Handler)).then(Self::default)
    }

    /// Whether the backoff after a failed start is over.
    pub(crate) fn is_trial_due(&self) -> bool {
        self.state().next_trial_at.is_none_or(|due_at| clock::mono() >= due_at)
    }

    fn state(&self) -> MutexGuard<'_, HandlerStartState> {
        self.0.lock()
    }
}

impl HandlerStartState {
    /// Counts a failed start, and postpones the next trial by the breaker's backoff.
    fn record_failure(&mut self, breaker_policy: litepost_core::BreakerPolicy) {
        self.failure_count = self.failure_count.saturating_add(1);
        self.last_success_at = None;

        let now = clock::mono();
        let retry_after_ms = None;
        let backoff_ms = breaker_policy.pause_ms(self.failure_count, retry_after_ms, rng::chance());
        self.next_trial_at = Some(now.plus(backoff_ms));
    }

    /// Logs a failed start, unless the same error was logged recently.
    fn log_failure(&mut self, destination: &str, error: &str) {
        let now = clock::mono();

        let should_log = self
            .last_logged
            .as_ref()
            .is_none_or(|(logged_at, logged_error)| logged_error != error || now.since(*logged_at) >= REMIND_EVERY_MS);
        if should_log {
            tracing::warn!(destination, error, "the handler cannot start, so this relay requests no lane; retrying");
            self.last_logged = Some((now, error.to_owned()));
        }
    }
}

/// Whether the row of a lease says that the handler cannot start; `None` after a failed write.
#[derive(Clone)]
pub(super) struct StartFailureFlag(Arc<Mutex<Option<bool>>>);

impl Default for StartFailureFlag {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Some(false))))
    }
}

impl StartFailureFlag {
    fn replace(&self, value: Option<bool>) -> Option<bool> {
        std::mem::replace(&mut self.0.lock(), value)
    }
}

impl LaneTask {
    /// Whether this relay may request the lane from its holder. A handler must have passed a recent trial start; if it
    /// has not, this begins one in the background when that is due.
    pub(super) async fn may_request_handover(&self) -> Result<bool, OutboxError> {
        // A drain exits when it is idle, and an exclusive destination admits only one process, so neither shares lanes.
        let is_drain = self.until_idle;
        if is_drain || self.factory.capabilities().is_exclusive {
            return Ok(false);
        }

        let destination = Arc::clone(&self.destination);
        let lane = self.lane.index;
        let owner = self.claim.owner.clone();
        let configured = Arc::clone(&self.configured.borrow());
        let store_allows_request = self.writer.call(move |store| {
            let holdings = store.holdings(&destination)?;
            let holder_cannot_start =
                || holdings.get(lane as usize).and_then(|holding| holding.holder.as_deref()).is_some_and(cannot_start);
            // With another filter, the lane could wait for the holder's other lanes, and deliver nothing meanwhile.
            Ok(may_request(&holdings, &owner, lane)
                && (holder_cannot_start() || !has_other_filter(store.stored(), &configured, &destination, lane)?))
        });
        if !store_allows_request.await? {
            return Ok(false);
        }

        // Only a handler has `starts`; other destinations need no trial.
        let Some(starts) = &self.shared.starts else { return Ok(true) };
        let mut state = starts.state();
        let now = clock::mono();
        let has_recent_success =
            state.last_success_at.is_some_and(|succeeded_at| now.since(succeeded_at) < TRIAL_VALID_MS);
        if has_recent_success {
            return Ok(true);
        }

        let is_trial_due = state.next_trial_at.is_none_or(|due_at| now >= due_at);
        if !state.is_trial_running && is_trial_due {
            state.is_trial_running = true;
            // The trial runs in the background, because the lane must still take a lease that is free or has expired.
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(self.try_starting_handler(starts.clone())));
        }
        Ok(false)
    }

    /// Starts the handler once as a trial, records the result in `starts`, and yields whether it succeeded.
    pub(crate) fn try_starting_handler(&self, starts: HandlerStarts) -> impl Future<Output = bool> + use<> {
        let factory = Arc::clone(&self.factory);
        let breaker_policy = self.config.breaker;

        // A trial holds no lease and delivers nothing.
        let context = SinkContext {
            lane: self.lane,
            ordering: self.config.ordering,
            batch_events: self.batch_events,
            sharing: self.turns.trial_sharing(),
            ..SinkContext::for_check(Arc::clone(&self.destination), self.deadline)
        };

        async move {
            let existing_connection = None;
            let connect_result = slot::connect(existing_connection, &*factory, &context, context.deadline).await;
            {
                let mut state = starts.state();
                state.is_trial_running = false;
                match &connect_result {
                    Ok(_) => {
                        state.last_success_at = Some(clock::mono());
                        state.last_logged = None;
                    }
                    Err(outage) => {
                        state.record_failure(breaker_policy);
                        state.log_failure(&context.destination, &outage.message);
                    }
                }
            }

            let Ok(mut sink) = connect_result else { return false };
            let _ = tokio::time::timeout(context.deadline, sink.close()).await;
            true
        }
    }

    /// Records in the lease whether these outcomes show that the handler cannot start, or that it runs.
    pub(super) fn report_start(&self, lease: &Lease, failure_flag: &StartFailureFlag, outcomes: &[Outcome]) {
        // Only a handler has `starts`.
        let Some(starts) = &self.shared.starts else { return };
        let Some(outcome) = outcomes.iter().find(|outcome| **outcome != Outcome::Deferred) else { return };

        let has_start_failed = matches!(
            outcome,
            Outcome::Unavailable(Unavailable {
                unsent: true,
                kind: UnavailableKind::Connect | UnavailableKind::Timeout,
                ..
            })
        );
        if has_start_failed {
            starts.state().record_failure(self.config.breaker);
        } else {
            starts.state().failure_count = 0;
        }

        let stored_value = failure_flag.replace(Some(has_start_failed));
        if stored_value != Some(has_start_failed) {
            let holder = &self.claim.holder_json;
            let holder = if has_start_failed { holder_that_cannot_start(holder) } else { holder.clone() };

            // After a failed write the stored value is unknown, so the next call writes it again.
            let failure_flag = failure_flag.clone();
            let on_write_error = move || _ = failure_flag.replace(None);
            self.writer.describe_holder(lease.clone(), holder, on_write_error);
        }
    }
}
