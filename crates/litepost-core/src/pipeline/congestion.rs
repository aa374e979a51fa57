//! Limits the bytes in flight to what a slow or unreliable link carries.
//!
//! It works like TCP's congestion window (RFC 5681). A timeout or a dropped connection lowers the limit, and each answer raises it. The
//! limit bounds both the size of a batch and the number of deliveries in flight. Invariants:
//!
//! - A single event may always be sent when nothing is in flight.
//! - After events have failed together, the next probe has the link to itself.

use std::fmt::Write as _;

use super::Pipeline;
use super::breaker::HUNG_MS;
use super::slots::SentBatch;
use super::types::DeliveryId;
use crate::{EventRef, Millis, Outcome, Unavailable, UnavailableKind};

/// An answer raises the limit by what the link has carried in this time, so a round takes about this much longer than the last.
const GROWTH_STEP_MS: usize = 2_000;
/// An answer raises the limit by at most this multiple of its bytes.
const GROWTH_FACTOR_MAX: usize = 2;
/// A smaller event takes less than the default timeout even at 2,400 bit/s.
const LARGE_EVENT_BYTES: usize = 8 << 10;

/// A lane's estimate of its link's capacity. Sizes are event weights.
#[derive(Debug, Default)]
pub(super) struct CongestionControl {
    is_disabled: bool,
    /// The most bytes in flight; `None` until a delivery has failed.
    limit_bytes: Option<usize>,
    /// The most bytes in flight with which a delivery has succeeded since the limit was lowered.
    max_successful_load_bytes: usize,
    in_flight_bytes: usize,
    last_sent_id: u64,
    /// Deliveries up to this id were in flight when the limit was lowered. Their failures do not lower it again.
    lowered_at_id: u64,
    /// Whether the last failure was of several events. Otherwise that event may hang, and other probes need not wait for it.
    last_failure_was_shared: bool,
    /// The number of deliveries that were slow or have failed.
    slow_or_failed_count: u64,
    /// The id and the bytes of the last delivery that was answered quickly.
    last_quick_delivery: (u64, usize),
}

/// A delivery's use of the link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLoad {
    delivery_bytes: usize,
    /// The bytes that were in flight when it was sent.
    other_bytes: usize,
    /// [`CongestionControl::slow_or_failed_count`] at that time.
    slow_or_failed_count: u64,
}

impl CongestionControl {
    pub(super) fn is_limiting(&self) -> bool {
        self.limit_bytes.is_some()
    }

    /// The bytes that may be sent now.
    pub(super) fn available_bytes(&self) -> usize {
        self.limit_bytes.map_or(usize::MAX, |limit| limit.saturating_sub(self.in_flight_bytes))
    }

    /// Whether a delivery that begins with `event` may be sent now.
    pub(super) fn admits(&self, event: &EventRef) -> bool {
        self.in_flight_bytes == 0 || event.weight() <= self.available_bytes()
    }

    /// Whether a probe may be sent now. After several events have failed together, it needs the link to itself.
    pub(super) fn admits_probe(&self) -> bool {
        self.in_flight_bytes == 0 || !self.last_failure_was_shared
    }

    /// Counts a delivery as in flight, and returns the load with which it starts.
    pub(super) fn record_send(&mut self, id: DeliveryId, events: &[EventRef]) -> LinkLoad {
        let delivery_bytes = events.iter().map(|event| event.weight()).sum();
        let load = LinkLoad {
            delivery_bytes,
            other_bytes: self.in_flight_bytes,
            slow_or_failed_count: self.slow_or_failed_count,
        };

        self.in_flight_bytes += load.delivery_bytes;
        self.last_sent_id = id.0;
        load
    }

