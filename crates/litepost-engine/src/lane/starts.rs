//! Moves a handler's lanes from a relay where it cannot start to one where it can.
//!
//! Invariants: a relay requests a lane only after its own handler has started. A holder only reports a failed start, and releases
//! the lane only on request.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost_core::{Millis, Outcome, Unavailable, UnavailableKind};
use litepost_store::lanes::Lease;
use litepost_store::lease::{cannot_start, holder_that_cannot_start, may_request};
use litepost_store::routing::has_other_filter;

use super::LaneTask;
use crate::extra::ProgramKind;
use crate::sink::{ExtraContext, LogPeek, SinkContext};
use crate::writer::WriteError;
use crate::{clock, rng, slot};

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
    started_at: Option<Millis>,
    is_trying: bool,
    /// Failed starts since the handler last answered a call. A trial does not reset them, or relays whose handlers pass it and then
    /// fail would trade a lane without a pause.
    failures: u32,
    next_trial: Option<Millis>,
    logged: Option<(Millis, String)>,
}

impl HandlerStarts {
    /// `None` unless the destination is a handler.
    pub(crate) fn of(program: Option<ProgramKind>) -> Option<Self> {
        (program == Some(ProgramKind::Handler)).then(Self::default)
    }

    /// Whether the backoff after a failed start is over.
    pub(crate) fn is_trial_due(&self) -> bool {
        self.state().next_trial.is_none_or(|at| clock::mono() >= at)
    }

    fn state(&self) -> MutexGuard<'_, HandlerStartState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HandlerStartState {
    fn fail(&mut self, policy: litepost_core::BreakerPolicy) {
        self.failures = self.failures.saturating_add(1);
        self.started_at = None;
        self.next_trial = Some(clock::mono().plus(policy.pause_ms(self.failures, None, rng::chance())));
    }

    fn log(&mut self, destination: &str, error: &str) {
        let (now, error) = (clock::mono(), litepost_core::split_traceback(error).0);
        if self.logged.as_ref().is_none_or(|(at, logged)| logged != error || now.since(*at) >= REMIND_EVERY_MS) {
            tracing::warn!(destination, error, "the handler cannot start, so this relay requests no lane; retrying");
            self.logged = Some((now, error.to_owned()));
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
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), value)
    }
}

impl LaneTask {
    /// Whether this relay may request the lane from its holder. For a handler, that may begin a trial.
    pub(super) async fn may_ask(&self) -> Result<bool, WriteError> {
        if self.until_idle || self.factory.is_exclusive() {
            return Ok(false);
        }
        let (destination, lane, owner) = (Arc::clone(&self.destination), self.lane.index, self.claim.owner.clone());
        let configured = Arc::clone(&self.configured.borrow());
        let is_wanted = self.writer.call(move |store| {
            let holdings = store.holdings(&destination)?;
            let is_unserved =
                || holdings.get(lane as usize).and_then(|own| own.holder.as_deref()).is_some_and(cannot_start);
            // With another filter, the lane could wait for the holder's other lanes, and deliver nothing meanwhile.
            Ok(may_request(&holdings, &owner, lane)
                && (is_unserved() || !has_other_filter(store.stored(), &configured, &destination, lane)?))
        });
        if !is_wanted.await? {
            return Ok(false);
        }
        let Some(starts) = &self.shared.starts else { return Ok(true) };
        let (mut state, now) = (starts.state(), clock::mono());
        if state.started_at.is_some_and(|at| now.since(at) < TRIAL_VALID_MS) {
            return Ok(true);
        }
        if !state.is_trying && state.next_trial.is_none_or(|at| now >= at) {
            state.is_trying = true;
            // Meanwhile, the lane must still take a lease that is free or has expired.
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(self.trial(starts.clone())));
        }
        Ok(false)
    }

    /// Starts the handler once, and yields whether that succeeded.
    pub(crate) fn trial(&self, starts: HandlerStarts) -> impl Future<Output = bool> + use<> {
        let (factory, policy) = (Arc::clone(&self.factory), self.config.breaker);
        let context = SinkContext {
            destination: Arc::clone(&self.destination),
            origin: "check".into(),
            epoch: 0,
            lane: self.lane,
            generation: 0,
            former: Arc::new([]),
            settled_by_all: 0,
            slot: 0,
            ordering: self.config.ordering,
            token: 0,
            deadline: self.deadline,
            batch_events: self.batch_events,
            topics: Vec::new(),
            acked: 0,
            confirmed: 0,
            log: LogPeek {
                context: ExtraContext { sharing: self.turns.trial_sharing(), ..ExtraContext::default() },
                ..LogPeek::default()
            },
        };
        async move {
            let connected = slot::connect(None, &*factory, &context, context.deadline).await;
            {
                let mut state = starts.state();
                state.is_trying = false;
                match &connected {
                    Ok(_) => (state.started_at, state.logged) = (Some(clock::mono()), None),
                    Err(trouble) => {
                        state.fail(policy);
                        state.log(&context.destination, &trouble.message);
                    }
                }
            }
            let Ok(mut sink) = connected else { return false };
            let _ = tokio::time::timeout(context.deadline, sink.close()).await;
            true
        }
    }

    /// Records in the lease whether these outcomes show that the handler cannot start, or that it runs.
    pub(super) fn report_start(&self, lease: &Lease, report: &StartFailureFlag, outcomes: &[Outcome]) {
        let Some(starts) = &self.shared.starts else { return };
        let Some(outcome) = outcomes.iter().find(|outcome| **outcome != Outcome::Deferred) else { return };
        let has_failed = matches!(
            outcome,
            Outcome::Unavailable(Unavailable {
                unsent: true,
                kind: UnavailableKind::Connect | UnavailableKind::Timeout,
                ..
            })
        );
        if has_failed {
            starts.state().fail(self.config.breaker);
        } else {
            starts.state().failures = 0;
        }
        if report.replace(Some(has_failed)) != Some(has_failed) {
            let holder = &self.claim.holder_json;
            let holder = if has_failed { holder_that_cannot_start(holder) } else { holder.clone() };
            let report = report.clone();
            self.writer.describe_holder(lease.clone(), holder, move || _ = report.replace(None));
        }
    }
}
