//! The answers for jobs that have options: their own retries, and events whose work a unique job's run has done.
//!
//! Invariant: options hold only for the answer that brings them, so a release that cannot run a job gets the destination's retries.

use super::Pipeline;
use super::types::DeliveryId;
use crate::{ClockReading, Event, JobOptions, Ordering, Outcome, fnv1a};

impl Pipeline {
    /// As [`Pipeline::outcomes`], for a delivery of one job.
    #[doc(hidden)]
    pub fn job_outcomes(
        &mut self,
        id: DeliveryId,
        outcomes: Vec<Outcome>,
        options: JobOptions,
        now: ClockReading,
        chance: &mut dyn FnMut() -> f64,
    ) {
        self.answered_job = options;
        self.outcomes(id, outcomes, now, chance);
        self.answered_job = JobOptions::default();
    }

    /// Counts a delivery's events as delivered, because another call has done their work. That says nothing about the
    /// destination's health.
    #[doc(hidden)]
    pub fn delivered_without_call(&mut self, id: DeliveryId, now: ClockReading, chance: &mut dyn FnMut() -> f64) {
        let seqs: Vec<_> = self.in_flight_events(id).iter().map(|event| event.seq).collect();

        self.screened.counts_as_delivered = true;
        self.screened_outcomes(id, vec![Outcome::Delivered; seqs.len()], seqs, now, chance);
        self.screened.counts_as_delivered = false;
    }

    /// The hash of the topic that orders the event, or else of its key. Unlike its ordering group, this ignores a delay.
    #[doc(hidden)]
    #[must_use]
    pub fn ordering_key_hash(&self, event: &Event) -> Option<u64> {
        let is_ordered_by_topic = match self.grouping.ordering {
            Ordering::Strict => true,
            Ordering::Key => event.key.is_none() && !self.grouping.orders_only_keyed,
            Ordering::None => false,
        };

        let name = if is_ordered_by_topic { Some(&*event.topic) } else { event.key.as_deref() };
        name.map(|name| fnv1a(name.as_bytes()))
    }
}
