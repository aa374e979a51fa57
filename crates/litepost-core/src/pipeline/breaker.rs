//! The breaker of one destination: when it may be tried, and what it looks like from outside.
//!
//! Called by the pipeline with every answer of the sink. Invariant: unless it is closed, only probes are
//! delivered, one at a time.

use super::types::{DeliveryId, Health};
use crate::{BreakerPolicy, Millis, Unavailable};

#[derive(Debug)]
pub(super) struct Breaker {
    policy: BreakerPolicy,
    health: Health,
    failures: u32,
    probe: Option<DeliveryId>,
}

/// What may be delivered now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permit {
    /// As much as there is.
    All,
    /// One delivery of one event.
    Probe,
    /// Nothing before this time.
    NotBefore(Millis),
    /// Nothing until an answer arrives.
    Never,
}

impl Breaker {
    pub(super) fn new(policy: BreakerPolicy) -> Self {
        Self { policy, health: Health::Closed, failures: 0, probe: None }
    }

    pub(super) fn health(&self) -> &Health {
        &self.health
    }

    pub(super) fn permit(&self, now: Millis) -> Permit {
        match self.health {
            Health::Closed => Permit::All,
            Health::Open { .. } if self.probe.is_some() => Permit::Never,
            Health::Open { until, .. } if now < until => Permit::NotBefore(until),
            Health::Open { .. } => Permit::Probe,
            // A hole in the log ends reading, not the delivery of what was read before it: see `Pipeline::health`.
            Health::HalfOpen { .. } | Health::Stalled { .. } => Permit::Never,
        }
    }

    /// The probe has left.
    pub(super) fn probing(&mut self, id: DeliveryId) {
        if let Health::Open { error, .. } = &self.health {
            self.health = Health::HalfOpen { error: error.clone() };
            self.probe = Some(id);
        }
    }

    /// A probe has left before the pause is over. If it fails, the pause goes on unchanged.
    pub(super) fn probing_early(&mut self, id: DeliveryId) {
        self.probe = Some(id);
    }

    /// The destination was asked for its watermark.
    pub(super) fn opened(&mut self, unavailable: Option<&Unavailable>, now: Millis, chance: f64) {
        match unavailable {
            None => {
                self.failures = 0;
                self.health = Health::Closed;
            }
            Some(trouble) => self.open(trouble, now, chance),
        }
    }

    fn open(&mut self, trouble: &Unavailable, now: Millis, chance: f64) {
        self.failures = self.failures.saturating_add(1);
        let pause = self.policy.pause_ms(self.failures, trouble.retry_after_ms, chance);
        self.health = Health::Open { until: now.plus(pause), kind: trouble.kind, error: trouble.message.clone() };
    }

    /// Called once per answered delivery.
    pub(super) fn answered(&mut self, id: DeliveryId, unavailable: Option<&Unavailable>, now: Millis, chance: f64) {
        let was_probe = self.probe == Some(id);
        if was_probe {
            self.probe = None;
        }
        match (unavailable, &self.health) {
            (Some(trouble), Health::Open { .. }) if was_probe && trouble.retry_after_ms.is_some() => {
                self.open(trouble, now, chance);
            }
            // Several slots run into the same outage: it counts once.
            (Some(_), Health::Open { .. }) => {}
            (Some(_), Health::HalfOpen { .. }) if !was_probe => {}
            (Some(trouble), _) => self.open(trouble, now, chance),
            (None, Health::HalfOpen { .. } | Health::Open { .. }) if was_probe => {
                self.failures = 0;
                self.health = Health::Closed;
            }
            // While it is closed there are no failures to forget, and an answer from before the outage says nothing.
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
        let mut breaker = Breaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        let [first, second, third] = [DeliveryId(1), DeliveryId(2), DeliveryId(3)];
        breaker.answered(first, Some(&trouble()), Millis(0), 1.0);
        assert_eq!(breaker.permit(Millis(99)), Permit::NotBefore(Millis(100)));
        assert_eq!(breaker.permit(Millis(100)), Permit::Probe);
        breaker.probing(second);
        assert_eq!(breaker.permit(Millis(100)), Permit::Never, "one probe at a time");
        breaker.answered(second, Some(&trouble()), Millis(100), 1.0);
        assert_eq!(breaker.permit(Millis(299)), Permit::NotBefore(Millis(300)), "the pause doubles");
        breaker.probing(third);
        breaker.answered(third, None, Millis(300), 1.0);
        assert_eq!(breaker.permit(Millis(300)), Permit::All);
    }

    #[test]
    fn while_a_probe_is_under_way_only_its_answer_counts() {
        let mut breaker = Breaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        let [late, probe] = [DeliveryId(1), DeliveryId(2)];
        breaker.answered(DeliveryId(0), Some(&trouble()), Millis(0), 1.0);
        breaker.probing(probe);
        for answer in [None, Some(&trouble())] {
            breaker.answered(late, answer, Millis(100), 1.0);
            assert_eq!(breaker.permit(Millis(5_000)), Permit::Never);
        }
        breaker.answered(probe, None, Millis(100), 1.0);
        assert_eq!(breaker.permit(Millis(100)), Permit::All);
    }

    #[test]
    fn one_outage_seen_by_many_slots_counts_once() {
        let mut breaker = Breaker::new(BreakerPolicy { first_ms: 100, cap_ms: 1_000 });
        for id in 0..8 {
            breaker.answered(DeliveryId(id), Some(&trouble()), Millis(0), 1.0);
        }
        assert_eq!(breaker.permit(Millis(0)), Permit::NotBefore(Millis(100)));
    }
}
