//! Distinguishes an event that makes its destination fail from a destination that is down.
//!
//! A receiver that answers 500 to one payload looks like an outage, and would hold up every other event. This module
//! sees every outcome, and `search.rs` chooses the next event to try from the state kept here. Invariants:
//!
//! - An event is set aside only when it failed alone, another event was answered, and it failed alone again. That costs
//!   no attempt. An outage therefore sets aside only events that were suspects before it began.
//! - A failure leaves the breaker closed only if an earlier answer earned [`OutageSuspects::credit`], or an answer arrived meanwhile.
//! - While the breaker is open, each pause allows at most [`EARLY_PROBES`] extra requests, each to an untried line or to a
//!   suspect whose own backoff is over.

use std::collections::HashMap;

use super::breaker::HUNG_MS;
use super::slots::SentBatch;
use super::types::{BlockedGroup, BlockedState, DeliveryOrder, LaneHealth};
use super::{EventRef, Pipeline};
use crate::{ClockReading, HintScope, Millis, Outcome, Rejection, Seq, Unavailable, UnavailableKind};

/// Failures of single events before other lines are tried, unless an event has been to blame before.
const FAILURES_BEFORE_SEARCH: u32 = 3;
/// Untried lines that are probed during one pause of the breaker.
const EARLY_PROBES: u32 = 8;
/// Failures in a row that are tolerated after an answer, once an event is under suspicion.
const CREDIT_MIN: usize = 8;
/// The most such failures that are tolerated, however many lines are known to fail.
const CREDIT_MAX: usize = 256;
/// The error code of a line that was set aside.
pub(super) const UNANSWERED: &str = "unavailable";

/// The events that may have made the destination unavailable.
#[derive(Debug, Default)]
pub(super) struct OutageSuspects {
    /// The first events of lines that failed alone, by line hash.
    lines: HashMap<u64, SuspectEvent>,
    /// Deliveries that the destination has answered, at least in part.
    pub(super) answers: u64,
    /// Whether a delivery has failed since the last answer in a way that an event can cause.
    failing: bool,
    /// Single events that failed since the last answer.
    pub(super) streak: u32,
    /// Failures left before the breaker opens.
    credit: usize,
    /// Lines that are set aside.
    blamed: usize,
    /// Probes left during the breaker's current pause.
    pub(super) early_probes: u32,
    /// Whether an untried line may be queued. Saves scanning the queues at every poll.
    pub(super) untried: bool,
    /// The event that was delivered last.
    pub(super) last_delivered: Seq,
    /// The newest event that was tried out of turn.
    pub(super) newest_tried: Seq,
    /// Events tried out of turn so far.
    pub(super) samples: u32,
    /// Regular probes that searched so far.
    pub(super) rounds: u32,
}

#[derive(Debug)]
struct SuspectEvent {
    seq: Seq,
    /// Answers up to this count belong to deliveries that began before it failed.
    answers: u64,
    failures: u32,
    /// When it may be probed early: after a breaker pause for its own failures. `None` once that pause reaches its cap.
    retry_at: Option<Millis>,
}

/// What an unavailable outcome means for the breaker.
pub(super) enum BreakerEffect {
    /// The outcomes decide.
    Destination,
    /// Probably the event's fault: the breaker stays closed.
    Event,
    /// The event is set aside, and as a probe it has failed.
    FailedProbe(Unavailable),
}

impl OutageSuspects {
    /// `blamed` lines were set aside before the pipeline started.
    pub(super) fn new(blamed: usize) -> Self {
        Self { blamed, ..Self::default() }
    }

