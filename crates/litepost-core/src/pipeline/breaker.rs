//! The circuit breaker of one destination: when it may be tried, and the health that is reported for it.
//!
//! Invariant: unless the breaker is closed, only probes are sent: one at a time, or one a second where a slow call must not delay others.

use super::suspect::is_throttled;
use super::types::{DeliveryId, LaneHealth};
use crate::{BreakerPolicy, Millis, Unavailable};

/// A call that takes this long is slow.
pub(super) const HUNG_MS: i64 = 1_000;

#[derive(Debug)]
pub(super) struct CircuitBreaker {
    policy: BreakerPolicy,
    health: LaneHealth,
    failures: u32,
    /// The probes in flight, oldest first.
    probes: Vec<BreakerProbe>,
    /// Whether another probe may follow one that hangs.
    pub(super) overlaps_probes: bool,
}

#[derive(Debug)]
struct BreakerProbe {
    id: DeliveryId,
    sent_at: Millis,
    is_early: bool,
}

/// What may be delivered now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BreakerPermit {
    /// Any delivery.
    All,
    /// One delivery of one event.
    Probe,
    /// Nothing before this time.
    NotBefore(Millis),
    /// Nothing until an answer arrives.
    Never,
}

impl CircuitBreaker {
    pub(super) fn new(policy: BreakerPolicy) -> Self {
        Self { policy, health: LaneHealth::Closed, failures: 0, probes: Vec::new(), overlaps_probes: false }
    }

    pub(super) fn health(&self) -> &LaneHealth {
        &self.health
    }

    pub(super) fn permit(&self, now: Millis) -> BreakerPermit {
        match (&self.health, self.busy_until(now)) {
            (LaneHealth::Closed, _) => BreakerPermit::All,
            (_, Some(until)) if self.overlaps_probes => BreakerPermit::NotBefore(until),
            // A gap in the log stops reading, but the events before it are still delivered: see `Pipeline::health`.
            (_, Some(_)) | (LaneHealth::Stalled { .. }, _) => BreakerPermit::Never,
            (&LaneHealth::Open { until, .. }, _) if now < until => BreakerPermit::NotBefore(until),
            (LaneHealth::Open { .. } | LaneHealth::HalfOpen { .. }, _) => BreakerPermit::Probe,
        }
    }

    /// While a probe in flight excludes others, the time from which it counts as hung.
    fn busy_until(&self, now: Millis) -> Option<Millis> {
        self.probes.last().map(|probe| probe.sent_at.plus(HUNG_MS)).filter(|at| !self.overlaps_probes || now < *at)
    }

    /// Whether the breaker is pausing, and an early probe may be sent.
    pub(super) fn allows_early_probe(&self, now: Millis) -> bool {
        matches!(self.health, LaneHealth::Open { until, .. } if now < until) && self.busy_until(now).is_none()
    }

    pub(super) fn is_probe(&self, id: DeliveryId) -> bool {
        self.probes.iter().any(|probe| probe.id == id)
    }

    pub(super) fn is_early_probe(&self, id: DeliveryId) -> bool {
        self.probes.iter().any(|probe| probe.id == id && probe.is_early)
    }

    /// Records that a probe was sent. If an early one fails, the pause continues unchanged.
    pub(super) fn probing(&mut self, id: DeliveryId, is_early: bool, now: Millis) {
        if let (LaneHealth::Open { error, .. }, false) = (&self.health, is_early) {
            self.health = LaneHealth::HalfOpen { error: error.clone() };
        }
        self.probes.push(BreakerProbe { id, sent_at: now, is_early });
    }

    fn take_probe(&mut self, id: DeliveryId) -> Option<BreakerProbe> {
        Some(self.probes.remove(self.probes.iter().position(|probe| probe.id == id)?))
    }

    /// A delivery did not reach the destination. If it was the only probe, another one is due.
    pub(super) fn unsent(&mut self, id: DeliveryId, now: Millis) {
        self.take_probe(id);
        if let (LaneHealth::HalfOpen { error }, true) = (&self.health, self.probes.is_empty()) {
            self.health = LaneHealth::Open { until: now, error: error.clone() };
        }
    }

    /// Forgets the probes in flight. Another one is then due.
    pub(super) fn abandon_probes(&mut self) {
        while let Some(&BreakerProbe { id, sent_at, .. }) = self.probes.last() {
            self.unsent(id, sent_at);
        }
    }

