//! A lane's durably saved progress, for destinations that record individual events.
//!
//! Invariant: an event that is reported as settled is sent again only after a rewind or a restore.

use std::collections::HashMap;

use litepost_core::pipeline::LaneState;
use litepost_core::{OrderingGroup, Seq};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::SettledEvents as Saved;

/// Which events of a lane are settled. A blocked key or paused topic leaves only its own events unsettled.
#[derive(Clone, Debug)]
pub struct SettledEvents {
    by_all_lanes: Seq,
    cursor: Seq,
    /// The first unsettled position, by [`OrderingGroup::hash`].
    blocked: HashMap<u64, Seq>,
}

impl SettledEvents {
    /// `state` must include the scheduled events that are due.
    #[must_use]
    pub fn new(state: &LaneState, by_all_lanes: Seq) -> Self {
        let mut blocked = HashMap::new();
        for (line, row) in &state.blocked {
            let first = blocked.entry(line.hash()).or_insert(row.first);
            *first = row.first.min(*first);
        }
        Self { by_all_lanes, cursor: state.acked, blocked }
    }

    /// The lane's cursor. Events before it may still be blocked.
    #[must_use]
    pub fn cursor(&self) -> Seq {
        self.cursor
    }

    /// Whether the lane's event with this position and [`litepost_core::line_hash`] is settled.
    #[must_use]
    pub fn is_settled(&self, seq: Seq, line_hash: u64) -> bool {
        let waits_in = |hash| self.blocked.get(&hash).is_some_and(|first| *first <= seq);
        seq <= self.cursor && !waits_in(line_hash) && !waits_in(OrderingGroup::event(seq).hash())
    }

    /// Whether the event at `seq` is settled, whichever lane had it.
    #[must_use]
    pub fn is_settled_by_all(&self, seq: Seq) -> bool {
        seq <= self.by_all_lanes
    }
}
