//! What one lane is owed: the events ahead of its cursor, and those in its blocked keys.

use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, BlockedState, LaneState, OperatorDecisions};
use litepost_core::{Event, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};

use super::ranges::{settled, top, without};
use super::{LanePosition, StoredState, each_event};
use crate::StoreError;

/// The stored state of a lane.
pub(super) struct LaneView<'a> {
    pub(super) at: &'a LanePosition,
    pub(super) state: LaneState,
}

impl<'a> LaneView<'a> {
    pub(super) fn load(store: &dyn StoredState, at: &'a LanePosition) -> Result<Self, StoreError> {
        Ok(Self { at, state: store.load_lane(&at.destination, at.lane)?.0 })
    }

    pub(super) fn owns(&self, event: &Event) -> bool {
        self.at.split.lane_of(event) == self.at.lane
    }

    pub(super) fn has_passed(&self, seq: Seq) -> bool {
        seq <= self.state.acked || self.state.acked_above.contains(seq)
    }

    /// The highest position that the lane has passed.
    pub(super) fn top(&self) -> Seq {
        top(&self.state.acked_above).max(self.state.acked)
    }

    /// Nothing after this position is settled. A replay in order also settles the unread events that it appends again.
    pub(super) fn last_settled(&self) -> Seq {
        let last_replaced = self.state.decisions.replayed.last().copied().unwrap_or_default();
        self.top().max(last_replaced)
    }

    /// Everything up to here is settled.
    pub(super) fn floor(&self) -> Seq {
        self.state.blocked.values().map(|line| line.first.prev()).fold(self.state.acked, Seq::min)
    }

    pub(super) fn line_of(&self, event: &Event) -> OrderingGroup {
        OrderingGroup::among(&self.state.blocked, event, self.at.split.ordering)
    }

    /// The blocked key that contains an event of this lane.
    pub(super) fn key_of(&self, event: &Event) -> Option<(&OrderingGroup, &BlockedGroup)> {
        let found = self.state.blocked.get_key_value(&self.line_of(event));
        let OperatorDecisions { buried, replayed, .. } = &self.state.decisions;
        found
            .filter(|(_, row)| row.first <= event.seq && !buried.contains(&event.seq) && !replayed.contains(&event.seq))
    }

    /// The keys and topics that are held behind a dead letter.
    pub(super) fn holds(&self) -> impl Iterator<Item = &OrderingGroup> {
        let is_held = |row: &BlockedGroup| {
            row.state == BlockedState::Held && row.error_code.as_deref() != Some(OperatorDecisions::PAUSED)
        };
        self.state
            .blocked
            .iter()
            .filter(move |(line, row)| line.kind != OrderingGroupKind::Event && is_held(row))
            .map(|(line, _)| line)
    }

    /// Whether the lane has yet to settle one of its events.
    pub(super) fn is_pending(&self, event: &Event) -> bool {
        !self.state.decisions.replayed.contains(&event.seq)
            && (!self.has_passed(event.seq) || self.key_of(event).is_some())
    }

    pub(super) fn passed(&self) -> SeqRanges {
        settled(self.state.acked, &self.state.acked_above, &[])
    }

    /// What the cursor has passed, without the events in blocked keys, and with those that a replay in order has appended again.
    pub(super) fn settled(&self, store: &dyn StoredState) -> Result<SeqRanges, StoreError> {
        let mut settled = without(&self.passed(), &self.blocked(store)?);
        for &seq in self.state.decisions.replayed.iter().filter(|seq| !self.has_passed(**seq)) {
            settled.insert(seq);
        }
        Ok(settled)
    }

    /// The events in blocked keys, in order. Scheduled events are not read.
    fn blocked(&self, store: &dyn StoredState) -> Result<Vec<Seq>, StoreError> {
        let (mut blocked, mut after) = (Vec::new(), self.top());
        for (line, row) in &self.state.blocked {
            match line.kind {
                OrderingGroupKind::Event => blocked.extend((row.waiting > 0).then_some(row.first)),
                OrderingGroupKind::Key | OrderingGroupKind::Topic => after = after.min(row.first.prev()),
            }
        }
        each_event(store, after, self.top(), |envelope| {
            let event = envelope.event();
            blocked.extend((self.owns(&event) && self.key_of(&event).is_some()).then_some(event.seq));
            Ok(ControlFlow::Continue(()))
        })?;
        blocked.sort_unstable();
        Ok(blocked)
    }
}

/// The events in a lane's blocked keys, in order.
pub fn blocked_events(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Vec<Seq>, StoreError> {
    let found = store.lane_positions()?.into_iter().find(|at| (&*at.destination, at.lane) == (destination, lane));
    found.map_or(Ok(Vec::new()), |at| LaneView::load(store, &at)?.blocked(store))
}
