//! What one lane is owed: the events ahead of its cursor, and those in its blocked keys.

use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, BlockedState, LaneState, OperatorDecisions};
use litepost_core::{Event, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};

use super::ranges::{highest_seq, settled_ranges, subtract};
use super::{LanePosition, StoredState, scan_events};
use crate::StoreError;

/// The stored state of a lane.
pub(super) struct LaneView<'a> {
    pub(super) lane: &'a LanePosition,
    pub(super) state: LaneState,
}

impl<'a> LaneView<'a> {
    pub(super) fn load(store: &dyn StoredState, lane: &'a LanePosition) -> Result<Self, StoreError> {
        let (state, _) = store.load_lane(&lane.destination, lane.lane)?;
        Ok(Self { lane, state })
    }

    /// Whether the event is assigned to this lane, whatever the lane's filter.
    pub(super) fn owns(&self, event: &Event) -> bool {
        self.lane.split.lane_of(event) == self.lane.lane
    }

    /// Whether the event at `seq` is settled or blocked.
    pub(super) fn has_passed(&self, seq: Seq) -> bool {
        seq <= self.state.acked || self.state.acked_above.contains(seq)
    }

    /// The highest position that the lane has passed.
    pub(super) fn last_passed_seq(&self) -> Seq {
        highest_seq(&self.state.acked_above).max(self.state.acked)
    }

    /// Nothing after this position is settled. A replay in order also settles the unread events that it appends again.
    pub(super) fn last_settled_seq(&self) -> Seq {
        let last_replayed_seq = self.state.decisions.replayed.last().copied().unwrap_or_default();
        self.last_passed_seq().max(last_replayed_seq)
    }

    /// The position up to which every event is settled.
    pub(super) fn settled_through(&self) -> Seq {
        self.state.blocked.values().map(|row| row.first.prev()).fold(self.state.acked, Seq::min)
    }

    pub(super) fn group_of(&self, event: &Event) -> OrderingGroup {
        OrderingGroup::among(&self.state.blocked, event, self.lane.split.ordering)
    }

    /// The blocked group in which an event of this lane waits, if any. A group contains its events from position
    /// `first` on, except those that are already settled or that a replay has replaced.
    pub(super) fn blocked_group_of(&self, event: &Event) -> Option<(&OrderingGroup, &BlockedGroup)> {
        let OperatorDecisions { buried: settled_seqs, replayed: replayed_seqs, .. } = &self.state.decisions;
        let blocked_group = self.state.blocked.get_key_value(&self.group_of(event));
        blocked_group.filter(|(_, row)| {
            row.first <= event.seq && !settled_seqs.contains(&event.seq) && !replayed_seqs.contains(&event.seq)
        })
    }

    /// The keys and topics that are held behind a dead letter.
    pub(super) fn held_groups(&self) -> impl Iterator<Item = &OrderingGroup> {
        // A group that an operator has paused is also stored as `Held`, with a special error code.
        let is_held = |row: &BlockedGroup| {
            row.state == BlockedState::Held && row.error_code.as_deref() != Some(OperatorDecisions::PAUSED)
        };
        self.state
            .blocked
            .iter()
            .filter(move |(group, row)| group.kind != OrderingGroupKind::Event && is_held(row))
            .map(|(group, _)| group)
    }

    /// Whether the lane has yet to settle one of its events.
    pub(super) fn is_pending(&self, event: &Event) -> bool {
        !self.state.decisions.replayed.contains(&event.seq)
            && (!self.has_passed(event.seq) || self.blocked_group_of(event).is_some())
    }

    /// The positions that are settled or blocked.
    pub(super) fn passed_seqs(&self) -> SeqRanges {
        settled_ranges(self.state.acked, &self.state.acked_above, &[])
    }

    /// The positions that the lane need not deliver any more: those that it has moved past, unless they are blocked,
    /// and later ones whose events a replay has replaced with copies at the end of the log.
    pub(super) fn settled_seqs(&self, store: &dyn StoredState) -> Result<SeqRanges, StoreError> {
        let mut settled_seqs = subtract(&self.passed_seqs(), &self.blocked_seqs(store)?);
        for &seq in self.state.decisions.replayed.iter().filter(|seq| !self.has_passed(**seq)) {
            settled_seqs.insert(seq);
        }
        Ok(settled_seqs)
    }

    /// The positions of the events in blocked groups, in order.
    fn blocked_seqs(&self, store: &dyn StoredState) -> Result<Vec<Seq>, StoreError> {
        let mut blocked_seqs = Vec::new();
        let mut scan_after = self.last_passed_seq();

        // A row stores only its first position. That suffices for a single event, such as a scheduled one, but the
        // events of a key or topic must be read.
        for (group, row) in &self.state.blocked {
            match group.kind {
                OrderingGroupKind::Event => blocked_seqs.extend((row.waiting > 0).then_some(row.first)),
                OrderingGroupKind::Key | OrderingGroupKind::Topic => scan_after = scan_after.min(row.first.prev()),
            }
        }

        scan_events(store, scan_after, self.last_passed_seq(), |envelope| {
            let event = envelope.event();
            if self.owns(&event) && self.blocked_group_of(&event).is_some() {
                blocked_seqs.push(event.seq);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        blocked_seqs.sort_unstable();
        Ok(blocked_seqs)
    }
}

/// The events in a lane's blocked keys, in order.
pub fn blocked_events(store: &dyn StoredState, destination: &str, lane_index: u32) -> Result<Vec<Seq>, StoreError> {
    let lane =
        store.lane_positions()?.into_iter().find(|lane| lane.destination == destination && lane.lane == lane_index);
    lane.map_or(Ok(Vec::new()), |lane| LaneView::load(store, &lane)?.blocked_seqs(store))
}