    /// Raises or lowers the limit on bytes in flight; called once per answered delivery. Adds a note to the error of a
    /// large event that has failed alone.
    pub(super) fn record_outcomes(&mut self, delivery: &SentBatch, outcomes: &mut [Outcome], now: Millis) {
        let LinkLoad { delivery_bytes, other_bytes, slow_or_failed_count: slow_or_failed_at_send } = delivery.load;
        let load_bytes = self.in_flight_bytes.max(delivery_bytes + other_bytes);
        self.in_flight_bytes -= delivery_bytes;
        if self.is_disabled {
            return;
        }

        // Quick deliveries take little of the link, so this one counts as alone unless a slow or failed one has ended
        // since it was sent. If several single events fail together, the second one therefore lowers the limit.
        let is_alone = slow_or_failed_at_send == self.slow_or_failed_count;
        let (last_quick_id, last_quick_bytes) = self.last_quick_delivery;
        let is_overtaken = last_quick_id > delivery.id.0 && last_quick_bytes >= delivery_bytes / 2;
        let elapsed_ms = now.since(delivery.sent_at);
        let is_slow = elapsed_ms >= HUNG_MS;

        let mut answered_bytes = 0;
        let mut has_link_failure = false;
        for (event, outcome) in delivery.events.iter().zip(&*outcomes) {
            match outcome {
                Outcome::Delivered | Outcome::Rejected(_) => answered_bytes += event.weight(),
                Outcome::Unavailable(outage) => has_link_failure |= can_be_congestion(outage, is_alone),
                Outcome::Deferred => {}
            }
        }

        let was_sent_after_lowering = delivery.id.0 > self.lowered_at_id;
        if answered_bytes > 0 && was_sent_after_lowering {
            self.max_successful_load_bytes = self.max_successful_load_bytes.max(other_bytes + answered_bytes);
        }
        if is_slow || has_link_failure {
            self.slow_or_failed_count += 1;
        } else if answered_bytes > 0 {
            self.last_quick_delivery = (delivery.id.0, answered_bytes);
        }

        match (&delivery.events[..], outcomes) {
            _ if !has_link_failure => self.raise_limit(answered_bytes, elapsed_ms),
            // The link has carried a similar event meanwhile, so this one hangs at the destination.
            ([_], _) if is_overtaken => {}
            ([event], [Outcome::Unavailable(outage)]) if is_alone => {
                self.last_failure_was_shared = false;
                if delivery_bytes >= LARGE_EVENT_BYTES && is_slow && self.in_flight_bytes == 0 {
                    append_size_hint(event, outage);
                }
            }
            // A delivery that was sent under the old limit does not lower the new one.
            _ if was_sent_after_lowering => self.lower_limit(load_bytes),
            _ => {}
        }
    }

    /// Sets the limit to half of the load that has failed, or, if that is less, to the largest load that has succeeded
    /// since the limit was last lowered.
    fn lower_limit(&mut self, failed_load_bytes: usize) {
        self.limit_bytes = Some(self.max_successful_load_bytes.min(failed_load_bytes / 2));
        self.max_successful_load_bytes = 0;
        self.lowered_at_id = self.last_sent_id;
        self.last_failure_was_shared = true;
    }

    /// Raises the limit, if there is one, by the bytes that the link carries in [`GROWTH_STEP_MS`] at the measured
    /// rate.
    fn raise_limit(&mut self, answered_bytes: usize, elapsed_ms: i64) {
        let Some(limit_bytes) = &mut self.limit_bytes else { return };

        // The lower bound caps the growth after a very quick answer.
        let elapsed_ms = usize::try_from(elapsed_ms).unwrap_or(0).max(GROWTH_STEP_MS / GROWTH_FACTOR_MAX);
        let growth_bytes = answered_bytes.saturating_mul(GROWTH_STEP_MS) / elapsed_ms;
        *limit_bytes = answered_bytes.max(*limit_bytes).saturating_add(growth_bytes);
    }
}

/// Whether an overloaded link can explain the outage. `is_alone` means that no other delivery competed for the link.
fn can_be_congestion(outage: &Unavailable, is_alone: bool) -> bool {
    match outage.kind {
        // If nothing was sent, only other deliveries can have filled the link.
        UnavailableKind::Timeout => !(outage.unsent && is_alone),
        // A connection that broke during the delivery counts, but not one that was refused.
        UnavailableKind::Connect => !outage.unsent,
        _ => false,
    }
}

fn append_size_hint(event: &EventRef, outage: &mut Unavailable) {
    let seq = event.seq;
    let bytes = event.payload.bytes().len();

    // Writing into a String cannot fail.
    let _ = write!(
        outage.message,
        "; event {seq} ({bytes} bytes) was sent alone and may be too large for the timeout on this link; it stays pending"
    );
}

impl Pipeline {
    /// Keeps the configured batch size and concurrency after timeouts, for a destination to which events are not sent over a link.
    #[doc(hidden)]
    pub fn ignore_congestion(&mut self) {
        self.congestion.is_disabled = true;
    }
}