    /// Takes over what an earlier pipeline knew, except for the count that the outbox provides.
    pub(super) fn resume(&mut self, earlier: Self) {
        *self = Self { blamed: self.blamed, untried: true, ..earlier };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Whether event `seq` of the line with this hash has failed alone.
    pub(super) fn contains(&self, hash: u64, seq: Seq) -> bool {
        self.lines.get(&hash).is_some_and(|suspect| suspect.seq == seq)
    }

    /// Whether the event may be tried out of turn. A suspect only if its backoff is over at `now`.
    pub(super) fn may_try(&self, hash: u64, seq: Seq, now: Option<Millis>) -> bool {
        let suspect = self.lines.get(&hash).filter(|suspect| suspect.seq == seq);
        suspect.is_none_or(|suspect| suspect.retry_at.zip(now).is_some_and(|(at, now)| at <= now))
    }

    pub(super) fn has_retry_due(&self, now: Millis) -> bool {
        self.lines.values().any(|suspect| suspect.retry_at.is_some_and(|at| at <= now))
    }

    /// When the next backoff of a suspect ends.
    pub(super) fn next_retry(&self, now: Millis) -> Option<Millis> {
        self.lines.values().filter_map(|suspect| suspect.retry_at).filter(|at| *at > now).min()
    }

    /// Whether other events than the head of a slot should be tried.
    pub(super) fn is_searching(&self) -> bool {
        self.streak >= FAILURES_BEFORE_SEARCH || (self.streak > 0 && (self.credit > 0 || self.blamed > 0))
    }

    /// An event of the line was queued.
    pub(super) fn queued(&mut self, hash: impl FnOnce() -> u64) {
        if self.early_probes > 0 && !self.untried {
            self.untried = !self.lines.contains_key(&hash());
        }
    }

    /// The line's first event left its slot without being sent.
    pub(super) fn forget(&mut self, hash: u64) {
        self.lines.remove(&hash);
    }

    /// The event was throttled alone, so it gets no early probe.
    pub(super) fn note_throttled(&mut self, hash: u64, seq: Seq) {
        self.lines.insert(hash, SuspectEvent { seq, answers: self.answers, failures: 1, retry_at: None });
    }

    /// A delivery was throttled. Only probes count towards a search, so that the first one repeats a throttled event.
    pub(super) fn throttled(&mut self, is_probe: bool) {
        (self.failing, self.credit) = (true, 0);
        self.streak = self.streak.saturating_add(u32::from(is_probe));
    }

    /// Each line known to fail makes it likelier that the next failure is an event's, too. Suspects count only after one
    /// was confirmed, because an outage leaves many.
    fn renew_credit(&mut self) {
        self.credit = match (self.blamed, self.lines.len()) {
            (0, 0) => 0,
            (0, _) => CREDIT_MIN,
            (blamed, suspects) => (CREDIT_MIN + blamed + suspects).min(CREDIT_MAX),
        };
    }
}

/// Whether a line waits because its first event was set aside.
pub(super) fn is_aside(row: &BlockedGroup) -> bool {
    row.state == BlockedState::Backoff && row.error_code.as_deref() == Some(UNANSWERED)
}

/// Whether an event can have caused the failure.
fn can_be_its_own(trouble: &Unavailable) -> bool {
    !trouble.unsent && !matches!(trouble.kind, UnavailableKind::Throttled | UnavailableKind::Fenced)
}

/// Whether the destination itself has throttled a request.
pub(super) fn is_throttled(trouble: &Unavailable) -> bool {
    trouble.kind == UnavailableKind::Throttled && !trouble.unsent
}

fn is_answer(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Delivered | Outcome::Rejected(_))
}

fn troubles(outcomes: &[Outcome]) -> impl Iterator<Item = &Unavailable> {
    outcomes.iter().filter_map(|outcome| match outcome {
        Outcome::Unavailable(trouble) => Some(trouble),
        _ => None,
    })
}

impl Pipeline {
    /// Attributes an unavailable outcome to the destination or to an event. An event that is set aside becomes a
    /// rejection in `outcomes`.
    ///
    /// Nothing is set aside for a destination with a ledger: it may have applied events that it has not acknowledged,
    /// and it names the failing statement anyway.
    pub(super) fn attribute_failure(
        &mut self,
        slot: usize,
        delivery: &SentBatch,
        outcomes: &mut [Outcome],
        now: ClockReading,
    ) -> BreakerEffect {
        let (order, events) = (delivery.order, &delivery.events[..]);
        if self.config.watermark {
            return BreakerEffect::Destination;
        }
        let was_aside = order == DeliveryOrder::OutOfOrder && matches!(events, [event] if self.was_set_aside(event));
        if outcomes.iter().any(is_answer) {
            self.suspects.blamed = self.suspects.blamed.saturating_sub(usize::from(was_aside));
            self.note_answer(events, outcomes);
            self.throttle.record_answer();
        }
        let Some(trouble) = troubles(outcomes).next().cloned() else {
            self.slots[slot].widen(order, events);
            return BreakerEffect::Destination;
        };
        if troubles(outcomes).all(is_throttled) {
            return self.attribute_throttling(slot, delivery, outcomes, trouble, now);
        }
        // A busy SQL destination takes no statement, and a search would reorder related tables when the outage ends.
        let takes_no_statement = self.config.statements_only && trouble.kind == UnavailableKind::Busy;
        if takes_no_statement {
            self.suspects.streak = 0;
        }
        if takes_no_statement || !troubles(outcomes).all(can_be_its_own) {
            self.suspects.early_probes = 0;
            self.suspects.credit = 0;
            return BreakerEffect::Destination;
        }
        let closed = *self.breaker.health() == LaneHealth::Closed;
        let asks_for_pause = troubles(outcomes).any(|trouble| trouble.retry_after_ms.is_some());
        // A connection that drops during a long batch is the link's fault, and `congestion.rs` chooses the next size.
        let is_dropped = trouble.kind == UnavailableKind::Connect && now.mono.since(delivery.sent_at) >= HUNG_MS;
        if !(was_aside || (is_dropped && events.len() > 1)) {
            self.slots[slot].narrow(order);
        }
        let (set_aside, tolerated) = if was_aside { (true, false) } else { self.note_failure(delivery, closed, now) };
        if set_aside {
            let message = trouble.message.clone() + &trouble.hint.render(&HintScope::default());
            let rejection = Rejection::hold(UNANSWERED, message);
            outcomes[0] = Outcome::Rejected(Rejection { retry_after_ms: trouble.retry_after_ms, ..rejection });
        }
        if closed && (set_aside || (tolerated && !asks_for_pause)) {
            return BreakerEffect::Event;
        }
        let is_per_event = self.workers.is_some();
        let hung =
            trouble.kind == UnavailableKind::Timeout || (is_per_event && now.mono.since(delivery.sent_at) >= HUNG_MS);
        let begins_pause =
            !matches!(self.breaker.health(), LaneHealth::Open { .. }) && !self.breaker.is_early_probe(delivery.id);
        if asks_for_pause || (hung && !is_per_event) {
            // Requests that hang would fill every pause.
            self.suspects.early_probes = 0;
        } else if begins_pause {
            let searches = self.suspects.is_searching() || self.suspects.blamed > 0;
            self.suspects.early_probes = if searches { EARLY_PROBES } else { u32::from(hung) };
            self.suspects.untried = true;
        }
        if set_aside { BreakerEffect::FailedProbe(trouble) } else { BreakerEffect::Destination }
    }

