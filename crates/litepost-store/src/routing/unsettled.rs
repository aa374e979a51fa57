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
    /// The first pending position of each blocked key, by [`group_label`].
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

fn write_filter<S: serde::Serializer>(filter: &TopicFilter, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&filter.to_text())
}

fn read_filter<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<TopicFilter, D::Error> {
    let text = String::deserialize(deserializer)?;
    TopicFilter::from_text(&text).ok_or_else(|| serde::de::Error::custom("invalid topics"))
}

fn group_label(group: &OrderingGroup) -> String {
    format!("{} {}", group.kind.as_str(), group.name)
}

impl UnsettledLedgerRows {
    /// Captures the lane assignments under which a lane may have ledger rows, and where its blocked groups start.
    /// `generation` is the number of its current assignment.
    pub(crate) fn new<'a>(
        (generation, current_assignment): (i64, &LaneAssignment),
        former_assignments: &[FormerAssignment],
        blocked_groups: impl Iterator<Item = (&'a OrderingGroup, &'a BlockedGroup)>,
    ) -> Self {
        // After a rewind, the events of a former assignment no longer count as applied.
        let former_generations = former_assignments
            .iter()
            .filter(|assignment| assignment.counts)
            .map(|assignment| StoredGeneration(assignment.generation, assignment.split.clone()));
        // Scheduled events need no record, because their `deliver_after` identifies them.
        let unscheduled_groups = blocked_groups.filter(|(_, row)| row.state != BlockedState::Scheduled);

        Self {
            splits: former_generations.chain([StoredGeneration(generation, current_assignment.clone())]).collect(),
            blocked: unscheduled_groups.map(|(group, row)| (group_label(group), row.first.0)).collect(),
        }
    }

    /// The lane assignment and lane of each ledger row that could have the event.
    pub(super) fn candidate_rows(&self, event: &Event) -> Vec<(i64, u32)> {
        self.splits
            .iter()
            .map(|StoredGeneration(generation, assignment)| (*generation, assignment.lane_of(event)))
            .collect()
    }

    /// Whether the event was applied if the ledger's position (its watermark) has passed it. That does not follow if
    /// the event is scheduled, or is blocked alone or with its key.
    pub(super) fn is_in_order(&self, event: &Event, ordering: Ordering) -> bool {
        let is_blocked = |group: OrderingGroup| {
            self.blocked.get(&group_label(&group)).is_some_and(|first_seq| Seq(*first_seq) <= event.seq)
        };
        event.deliver_after.is_none()
            && !is_blocked(OrderingGroup::event(event.seq))
            && !is_blocked(OrderingGroup::of(event, ordering))
    }
}
