//! What is needed to read the ledger of a lane that will not run again.
//!
//! After a crash or a lost answer, a ledger has events that the cursor has not settled. Invariant: this is valid only while the
//! lane delivers nothing, because a later watermark may pass keys that were blocked later.

use std::collections::BTreeMap;

use litepost_core::pipeline::{BlockedGroup, BlockedState};
use litepost_core::{Event, LaneAssignment, Ordering, OrderingGroup, Seq, TopicFilter};
use serde::{Deserialize, Serialize};

use crate::lanes::FormerAssignment;

/// The ledger rows that may show a lane's pending events as applied, and the events that their watermarks do not cover.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnsettledLedgerRows {
    splits: Vec<StoredGeneration>,
    /// The first pending position of each blocked key, by [`label`].
    blocked: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredGeneration(i64, #[serde(with = "StoredAssignment")] LaneAssignment);

/// How a [`LaneAssignment`] is stored.
#[derive(Serialize, Deserialize)]
#[serde(remote = "LaneAssignment")]
struct StoredAssignment {
    lanes: u32,
    ordering: Ordering,
    #[serde(serialize_with = "write_filter", deserialize_with = "read_filter")]
    priority: TopicFilter,
}

fn write_filter<S: serde::Serializer>(filter: &TopicFilter, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&filter.to_text())
}

fn read_filter<'de, D: serde::Deserializer<'de>>(from: D) -> Result<TopicFilter, D::Error> {
    TopicFilter::from_text(&String::deserialize(from)?).ok_or_else(|| serde::de::Error::custom("invalid topics"))
}

fn label(line: &OrderingGroup) -> String {
    format!("{} {}", line.kind.as_str(), line.name)
}

impl UnsettledLedgerRows {
    /// For a lane with the lane assignment `current`, which has the number `generation`.
    pub(crate) fn new<'a>(
        (generation, current): (i64, &LaneAssignment),
        former: &[FormerAssignment],
        blocked: impl Iterator<Item = (&'a OrderingGroup, &'a BlockedGroup)>,
    ) -> Self {
        let former =
            former.iter().filter(|old| old.counts).map(|old| StoredGeneration(old.generation, old.split.clone()));
        let blocked = blocked.filter(|(_, row)| row.state != BlockedState::Scheduled);
        Self {
            splits: former.chain([StoredGeneration(generation, current.clone())]).collect(),
            blocked: blocked.map(|(line, row)| (label(line), row.first.0)).collect(),
        }
    }

    /// The lane assignment and lane of each ledger row that could have the event.
    pub(super) fn rows(&self, event: &Event) -> Vec<(i64, u32)> {
        self.splits.iter().map(|StoredGeneration(number, split)| (*number, split.lane_of(event))).collect()
    }

    /// False if a watermark passes the event without applying it: it is scheduled, or its key is blocked.
    pub(super) fn is_in_order(&self, event: &Event, ordering: Ordering) -> bool {
        let is_blocked =
            |line: OrderingGroup| self.blocked.get(&label(&line)).is_some_and(|first| Seq(*first) <= event.seq);
        event.deliver_after.is_none()
            && !is_blocked(OrderingGroup::event(event.seq))
            && !is_blocked(OrderingGroup::of(event, ordering))
    }
}
