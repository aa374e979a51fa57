//! Passes what a pipeline knows of an outage to the next pipeline of the same lane.
//!
//! Invariant: it holds no event, and affects only when and in which order groups are probed.

use super::Pipeline;
use super::breaker::CircuitBreaker;
use super::suspect::OutageSuspects;
use super::throttle::ThrottleState;
use super::types::LaneHealth;
use crate::Millis;

/// The breaker of a stopped pipeline, and the events that it suspected.
#[derive(Debug)]
pub struct PipelineBackoff {
    breaker: CircuitBreaker,
    suspects: OutageSuspects,
    throttle: ThrottleState,
}

impl PipelineBackoff {
    /// The end of the breaker's pause; `None` if it is closed.
    #[must_use]
    pub fn until(&self) -> Option<Millis> {
        match self.breaker.health() {
            LaneHealth::Open { until, .. } => Some(*until),
            _ => None,
        }
    }

    /// Changes the end of the pause, if there is one.
    pub fn set_until(&mut self, until: Millis) {
        self.breaker.set_until(until);
    }

    /// Whether an event of an untried group would be sent during the pause.
    #[must_use]
    pub fn has_early_probes(&self) -> bool {
        self.suspects.early_probes > 0
    }
}

impl Pipeline {
    /// Ends the pipeline and returns its backoff state. `None` if there is no outage, and no event is suspected of one.
    #[doc(hidden)]
    #[must_use]
    pub fn into_backoff(self) -> Option<PipelineBackoff> {
        let Self { mut breaker, suspects, throttle, .. } = self;
        breaker.abandon_probes();

        let has_outage = *breaker.health() != LaneHealth::Closed;
        (has_outage || !suspects.is_empty()).then_some(PipelineBackoff { breaker, suspects, throttle })
    }

    /// Continues the backoff of an earlier pipeline with the same configuration. To be called before the first poll.
    #[doc(hidden)]
    pub fn resume_backoff(&mut self, PipelineBackoff { breaker, suspects, throttle }: PipelineBackoff) {
        self.breaker = breaker;
        self.throttle = throttle;
        self.suspects.resume(suspects);
    }

    /// Whether the breaker is open and allows no request at `now`, not even an early probe of a newly read event.
    #[doc(hidden)]
    #[must_use]
    pub fn is_pausing(&self, now: Millis) -> bool {
        self.suspects.early_probes == 0
            && matches!(self.breaker.health(), LaneHealth::Open { until, .. } if now < *until)
    }
}
