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
    pub(super) keyed: bool,
}

impl GroupingRule {
    /// Equal for events that must not be in flight together.
    pub(super) fn hash(self, event: &Event) -> u64 {
        if self.keyed && self.is_keyless(event) { position_hash(event.seq) } else { line_hash(event, self.ordering) }
    }

    fn is_keyless(self, event: &Event) -> bool {
        self.ordering == Ordering::Key && event.key.is_none() && event.deliver_after.is_none()
    }
}

impl Pipeline {
    /// Under the ordering `key`, stops ordering events without a key. Call it before the first poll.
    #[doc(hidden)]
    pub fn order_only_keyed(&mut self) {
        self.grouping.keyed = self.grouping.ordering == Ordering::Key;
        self.reset_slots();
    }

    /// The line that the event waits in, or would block.
    pub(super) fn line_of(&self, event: &Event) -> OrderingGroup {
        let line = OrderingGroup::of(event, self.grouping.ordering);
        if !self.grouping.is_keyless(event) {
            return line;
        }
        let own = OrderingGroup::event(event.seq);
        let is_in_topic = || self.blocked.get(&line).is_some_and(|entry| entry.row.first <= event.seq);
        if self.blocked.get(&own).is_some() || (self.grouping.keyed && !is_in_topic()) { own } else { line }
    }

    /// The event's line, unless it is certainly not blocked. This saves an allocation and a search for most events.
    pub(super) fn perhaps_blocked_line(&self, event: &Event) -> Option<OrderingGroup> {
        let may_have_own_row = || self.grouping.is_keyless(event) && self.blocked.has_hash(position_hash(event.seq));
        (self.blocked.has_hash(line_hash(event, self.grouping.ordering)) || may_have_own_row())
            .then(|| self.line_of(event))
    }

    /// Moves the next event of a blocked topic to a row of its own. The topic was blocked under another setting, or by a change of
    /// routing. `known` if its row counts the event.
    pub(super) fn separate(&mut self, topic: &OrderingGroup, seq: Seq, known: bool, now: ClockReading) {
        let longest = self.config.retry.longest_ms();
        let mut own = None;
        self.blocked.update(topic, now, longest, |entry| {
            let rest = BlockedGroup {
                first: seq.next(),
                waiting: entry.row.waiting - i64::from(known),
                state: BlockedState::Releasing,
                attempts: 0,
                error_code: None,
                error: None,
                blocked_at: now.wall,
                next_attempt: now.wall,
            };
            own = Some(BlockedGroup { first: seq, waiting: 1, ..std::mem::replace(&mut entry.row, rest) });
        });
        let Some(row) = own else { return };
        let line = OrderingGroup::event(seq);
        if !known {
            self.pass(seq);
        }
        self.blocked.add(&line, row, Some(seq), now, longest);
        self.save_line(&line, now.mono);
        self.save_line(topic, now.mono);
        self.unsaved.require_durable();
    }
}
