//! Reads the dead letters of many ordering groups together.
//!
//! Invariant: they are read in one pass. They have no index by key, so a query for each group would scan them all each time.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::{LaneAssignment, OrderingGroup, Seq};

use super::groups::{lane_and_group_of_letter, sort_by_original_position};
use super::holds::find_holding_letter;
use crate::StoreError;
use crate::dead::DeadSummary;
use crate::snapshot::{DeadRead, Snapshot};

/// A lane, and one of its ordering groups.
pub(crate) type LaneAndGroup = (u32, OrderingGroup);

/// The dead letters, resolved or not, of some ordering groups of one destination.
pub(crate) struct LettersByGroup {
    pub(super) assignment: LaneAssignment,
    letters: BTreeMap<LaneAndGroup, Vec<DeadSummary>>,
}

impl LettersByGroup {
    pub(crate) fn read(
        snapshot: &dyn Snapshot,
        destination: &str,
        groups: impl IntoIterator<Item = LaneAndGroup>,
    ) -> Result<Self, StoreError> {
        Self::read_with(snapshot, destination, snapshot.split(destination)?, groups)
    }

    /// As [`LettersByGroup::read`], for a destination whose lane assignment is known.
    pub(crate) fn read_with(
        snapshot: &dyn DeadRead,
        destination: &str,
        assignment: LaneAssignment,
        groups: impl IntoIterator<Item = LaneAndGroup>,
    ) -> Result<Self, StoreError> {
        let mut letters: BTreeMap<_, Vec<_>> = groups.into_iter().map(|group| (group, Vec::new())).collect();

        if !letters.is_empty() {
            snapshot.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
                if let Some(group_letters) = letters.get_mut(&lane_and_group_of_letter(&letter, &assignment)) {
                    group_letters.push(letter);
                }
                ControlFlow::Continue(())
            })?;
        }

        for group_letters in letters.values_mut() {
            // They were visited highest position first.
            group_letters.reverse();
            sort_by_original_position(group_letters);
        }
        Ok(Self { assignment, letters })
    }

    /// The group's dead letters, in the order of their events.
    pub(super) fn of(&self, group: &LaneAndGroup) -> &[DeadSummary] {
        self.letters.get(group).map_or(&[], Vec::as_slice)
    }

    /// The dead letter that holds the group; `None` if it was purged.
    pub(crate) fn holding_letter(
        &self,
        snapshot: &dyn DeadRead,
        group: &LaneAndGroup,
    ) -> Result<Option<&DeadSummary>, StoreError> {
        let (lane, _) = *group;
        find_holding_letter(snapshot, self.of(group), &self.assignment, lane)
    }
}
