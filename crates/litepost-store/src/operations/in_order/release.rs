//! Releases the keys whose holding dead letters an operator has given up.
//!
//! Nobody has asked for these holds, so they need no further decision. Invariant: under `on_dead = "hold"`, nothing is released.

use std::collections::HashSet;

use litepost_core::pipeline::OperatorDecisions;
use serde_json::json;

use super::all_holds::list_groups_held_by_letters;
use super::group_letters::LettersByGroup;
use super::groups::is_unresolved;
use super::holds::{find_open_holders, is_in_doubt};
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::DeadSummary;
use crate::operations::operator::OperationTx;
use crate::operations::{Operator, cursors};
use crate::snapshot::Snapshot;
use crate::{StoreError, clock, routing};

/// A held group, its holding dead letter, and the open ones that hold it with that one.
struct ReleasableHold {
    held_group: BlockedGroupInLane,
    holding_letter: Option<DeadSummary>,
    open_holding_ids: Vec<i64>,
}

fn find_releasable_holds(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<ReleasableHold>, StoreError> {
    let held_groups = list_groups_held_by_letters(snapshot, destination)?;
    if held_groups.is_empty() || routing::holds_keys(snapshot.stored(), destination)? {
        return Ok(Vec::new());
    }

    let name_of = |held_group: &BlockedGroupInLane| (held_group.lane, held_group.line.clone());
    let letters = LettersByGroup::read(snapshot, destination, held_groups.iter().map(name_of))?;
    let describe_hold = |held_group| {
        let group = name_of(&held_group);
        let holding_letter = letters.holding_letter(snapshot, &group)?;
        let open_holding_ids = find_open_holders(holding_letter, letters.of(&group));
        Ok(ReleasableHold { held_group, holding_letter: holding_letter.cloned(), open_holding_ids })
    };
    held_groups.into_iter().map(describe_hold).collect()
}

fn release(tx: OperationTx<'_>, destination: &str, holds: &[ReleasableHold]) -> Result<(), StoreError> {
    holds.iter().try_for_each(|ReleasableHold { held_group, .. }| {
        let group_filter = KeyFilter::of(destination).in_lane(held_group.lane).in_line(&held_group.line);
        tx.write(|tx| tx.release_keys(&group_filter, clock::wall()))
    })
}

/// Releases the groups whose open holding dead letter `is_skipped`, and returns those dead letters. They stay open, like any
/// skipped event's. One that the destination may have applied needs a replay or a discard.
pub(in crate::operations) fn release_skipped(
    tx: OperationTx<'_>,
    destination: &str,
    is_skipped: impl Fn(&DeadSummary) -> bool,
) -> Result<Vec<DeadSummary>, StoreError> {
    let mut holds = find_releasable_holds(&*tx, destination)?;
    holds.retain(|hold| {
        hold.holding_letter
            .as_ref()
            .is_some_and(|letter| is_unresolved(letter) && !is_in_doubt(letter) && is_skipped(letter))
    });

    release(tx, destination, &holds)?;
    Ok(holds.into_iter().filter_map(|hold| hold.holding_letter).collect())
}

impl Operator {
    /// Releases the groups whose holding dead letters are all discarded, and returns their number. A dry run has not
    /// discarded `discarded_ids`.
    pub(in crate::operations) fn release_discarded(
        &self,
        only_destination: Option<&str>,
        discarded_ids: &HashSet<i64>,
    ) -> Result<usize, StoreError> {
        let find_holds = |snapshot: &dyn Snapshot, destination: &str| {
            let mut holds = find_releasable_holds(snapshot, destination)?;
            holds.retain(|hold| {
                // A replay that waits behind the held events has yet to be put ahead of them.
                let is_replayed = hold.holding_letter.as_ref().is_some_and(|letter| letter.replayed_as.is_some());
                let was_in_doubt = hold.held_group.row.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED);
                (!is_replayed || was_in_doubt) && hold.open_holding_ids.iter().all(|id| discarded_ids.contains(id))
            });
            Ok(holds)
        };

        let mut released_count = 0;
        for destination in self.read(cursors::destinations)? {
            let is_selected = only_destination.is_none_or(|name| name == destination);
            if !is_selected || self.read(|snapshot| find_holds(snapshot, &destination))?.is_empty() {
                continue;
            }

            released_count += self.with_exclusive_lanes("resume", &destination, |tx| {
                // The groups may have changed before the lanes were taken.
                let holds = find_holds(&*tx, &destination)?;
                release(tx, &destination, &holds)?;
                Ok((holds.len(), json!({ "lines": holds.len() })))
            })?;
        }
        Ok(released_count)
    }
}
