//! Takes in events from the log: new events in order, and the fetched events of blocked lines.

use std::collections::HashSet;
use std::sync::Arc;

use super::types::{
    BlockedGroup, BlockedState, DeadLetter, DeliveryOrder, ExcludedEventKind, LaneHealth, OperatorDecisions,
};
use super::{OpenRequestState, Pipeline};
use crate::{
    AppliedEvents, ClockReading, DeadReason, Event, EventRef, LogChunk, Millis, OrderingGroup, OrderingGroupKind,
    REPLICATION_TOPIC, Seq, is_for, is_statement,
};

impl Pipeline {
    /// The next piece of the log. Answers [`super::PipelineAction::Read`].
    ///
    /// It must continue where the last one ended. A gap means that events were lost: the events before it are
    /// delivered, and the destination stalls until an operator decides.
    pub fn chunk(&mut self, chunk: &Arc<LogChunk>, now: ClockReading) {
        if self.take_lookahead_chunk(chunk) {
            return;
        }
        self.reading = false;
        self.last_activity = now.mono;
        // Only what this lane has passed can have been pruned.
        let pruned = chunk.pruned_upto().min(self.acked);
        for (index, event) in chunk.events().iter().enumerate() {
            if self.scanned < pruned {
                self.scanned = self.scanned.max(pruned.min(event.seq.prev()));
            }
            let expected = self.scanned.next();
            if event.seq < expected {
                continue;
            }
            if event.seq > expected && self.decisions.accepts(expected, event.seq.prev()) {
                self.pass_hole(expected, event.seq.prev(), now);
            } else if event.seq > expected {
                self.hole = Some(LaneHealth::Stalled { expected, found: event.seq });
                return;
            }
            self.scanned = event.seq;
            if !self.passes_before_start(event, now) {
                self.admit(chunk, index, event, now);
            }
        }
    }

    /// Passes a gap whose loss an operator has accepted. Its positions are counted like events for other destinations.
    fn pass_hole(&mut self, first: Seq, last: Seq, now: ClockReading) {
        let mut passed = 0;
        let mut seq = first;
        while seq <= last {
            if self.accounted(seq) {
                self.vanished += 1;
            } else {
                self.account(seq);
                passed += 1;
            }
            seq = seq.next();
        }
        if passed > 0 {
            self.count(now, |c| c.unrouted += passed);
        }
    }

    fn admit(&mut self, chunk: &Arc<LogChunk>, index: usize, event: &Event, now: ClockReading) {
        let known = self.accounted(event.seq);
        if !self.is_ours(event) {
            if !known {
                self.account(event.seq);
                self.count(now, |c| c.unrouted += 1);
            }
            return;
        }
        if !self.blocked.is_empty() && self.joins_blocked_line(event, known, now) {
            return;
        }
        if known {
            return;
        }
        // Scheduled even if it is already due. Whether an event is sent in or out of order must not depend on a clock,
        // or after a crash a destination with a watermark could receive it again by the other path.
        if event.deliver_after.is_some() {
            self.schedule(event, now);
        } else if self.may_pause_now(event) {
            self.pause_line(event, now);
        } else if let Some(event) = EventRef::new(chunk, index) {
            self.window += event.weight();
            if let Some(queued) = &mut self.queued {
                *queued.entry(self.grouping.hash(&event)).or_default() += 1;
            }
            self.suspects.queued(|| self.grouping.hash(&event));
            let slot = self.slot_of(&event);
            self.slots[slot].queue.push_back(event);
        }
    }

    pub(super) fn is_ours(&mut self, event: &Event) -> bool {
        if !self.decisions.replayed.is_empty() && self.decisions.replayed.contains(&event.seq) {
            return false;
        }
        let (config, last_topic) = (&self.config, &mut self.last_topic);
        let topic_matches = || match last_topic {
            Some((topic, matches)) if Arc::ptr_eq(topic, &event.topic) => *matches,
            _ => {
                let matches = config.topics.matches(&event.topic);
                *last_topic = Some((Arc::clone(&event.topic), matches));
                matches
            }
        };
        if !is_for(event, &config.destination, config.statements_only, &config.headers, topic_matches) {
            self.leave_to_others(event);
            return false;
        }
        self.config.lane.owns(event, self.config.ordering, &self.config.priority)
    }

