//! A lane's durably saved progress, for destinations that record individual events.
//!
//! Invariant: an event that is reported as settled is sent again only after a rewind or a restore.

use std::collections::HashMap;

use litepost_core::pipeline::LaneState;
use litepost_core::{OrderingGroup, Seq};

/// Which events of a lane are settled. A blocked key or paused topic leaves only its own events unsettled.
#[derive(Clone, Debug)]
pub struct SettledEvents {
    settled_by_all_lanes: Seq,
    cursor: Seq,
    /// The first unsettled position, by [`OrderingGroup::hash`].
    first_blocked_by_group: HashMap<u64, Seq>,
}

impl SettledEvents {
    /// Takes the cursor and the blocked groups from `state`, which must include the scheduled events that are due.
    #[must_use]
    pub fn new(state: &LaneState, settled_by_all_lanes: Seq) -> Self {
        // Groups whose hashes collide share the lowest position.
        let mut first_blocked_by_group = HashMap::new();
        for (group, row) in &state.blocked {
            let first_blocked = first_blocked_by_group.entry(group.hash()).or_insert(row.first);
            *first_blocked = row.first.min(*first_blocked);
        }

        Self { settled_by_all_lanes, cursor: state.acked, first_blocked_by_group }
    }

    /// The lane's cursor. Events before it may still be blocked.
    #[must_use]
    pub fn cursor(&self) -> Seq {
        self.cursor
    }

    /// Whether the lane's event at `seq` is settled. `group_hash` is the [hash](litepost_core::line_hash) of its
    /// ordering group.
    #[must_use]
    pub fn is_settled(&self, seq: Seq, group_hash: u64) -> bool {
        let is_blocked_in = |hash| self.first_blocked_by_group.get(&hash).is_some_and(|first_seq| *first_seq <= seq);
        // An event can also wait in a group of its own.
        seq <= self.cursor && !is_blocked_in(group_hash) && !is_blocked_in(OrderingGroup::event(seq).hash())
    }

    /// Whether the event at `seq` is settled, whichever lane had it.
    #[must_use]
    pub fn is_settled_by_all(&self, seq: Seq) -> bool {
        seq <= self.settled_by_all_lanes
    }
}
