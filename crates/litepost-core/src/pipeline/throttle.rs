//! Distinguishes a destination that throttles one key from one that throttles every request.
//!
//! A throttled delivery opens the breaker, and other groups get a few early probes. A limit on the whole destination
//! refuses those too. If one is answered, the limit belongs to the throttled groups, which are set aside. Invariants:
//!
//! - When the breaker closes, a queued event that was throttled alone still waits as long as the destination has asked.
//! - At most [`EARLY_PROBES_PER_ANSWER`] early probes follow each answer. A failed one lengthens the pause like any
//!   other probe.
//! - While more than one request in five is throttled, a pause runs to its end before any group is probed.

use std::collections::{BTreeMap, VecDeque};

use super::slots::SentBatch;
use super::suspect::{BreakerEffect, UNANSWERED};
use super::types::{DeliveryOrder, LaneHealth};
use super::{EventRef, Pipeline};
use crate::{BreakerPolicy, ClockReading, Millis, Outcome, Rejection, Seq, Unavailable};

/// Early probes after an answer. `search.rs` keeps the last one for a group that arrives during the pause.
const EARLY_PROBES_PER_ANSWER: u32 = 3;
/// The debt that one throttled request adds. Each answered delivery subtracts 1.
const DEBT_PER_THROTTLED_REQUEST: u32 = 4;
/// The debt from which there are no early probes. A webhook's eight parallel requests stay below it.
const DEBT_MAX: u32 = 12 * DEBT_PER_THROTTLED_REQUEST;
/// How many recently throttled groups add no debt when they are throttled again.
const RECENT_GROUPS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct ThrottleState {
    /// The events that were throttled alone since the breaker opened. They are back in their queues.
    events: BTreeMap<Seq, ThrottledDelivery>,
    /// The queues whose batch was throttled as a whole since then.
    batches: Vec<(usize, DeliveryOrder)>,
    /// Whether early probes were allowed since the last answer.
    pub(super) has_granted_probes: bool,
    /// Rises with each throttled request and falls with each answer; see [`DEBT_PER_THROTTLED_REQUEST`].
    debt: u32,
    /// The hashes of the groups that were throttled last.
    recent_groups: VecDeque<u64>,
}

#[derive(Debug)]
struct ThrottledDelivery {
    slot_index: usize,
    /// The end of the pause that the destination has asked for.
    retry_at: Millis,
    message: String,
}

impl ThrottleState {
    /// Whether the destination has throttled a request recently.
    pub(super) fn is_recent(&self) -> bool {
        self.debt > 0
    }

    /// Records that the destination has answered a delivery, which reduces the debt from throttled requests.
    pub(super) fn record_answer(&mut self) {
        self.has_granted_probes = false;
        self.debt = self.debt.saturating_sub(1);
    }

    /// Adds a throttled request to `debt`, the measure of recent throttling. A group that was throttled recently is not
    /// counted again, because the limit may be its own. `group_hash` is `None` for a whole batch.
    fn add_debt(&mut self, group_hash: Option<u64>) {
        if group_hash.is_some_and(|hash| self.recent_groups.contains(&hash)) {
            return;
        }

        self.debt = (self.debt + DEBT_PER_THROTTLED_REQUEST).min(DEBT_MAX);

        self.recent_groups.extend(group_hash);
        if self.recent_groups.len() > RECENT_GROUPS_MAX {
            self.recent_groups.pop_front();
        }
    }
}