    fn leave_to_others(&mut self, event: &Event) {
        const KINDS_MAX: usize = 16;
        if &*event.topic == REPLICATION_TOPIC {
            return;
        }
        let statement = is_statement(event);
        let same = |left: &ExcludedEventKind| left.statement == statement && left.topic == event.topic;
        if event.only_for.is_none() && self.left.len() < KINDS_MAX && !self.left.iter().rev().any(same) {
            self.left.push(ExcludedEventKind { topic: Arc::clone(&event.topic), statement });
        }
    }

    /// Adds the event to its line if that is blocked. While stored lines are being rebuilt, an event before the line's
    /// first one is already settled.
    fn joins_blocked_line(&mut self, event: &Event, known: bool, now: ClockReading) -> bool {
        // A dead letter is no longer in its line, although the line may start earlier because an older event was requeued.
        if known && self.decisions.buried.contains(&event.seq) {
            return false;
        }
        let Some(line) = self.possibly_blocked_group(event) else { return false };
        let Some(entry) = self.blocked.get(&line).filter(|entry| event.seq >= entry.row.first) else { return false };
        if self.grouping.orders_only_keyed
            && line.kind == OrderingGroupKind::Topic
            && entry.row.state != BlockedState::Held
        {
            self.detach_from_topic(&line, event.seq, known, now);
            return true;
        }
        self.blocked.wait(&line, event.seq, known, now);
        self.note_blocked_event(&line, event);
        if !known {
            self.mark_passed(event.seq);
            self.save_line(&line, now.mono);
        }
        true
    }

    fn schedule(&mut self, event: &Event, now: ClockReading) {
        let line = OrderingGroup::event(event.seq);
        let row = BlockedGroup {
            first: event.seq,
            waiting: 1,
            state: BlockedState::Scheduled,
            attempts: 0,
            error_code: None,
            error: None,
            blocked_at: now.wall,
            next_attempt: event.deliver_after.unwrap_or(now.wall),
        };
        self.mark_passed(event.seq);
        self.blocked.add(&line, row, Some(event.seq), now, self.config.retry.longest_ms());
        self.save_line(&line, now.mono);
        self.unsaved.require_durable();
    }

    /// Whether a paused event can be held as soon as it is read: no event of its line is queued or in flight, and the
    /// destination has not already applied it.
    fn may_pause_now(&self, event: &Event) -> bool {
        self.opening == OpenRequestState::Done
            && !self.applied.covers(event)
            && event.defect.is_none()
            && self.queued.as_ref().is_some_and(|queued| !queued.contains_key(&self.grouping.hash(event)))
            && !self.decisions.skips.contains(&event.seq)
            && self.decisions.pauses(event)
    }

    /// Holds a line that was not blocked, starting at this paused event.
    pub(super) fn pause_line(&mut self, event: &Event, now: ClockReading) {
        let line = self.group_of(event);
        let row = BlockedGroup {
            first: event.seq,
            waiting: 1,
            state: BlockedState::Held,
            attempts: 0,
            error_code: Some(OperatorDecisions::PAUSED.to_owned()),
            error: None,
            blocked_at: now.wall,
            next_attempt: now.wall,
        };
        self.mark_passed(event.seq);
        self.blocked.add(&line, row, Some(event.seq), now, self.config.retry.longest_ms());
        self.save_line(&line, now.mono);
        self.unsaved.require_durable();
    }

    /// Ends the rebuild of the stored lines. Blocked events that were lost are counted like the rest of their gap, and
    /// empty lines are removed.
    pub(super) fn finish_rebuild(&mut self, now: ClockReading) {
        self.rebuilt = true;
        for line in self.blocked.lines() {
            let lost = self.blocked.write_off(&line, self.vanished);
            if lost > 0 {
                self.vanished -= lost;
                self.count(now, |c| c.unrouted += lost);
                self.save_line(&line, now.mono);
            }
            self.release_if_empty(&line, now);
        }
    }