    pub(super) fn set_until(&mut self, at: Millis) {
        if let LaneHealth::Open { until, .. } = &mut self.health {
            *until = at;
        }
    }

    /// Records the result of asking the destination for its watermark.
    pub(super) fn opened(&mut self, unavailable: Option<&Unavailable>, now: Millis, chance: f64) {
        match unavailable {
            None => {
                self.failures = 0;
                self.health = LaneHealth::Closed;
            }
            Some(trouble) => self.open(trouble, now, chance),
        }
    }

    fn open(&mut self, trouble: &Unavailable, now: Millis, chance: f64) {
        self.failures = self.failures.saturating_add(1);
        let pause = self.policy.pause_ms(self.failures, trouble.retry_after_ms, chance);
        let until = match self.health {
            // An early probe must not shorten the pause that the destination has asked for.
            LaneHealth::Open { until, .. } if is_throttled(trouble) => until.max(now.plus(pause)),
            _ => now.plus(pause),
        };
        self.health = LaneHealth::Open { until, error: trouble.clone() };
    }

    /// Called once per answered delivery.
    pub(super) fn answered(&mut self, id: DeliveryId, unavailable: Option<&Unavailable>, now: Millis, chance: f64) {
        let probe = self.take_probe(id);
        match (unavailable, &self.health) {
            (Some(trouble), _) if probe.is_some() && (trouble.retry_after_ms.is_some() || is_throttled(trouble)) => {
                self.open(trouble, now, chance);
            }
            // Several slots run into the same outage: it counts once.
            (Some(_), LaneHealth::Open { .. }) => {}
            (Some(_), LaneHealth::HalfOpen { .. }) if probe.as_ref().is_none_or(|probe| probe.is_early) => {}
            (Some(trouble), _) => self.open(trouble, now, chance),
            (None, LaneHealth::HalfOpen { .. } | LaneHealth::Open { .. }) if probe.is_some() => {
                (self.failures, self.health) = (0, LaneHealth::Closed);
                self.probes.clear();
            }
            // A closed breaker has no failures to reset, and a success of a delivery from before the outage proves nothing.
            (None, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UnavailableKind;

    fn trouble() -> Unavailable {
        Unavailable::new(UnavailableKind::Connect, "refused")
    }

    #[test]
    fn opens_probes_and_closes() {
        let mut breaker = CircuitBreaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        let [first, second, third] = [DeliveryId(1), DeliveryId(2), DeliveryId(3)];
        breaker.answered(first, Some(&trouble()), Millis(0), 1.0);
        assert_eq!(breaker.permit(Millis(99)), BreakerPermit::NotBefore(Millis(100)));
        assert_eq!(breaker.permit(Millis(100)), BreakerPermit::Probe);
        breaker.probing(second, false, Millis(100));
        assert_eq!(breaker.permit(Millis(100)), BreakerPermit::Never, "one probe at a time");
        breaker.answered(second, Some(&trouble()), Millis(100), 1.0);
        assert_eq!(breaker.permit(Millis(299)), BreakerPermit::NotBefore(Millis(300)), "the pause doubles");
        breaker.probing(third, false, Millis(100));
        breaker.answered(third, None, Millis(300), 1.0);
        assert_eq!(breaker.permit(Millis(300)), BreakerPermit::All);
    }

    #[test]
    fn while_a_probe_is_under_way_only_its_answer_counts() {
        let mut breaker = CircuitBreaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        let [late, probe] = [DeliveryId(1), DeliveryId(2)];
        breaker.answered(DeliveryId(0), Some(&trouble()), Millis(0), 1.0);
        breaker.probing(probe, false, Millis(100));
        for answer in [None, Some(&trouble())] {
            breaker.answered(late, answer, Millis(100), 1.0);
            assert_eq!(breaker.permit(Millis(5_000)), BreakerPermit::Never);
        }
        breaker.answered(probe, None, Millis(100), 1.0);
        assert_eq!(breaker.permit(Millis(100)), BreakerPermit::All);
    }

    #[test]
    fn one_outage_seen_by_many_slots_counts_once() {
        let mut breaker = CircuitBreaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        for id in 0..8 {
            breaker.answered(DeliveryId(id), Some(&trouble()), Millis(0), 1.0);
        }
        assert_eq!(breaker.permit(Millis(0)), BreakerPermit::NotBefore(Millis(100)));
    }
}
