//! Distinguishes a destination that throttles one key from one that throttles every request.
//!
//! A throttled delivery opens the breaker, and other lines get a few early probes. A limit on the whole destination refuses those
//! too. If one is answered, the limit belongs to the throttled lines, which are set aside. Invariants:
//!
//! - When the breaker closes, a queued event that was throttled alone still waits as long as the destination has asked.
//! - At most [`PROBES`] early probes follow each answer. A failed one lengthens the pause like any other probe.
//! - While more than one request in five is throttled, a pause runs to its end before any line is probed.

use std::collections::{BTreeMap, VecDeque};

use super::slots::SentBatch;
use super::suspect::{BreakerEffect, UNANSWERED};
use super::types::{DeliveryOrder, LaneHealth};
use super::{EventRef, Pipeline};
use crate::{BreakerPolicy, ClockReading, Millis, Outcome, Rejection, Seq, Unavailable};

/// Early probes after an answer. `search.rs` keeps the last one for a line that arrives during the pause.
const PROBES: u32 = 3;
/// The debt that one throttled request adds. Each answered delivery subtracts 1.
const COST: u32 = 4;
/// The debt from which there are no early probes. A webhook's eight parallel requests stay below it.
const DEBT_MAX: u32 = 12 * COST;
/// How many recently throttled lines add no debt when they are throttled again.
const RECENT_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct ThrottleState {
    /// The events that were throttled alone since the breaker opened. They are back in their queues.
    events: BTreeMap<Seq, ThrottledDelivery>,
    /// The queues whose batch was throttled as a whole since then.
    batches: Vec<(usize, DeliveryOrder)>,
    /// Whether early probes were allowed since the last answer.
    pub(super) has_probed: bool,
    /// Rises with each throttled request and falls with each answer; see [`COST`].
    debt: u32,
    /// The hashes of the lines that were throttled last.
    recent: VecDeque<u64>,
}

#[derive(Debug)]
struct ThrottledDelivery {
    slot: usize,
    /// The end of the pause that the destination has asked for.
    until: Millis,
    message: String,
}

impl ThrottleState {
    /// The destination has answered a delivery.
    pub(super) fn answered(&mut self) {
        (self.has_probed, self.debt) = (false, self.debt.saturating_sub(1));
    }

    /// Adds the debt for a throttled request. `line` is the line's hash, or `None` for a whole batch.
    fn charge(&mut self, line: Option<u64>) {
        if line.is_some_and(|hash| self.recent.contains(&hash)) {
            return;
        }
        self.debt = (self.debt + COST).min(DEBT_MAX);
        self.recent.extend(line);
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_front();
        }
    }
}

impl Pipeline {
    /// As [`Pipeline::attribute_failure`], for a throttled delivery. An event of a blocked group is set aside at once.
    pub(super) fn attribute_throttling(
        &mut self,
        slot: usize,
        delivery: &SentBatch,
        outcomes: &mut [Outcome],
        trouble: Unavailable,
        now: ClockReading,
    ) -> BreakerEffect {
        let is_probe = self.breaker.is_probe(delivery.id);
        let mut blame = BreakerEffect::Destination;
        match (&delivery.events[..], delivery.order) {
            ([event], DeliveryOrder::OutOfOrder) => {
                outcomes[0] = self.throttled_outcome(event, &trouble.message, trouble.retry_after_ms);
                if self.was_set_aside(event) && *self.breaker.health() == LaneHealth::Closed {
                    return BreakerEffect::Event;
                }
                self.throttle.charge(Some(self.grouping.hash(event)));
                blame = BreakerEffect::FailedProbe(trouble.clone());
            }
            ([event], DeliveryOrder::InOrder) => {
                let (hash, until) = (self.grouping.hash(event), now.mono.plus(trouble.retry_after_ms.unwrap_or(0)));
                self.throttle.events.insert(event.seq, ThrottledDelivery { slot, until, message: trouble.message });
                self.throttle.charge(Some(hash));
                self.suspects.note_throttled(hash, event.seq);
            }
            (_, order) => {
                if !self.throttle.batches.contains(&(slot, order)) {
                    self.throttle.batches.push((slot, order));
                }
                self.throttle.charge(None);
            }
        }
        self.suspects.throttled(is_probe);
        if !self.throttle.has_probed {
            self.throttle.has_probed = is_probe || self.throttle.debt < DEBT_MAX;
            self.suspects.early_probes = if self.throttle.has_probed { PROBES } else { 0 };
            self.suspects.untried = true;
        }
        blame
    }

    /// The rejection that sets an event aside. The delay starts as short as the breaker's, because rate limits are often brief.
    fn throttled_outcome(&self, event: &EventRef, message: &str, retry_after_ms: Option<i64>) -> Outcome {
        let holds = self.blocked.get(&self.group_of(event)).map_or(0, |entry| entry.holds);
        let backoff = BreakerPolicy { cap_ms: self.config.retry.longest_ms(), ..self.config.breaker };
        let retry_after_ms = Some(backoff.pause_ms(holds.saturating_add(1), retry_after_ms, 1.0).max(1));
        Outcome::Rejected(Rejection { retry_after_ms, ..Rejection::hold(UNANSWERED, message) })
    }

    /// Called after each answer. When a probe has closed the breaker, it sets aside the throttled events that must still wait, and
    /// after an early probe all of them.
    pub(super) fn set_throttled_aside(&mut self, was_early_probe: bool, now: ClockReading) {
        if *self.breaker.health() != LaneHealth::Closed {
            return;
        }
        for (slot, order) in std::mem::take(&mut self.throttle.batches).into_iter().filter(|_| was_early_probe) {
            self.slots[slot].narrow(order);
        }
        for (seq, ThrottledDelivery { slot, until, message }) in std::mem::take(&mut self.throttle.events) {
            let left_ms = until.since(now.mono);
            let queue = &mut self.slots[slot].queue;
            let at = queue.with_offsets().find(|(_, event)| event.seq == seq).map(|(at, _)| at);
            let Some(event) = at.filter(|_| was_early_probe || left_ms > 0).and_then(|at| queue.remove(at)) else {
                continue;
            };
            let (hash, outcome) = (self.grouping.hash(&event), self.throttled_outcome(&event, &message, Some(left_ms)));
            self.suspects.forget(hash);
            self.in_order(slot, vec![event], vec![outcome], &mut None, now, &mut || 0.0);
            self.slots[slot].queue.advance_group(hash);
        }
    }
}