    /// The fetched rows. Answers [`super::PipelineAction::Fetch`] with all of them or, when they are large, the first few. A
    /// missing row is a loss, like a gap in the log.
    pub fn fetched(&mut self, events: Vec<EventRef>, now: ClockReading) {
        self.last_activity = now.mono;
        let mut asked = self.fetching.take().unwrap_or_default();
        let nothing = events.is_empty();
        let (mut rationed, mut lines) = (false, HashSet::new());
        for event in events {
            match asked.pop_front() {
                Some((seq, line)) if seq == event.seq && rationed && lines.contains(&line) => {
                    self.back_in_line(&line, now);
                }
                Some((seq, line)) if seq == event.seq => {
                    self.window += event.weight();
                    rationed |= self.limits_blocked_groups_to_one_event();
                    lines.extend(self.workers.map(|_| line));
                    // A distant event has not been checked against the filter since the lane was loaded.
                    let is_foreign = event.deliver_after.is_some() && !self.is_ours(&event);
                    self.suspects.queued(|| self.grouping.hash(&event));
                    let slot = self.slot_of(&event);
                    self.slots[slot].due.push_back(event);
                    if is_foreign {
                        self.settle_unsent(seq, now);
                    }
                }
                Some((expected, line)) => {
                    let found = event.seq;
                    self.hole = Some(LaneHealth::Stalled { expected, found });
                    asked.push_front((expected, line));
                    break;
                }
                None => break,
            }
        }
        if let (true, Some(&(expected, _))) = (nothing, asked.front()) {
            let found = Seq::ZERO;
            self.hole = Some(LaneHealth::Stalled { expected, found });
        }
        // Rows that were not returned go back to their lines, and are fetched again once the returned ones have outcomes.
        for (_, line) in asked {
            self.back_in_line(&line, now);
        }
    }

    /// Marks the line's row for the next settlement.
    pub(super) fn save_line(&mut self, line: &OrderingGroup, now: Millis) {
        if let Some(entry) = self.blocked.get(line) {
            self.unsaved.block(line.clone(), entry.row.clone(), now);
        }
    }

    /// Removes an empty line, unless an operator holds it or the rebuild may find more of its events.
    pub(super) fn release_if_empty(&mut self, line: &OrderingGroup, now: ClockReading) {
        let is_empty = self.blocked.get(line).is_some_and(|entry| match line.kind {
            _ if !entry.waiting.is_empty() => false,
            OrderingGroupKind::Event => self.rebuilt || entry.row.waiting == 0,
            OrderingGroupKind::Key | OrderingGroupKind::Topic => self.rebuilt && entry.row.state != BlockedState::Held,
        });
        if is_empty {
            self.blocked.remove(line);
            self.unsaved.release(line.clone(), now.mono);
            // Otherwise a power cut brings the line back, with its later events that were delivered in order since. A single event
            // has none, and a sync after each call would delay the other workers.
            if self.workers.is_none() || line.kind != OrderingGroupKind::Event {
                self.require_sync(line.hash(), now);
            }
        }
    }
}

/// Why the next event of an ordering group is not attempted.
pub(super) enum NotSentReason {
    /// It is dead-lettered: its row is malformed, it has expired, or an operator has skipped it.
    Buried(DeadLetter),
    /// It blocks its ordering group until an operator resumes it.
    Paused,
    /// It blocks its ordering group until this table has caught up with it.
    WaitsForTable(Arc<str>),
}

/// Whether the destination had applied the event when it was opened.
pub(super) fn is_applied(event: &Event, order: DeliveryOrder, applied: &AppliedEvents) -> bool {
    match order {
        DeliveryOrder::InOrder => applied.covers(event),
        DeliveryOrder::OutOfOrder => applied.alone(event.seq),
    }
}

/// `None` if the event may be sent.
///
/// An event that the destination had applied when it was opened (`applied`) stays applied, even if it has since
/// expired, or was skipped or paused.
pub(super) fn not_sent_reason(
    event: &Event,
    order: DeliveryOrder,
    decisions: &OperatorDecisions,
    applied: &AppliedEvents,
    now: ClockReading,
) -> Option<NotSentReason> {
    let (reason, error) = match &event.defect {
        Some(_) if decisions.skips.contains(&event.seq) => (DeadReason::Skipped, None),
        Some(defect) => (DeadReason::Malformed, Some(defect.to_string().into())),
        None if is_applied(event, order, applied) => return None,
        None if decisions.skips.contains(&event.seq) => (DeadReason::Skipped, None),
        None if decisions.pauses(event) => return Some(NotSentReason::Paused),
        None if event.expires_at.is_some_and(|at| at <= now.wall) => (DeadReason::Expired, None),
        None => return None,
    };
    Some(NotSentReason::Buried(DeadLetter { seq: event.seq, reason, attempts: 0, error_code: None, error }))
}