    pub(super) fn was_set_aside(&self, event: &EventRef) -> bool {
        self.blocked.get(&self.group_of(event)).is_some_and(|entry| is_aside(&entry.row))
    }

    fn note_answer(&mut self, events: &[EventRef], outcomes: &[Outcome]) {
        let (suspects, grouping) = (&mut self.suspects, self.grouping);
        let mut pairs = events.iter().zip(outcomes);
        if let Some((event, _)) = pairs.clone().rfind(|(_, outcome)| **outcome == Outcome::Delivered) {
            suspects.last_delivered = event.seq;
        }
        // A suspect that gets an answer failed because of an outage, and so did the others.
        if !suspects.lines.is_empty()
            && pairs.any(|(event, outcome)| is_answer(outcome) && suspects.contains(grouping.hash(event), event.seq))
        {
            suspects.lines = HashMap::new();
        }
        suspects.answers += 1;
        suspects.failing = false;
        suspects.streak = 0;
        suspects.blamed = suspects.blamed.min(self.blocked.len());
        suspects.renew_credit();
    }

    /// Returns whether the event is set aside, and whether the failure is tolerated without a pause.
    fn note_failure(&mut self, delivery: &SentBatch, closed: bool, now: ClockReading) -> (bool, bool) {
        let (in_flight, policy) = (self.in_flight(), self.config.breaker);
        let suspects = &mut self.suspects;
        let was_overtaken = self.workers.is_some() && suspects.answers > delivery.answers;
        let has_credit = closed && (suspects.credit > 0 || was_overtaken);
        suspects.credit = suspects.credit.saturating_sub(1);
        suspects.failing = true;
        let [event] = &delivery.events[..] else { return (false, has_credit) };
        suspects.streak = suspects.streak.saturating_add(1);
        let hash = self.grouping.hash(event);
        let retry_at = |failures| {
            let pause = policy.pause_ms(failures, None, 1.0);
            (pause + 1 < policy.cap_ms).then(|| now.mono.plus(pause))
        };
        match suspects.lines.get_mut(&hash).filter(|suspect| suspect.seq == event.seq) {
            Some(suspect) if has_credit && suspect.answers < suspects.answers => {
                suspects.lines.remove(&hash);
                suspects.blamed += 1;
                (true, true)
            }
            // Sending it again proves nothing until another delivery is answered.
            Some(suspect) => {
                suspect.failures = suspect.failures.saturating_add(1);
                suspect.retry_at = retry_at(suspect.failures);
                (false, has_credit && in_flight > 0)
            }
            None => {
                let answers = suspects.answers + in_flight;
                suspects
                    .lines
                    .insert(hash, SuspectEvent { seq: event.seq, answers, failures: 1, retry_at: retry_at(1) });
                (false, has_credit)
            }
        }
    }

    /// Whether the failures may be caused by an event and not by the destination, which further probes will show.
    #[must_use]
    pub fn suspects_an_event(&self) -> bool {
        let events = self.slots.iter().flat_map(|slot| slot.unsettled().chain(slot.due.iter()));
        let mut lines = events.map(|event| self.grouping.hash(event));
        self.suspects.failing
            && (self.is_window_full() || lines.next().is_some_and(|first| lines.any(|other| other != first)))
    }
}
