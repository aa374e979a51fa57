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
const STEP_MS: usize = 2_000;
/// An answer raises the limit by at most this multiple of its bytes.
const GROWTH_MAX: usize = 2;
/// A smaller event takes less than the default timeout even at 2,400 bit/s.
const LARGE_EVENT_BYTES: usize = 8 << 10;

/// A lane's estimate of its link's capacity. Sizes are event weights.
#[derive(Debug, Default)]
pub(super) struct CongestionControl {
    is_ignored: bool,
    /// The most bytes in flight; `None` until a delivery has failed.
    limit: Option<usize>,
    /// The most bytes in flight with which a delivery has succeeded since the limit was lowered.
    proven: usize,
    in_flight: usize,
    last_sent: u64,
    /// Deliveries up to this id were in flight when the limit was lowered. Their failures do not lower it again.
    lowered_at: u64,
    /// Whether the last failure was of several events. Otherwise that event may hang, and other probes need not wait for it.
    is_crowded: bool,
    /// The number of deliveries that were slow or have failed.
    strained: u64,
    /// The id and the bytes of the last delivery that was answered quickly.
    last_quick: (u64, usize),
}

/// A delivery's use of the link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLoad {
    own: usize,
    /// The bytes that were in flight when it was sent.
    others: usize,
    /// [`CongestionControl::strained`] at that time.
    strained: u64,
}

impl CongestionControl {
    pub(super) fn is_limiting(&self) -> bool {
        self.limit.is_some()
    }

    /// The bytes that may be sent now.
    pub(super) fn room(&self) -> usize {
        self.limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.in_flight))
    }

    /// Whether a delivery that begins with `event` may be sent now.
    pub(super) fn admits(&self, event: &EventRef) -> bool {
        self.in_flight == 0 || event.weight() <= self.room()
    }

    pub(super) fn admits_probe(&self) -> bool {
        self.in_flight == 0 || !self.is_crowded
    }

    pub(super) fn sent(&mut self, id: DeliveryId, events: &[EventRef]) -> LinkLoad {
        let own = events.iter().map(|event| event.weight()).sum();
        let load = LinkLoad { own, others: self.in_flight, strained: self.strained };
        self.in_flight += load.own;
        self.last_sent = id.0;
        load
    }

    /// Called once per answered delivery. Adds a note to the error of a large event that has failed alone.
    pub(super) fn answered(&mut self, delivery: &SentBatch, outcomes: &mut [Outcome], now: Millis) {
        let LinkLoad { own, others, strained } = delivery.load;
        let load = self.in_flight.max(own + others);
        self.in_flight -= own;
        if self.is_ignored {
            return;
        }
        // Quick deliveries take little of the link. Of several that fail together, the second one lowers the limit.
        let is_alone = strained == self.strained;
        let is_overtaken = self.last_quick.0 > delivery.id.0 && self.last_quick.1 >= own / 2;
        let took_ms = now.since(delivery.sent_at);
        let is_slow = took_ms >= HUNG_MS;
        let (mut answered, mut has_failed) = (0, false);
        for (event, outcome) in delivery.events.iter().zip(&*outcomes) {
            match outcome {
                Outcome::Delivered | Outcome::Rejected(_) => answered += event.weight(),
                Outcome::Unavailable(trouble) => has_failed |= can_be_congestion(trouble, is_alone),
                Outcome::Deferred => {}
            }
        }
        let is_current = delivery.id.0 > self.lowered_at;
        if answered > 0 && is_current {
            self.proven = self.proven.max(others + answered);
        }
        if is_slow || has_failed {
            self.strained += 1;
        } else if answered > 0 {
            self.last_quick = (delivery.id.0, answered);
        }
        match (&delivery.events[..], outcomes) {
            _ if !has_failed => self.raise(answered, took_ms),
            // The link has carried a similar event meanwhile, so this one hangs at the destination.
            ([_], _) if is_overtaken => {}
            ([event], [Outcome::Unavailable(trouble)]) if is_alone => {
                self.is_crowded = false;
                if own >= LARGE_EVENT_BYTES && is_slow && self.in_flight == 0 {
                    note_size(event, trouble);
                }
            }
            _ if is_current => self.lower(load),
            _ => {}
        }
    }

    fn lower(&mut self, load: usize) {
        self.limit = Some(std::mem::take(&mut self.proven).min(load / 2));
        (self.lowered_at, self.is_crowded) = (self.last_sent, true);
    }

    fn raise(&mut self, answered: usize, took_ms: i64) {
        let Some(limit) = &mut self.limit else { return };
        let took_ms = usize::try_from(took_ms).unwrap_or(0).max(STEP_MS / GROWTH_MAX);
        *limit = answered.max(*limit).saturating_add(answered.saturating_mul(STEP_MS) / took_ms);
    }
}

/// A connection that cannot be made has nothing to do with the load, unless other deliveries fill the link.
fn can_be_congestion(trouble: &Unavailable, is_alone: bool) -> bool {
    match trouble.kind {
        UnavailableKind::Timeout => !(trouble.unsent && is_alone),
        UnavailableKind::Connect => !trouble.unsent,
        _ => false,
    }
}

fn note_size(event: &EventRef, trouble: &mut Unavailable) {
    let (seq, bytes) = (event.seq, event.payload.bytes().len());
    // Writing into a String cannot fail.
    let _ = write!(
        trouble.message,
        "; event {seq} ({bytes} bytes) was sent alone and may be too large for the timeout on this link; it stays pending"
    );
}

impl Pipeline {
    /// Keeps the configured batch size and concurrency after timeouts, for a destination to which events are not sent over a link.
    #[doc(hidden)]
    pub fn ignore_congestion(&mut self) {
        self.congestion.is_ignored = true;
    }
}