impl Pipeline {
    /// Records a throttled delivery, and returns its effect on the circuit breaker. A single event of a blocked group
    /// becomes a rejection in `outcomes` at once, so that its group backs off. See [`Pipeline::attribute_failure`] for
    /// other failures.
    pub(super) fn attribute_throttling(
        &mut self,
        slot_index: usize,
        delivery: &SentBatch,
        outcomes: &mut [Outcome],
        outage: Unavailable,
        now: ClockReading,
    ) -> BreakerEffect {
        let is_probe = self.breaker.is_probe(delivery.id);
        let mut breaker_effect = BreakerEffect::Destination;

        match (&delivery.events[..], delivery.order) {
            ([event], DeliveryOrder::OutOfOrder) => {
                outcomes[0] = self.throttled_outcome(event, &outage.message, outage.retry_after_ms);

                // If the group keeps failing while the destination is healthy, the event is to blame.
                let was_already_unavailable = self.was_set_aside(event);
                if was_already_unavailable && *self.breaker.health() == LaneHealth::Closed {
                    return BreakerEffect::Event;
                }

                self.throttle.add_debt(Some(self.grouping.hash(event)));
                breaker_effect = BreakerEffect::FailedProbe(outage.clone());
            }
            ([event], DeliveryOrder::InOrder) => {
                let group_hash = self.grouping.hash(event);
                let retry_at = now.mono.plus(outage.retry_after_ms.unwrap_or(0));
                let throttled_delivery = ThrottledDelivery { slot_index, retry_at, message: outage.message };

                self.throttle.events.insert(event.seq, throttled_delivery);
                self.throttle.add_debt(Some(group_hash));
                self.suspects.note_throttled(group_hash, event.seq);
            }
            (_, order) => {
                if !self.throttle.batches.contains(&(slot_index, order)) {
                    self.throttle.batches.push((slot_index, order));
                }
                let no_single_group = None;
                self.throttle.add_debt(no_single_group);
            }
        }
        self.suspects.throttled(is_probe);

        // Early probes send untried groups during the breaker's pause, to learn whether the rate limit applies to the
        // whole destination. If too many requests were throttled lately (`debt`), they wait for the regular probe.
        if !self.throttle.has_granted_probes {
            self.throttle.has_granted_probes = is_probe || self.throttle.debt < DEBT_MAX;
            self.suspects.early_probes = if self.throttle.has_granted_probes { EARLY_PROBES_PER_ANSWER } else { 0 };
            self.suspects.untried = true;
        }

        breaker_effect
    }

    /// The rejection for a throttled event: a hold, which blocks its group without costing an attempt. The delay starts
    /// as short as the breaker's, because rate limits are often brief, and grows with each hold.
    fn throttled_outcome(&self, event: &EventRef, message: &str, retry_after_ms: Option<i64>) -> Outcome {
        let hold_count = self.blocked.get(&self.group_of(event)).map_or(0, |entry| entry.holds);
        let backoff = BreakerPolicy { cap_ms: self.config.retry.longest_ms(), ..self.config.breaker };
        let max_jitter = 1.0;
        let delay_ms = backoff.pause_ms(hold_count.saturating_add(1), retry_after_ms, max_jitter).max(1);

        let error_code = UNANSWERED;
        Outcome::Rejected(Rejection { retry_after_ms: Some(delay_ms), ..Rejection::hold(error_code, message) })
    }

    /// Called after each answer. When a probe has closed the breaker, blocks the groups of the throttled events that
    /// must still wait. An early probe is another group's event, sent during the breaker's pause. Its success shows
    /// that the rate limit is specific to the throttled groups, so all of them are blocked then.
    pub(super) fn block_throttled_groups(&mut self, was_early_probe: bool, now: ClockReading) {
        if *self.breaker.health() != LaneHealth::Closed {
            return;
        }

        let throttled_batches = std::mem::take(&mut self.throttle.batches);
        for (slot_index, order) in throttled_batches.into_iter().filter(|_| was_early_probe) {
            // Continue with a single event, to find out which group of the batch is limited.
            self.slots[slot_index].narrow(order);
        }

        let throttled_events = std::mem::take(&mut self.throttle.events);
        for (seq, ThrottledDelivery { slot_index, retry_at, message }) in throttled_events {
            let remaining_ms = retry_at.since(now.mono);
            let must_wait = was_early_probe || remaining_ms > 0;
            if !must_wait {
                continue;
            }
            let Some(event) = self.slots[slot_index].queue.take(seq) else { continue };

            let group_hash = self.grouping.hash(&event);
            let rejection = self.throttled_outcome(&event, &message, Some(remaining_ms));
            self.suspects.forget(group_hash);

            // The group is blocked as if the destination had rejected an in-order delivery of the event.
            let mut ignored_outage = None;
            let mut no_jitter = || 0.0;
            self.in_order(slot_index, vec![event], vec![rejection], &mut ignored_outage, now, &mut no_jitter);
            self.slots[slot_index].queue.advance_group(group_hash);
        }
    }
}
