//! Decides which ordering group an event is in.
//!
//! With `ordering = "keyed"`, the store sees the ordering `key`, and a keyless event that cannot be delivered gets a row of its own,
//! like a scheduled one. Invariant: an event's own row takes precedence over the row of its topic, under either setting.

use super::Pipeline;
use super::types::{BlockedGroup, BlockedState};
use crate::lanes::position_hash;
use crate::{ClockReading, Event, Ordering, OrderingGroup, Seq, line_hash};

/// The order that a destination keeps.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupingRule {
    pub(super) ordering: Ordering,
    /// Whether only events with a key are ordered.
    pub(super) orders_only_keyed: bool,
}

impl GroupingRule {
    /// The hash of the event's ordering group. It is equal for events that must not be in flight together. If only
    /// keyed events are ordered, a keyless one is a group of its own.
    pub(super) fn hash(self, event: &Event) -> u64 {
        if self.orders_only_keyed && self.is_keyless(event) {
            position_hash(event.seq)
        } else {
            line_hash(event, self.ordering)
        }
    }

    /// Whether an unscheduled event lacks a key although the destination orders by key.
    fn is_keyless(self, event: &Event) -> bool {
        self.ordering == Ordering::Key && event.key.is_none() && event.deliver_after.is_none()
    }
}

impl Pipeline {
    /// Under the ordering `key`, stops ordering events without a key. Call it before the first poll.
    #[doc(hidden)]
    pub fn order_only_keyed(&mut self) {
        self.grouping.orders_only_keyed = self.grouping.ordering == Ordering::Key;
        self.reset_slots();
    }

    /// The ordering group that the event waits in, or would block.
    pub(super) fn group_of(&self, event: &Event) -> OrderingGroup {
        let default_group = OrderingGroup::of(event, self.grouping.ordering);
        if !self.grouping.is_keyless(event) {
            return default_group;
        }

        // The default group of a keyless event is its topic.
        let waits_in_topic = || self.blocked.get(&default_group).is_some_and(|entry| entry.row.first <= event.seq);
        let single_event_group = OrderingGroup::event(event.seq);
        let is_blocked_alone = self.blocked.get(&single_event_group).is_some();

        if is_blocked_alone || (self.grouping.orders_only_keyed && !waits_in_topic()) {
            single_event_group
        } else {
            default_group
        }
    }

    /// The event's group, unless it is certainly not blocked. This saves an allocation and a search for most events.
    pub(super) fn possibly_blocked_group(&self, event: &Event) -> Option<OrderingGroup> {
        let group_hash = line_hash(event, self.grouping.ordering);
        let may_be_blocked_alone =
            || self.grouping.is_keyless(event) && self.blocked.has_hash(position_hash(event.seq));

        (self.blocked.has_hash(group_hash) || may_be_blocked_alone()).then(|| self.group_of(event))
    }

    /// Moves the next event of a blocked topic to a row of its own, which inherits the topic's retry state. The topic
    /// was blocked under another setting, or by a change of routing. `is_accounted` says whether its row counts the
    /// event.
    pub(super) fn detach_from_topic(
        &mut self,
        topic_group: &OrderingGroup,
        seq: Seq,
        is_accounted: bool,
        now: ClockReading,
    ) {
        let max_delay_ms = self.config.retry.longest_ms();
        let mut event_row = None;
        self.blocked.update(topic_group, now, max_delay_ms, |entry| {
            let new_topic_row = BlockedGroup {
                first: seq.next(),
                waiting: entry.row.waiting - i64::from(is_accounted),
                state: BlockedState::Releasing,
                attempts: 0,
                error_code: None,
                error: None,
                blocked_at: now.wall,
                next_attempt: now.wall,
            };
            let old_topic_row = std::mem::replace(&mut entry.row, new_topic_row);
            event_row = Some(BlockedGroup { first: seq, waiting: 1, ..old_topic_row });
        });
        let Some(event_row) = event_row else { return };

        let event_group = OrderingGroup::event(seq);
        // The event's row now keeps it pending, so the cursor may pass it.
        if !is_accounted {
            self.mark_passed(seq);
        }
        let waiting_seq = Some(seq);
        self.blocked.add(&event_group, event_row, waiting_seq, now, max_delay_ms);

        // Both rows must be on disk before a destination's ledger passes the event.
        self.save_line(&event_group, now.mono);
        self.save_line(topic_group, now.mono);
        self.unsaved.require_durable();
    }
}
