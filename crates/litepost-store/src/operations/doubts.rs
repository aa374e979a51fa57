//! Releases the keys that are held behind events which a destination may have applied.
//!
//! Nobody has asked for such a hold, so it ends when its dead letters are resolved. Invariant: their replays precede the held events.

use std::collections::HashSet;

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use serde_json::json;

use super::in_order::{letter_filter, scope_of};
use super::{OperationScope, Operator, ReplayedDeadLetter, cursors, refused};
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::DeadFilter;
use crate::snapshot::Snapshot;
use crate::{StoreError, clock, routing};

/// An ordering group that is held by dead letters which the destination may have applied.
struct InDoubtGroup {
    destination: String,
    held_group: BlockedGroupInLane,
    scope: OperationScope,
    unresolved_ids: Vec<i64>,
}

/// Selects the groups that are held because the destination may have applied one of their events.
fn in_doubt_filter(destination: &str) -> KeyFilter<'_> {
    KeyFilter {
        error_code: Some(OperatorDecisions::MAY_BE_APPLIED),
        ..KeyFilter::of(destination).in_state(BlockedState::Held)
    }
}

/// Finds the groups that are held by dead letters which the destination may have applied. Leaves out destinations with
/// `on_dead = "hold"`, where the operator releases groups.
fn find_in_doubt_groups(
    snapshot: &dyn Snapshot,
    only_destination: Option<&str>,
) -> Result<Vec<InDoubtGroup>, StoreError> {
    let is_selected = |destination: &String| only_destination.is_none_or(|name| name == destination);

    let mut groups = Vec::new();
    for destination in cursors::destinations(snapshot)?.into_iter().filter(is_selected) {
        let held_groups = snapshot.keys(&in_doubt_filter(&destination), /* limit */ u32::MAX)?;
        if held_groups.is_empty() || routing::holds_keys(snapshot.stored(), &destination)? {
            continue;
        }

        let assignment = snapshot.split(&destination)?;
        let is_ordered_by_key = assignment.ordering == litepost_core::Ordering::Key;
        for held_group in held_groups {
            let ordering_group = &held_group.line;
            let scope = scope_of(ordering_group);
            let error_code = Some(OperatorDecisions::MAY_BE_APPLIED.into());
            let unresolved_filter = DeadFilter { done: Some(false), error_code, ..letter_filter(&destination, &scope) };
            let letters = snapshot.dead_letters(&unresolved_filter)?;

            // When events are ordered by key, a topic's group has only those without a key.
            let is_keyless_group = is_ordered_by_key && matches!(scope, OperationScope::Topic(_));
            let group_letters = letters.iter().filter(|letter| !is_keyless_group || letter.key.is_none());
            let unresolved_ids = group_letters.map(|letter| letter.dead_id).collect();
            groups.push(InDoubtGroup { destination: destination.clone(), held_group, scope, unresolved_ids });
        }
    }
    Ok(groups)
}

impl Operator {
    /// Replays in order the selected dead letters that hold a group because the destination may have applied them.
    /// Fails if `selection` includes only some of a group's.
    pub(super) fn replay_in_doubt_groups(&self, selection: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let groups = self.read(|snapshot| find_in_doubt_groups(snapshot, selection.destination.as_deref()))?;
        if groups.is_empty() {
            return Ok(Vec::new());
        }

        let (selected_rows, _count) = self.admin.select_dead(selection)?;
        let selected_ids =
            selected_rows.map(|row| row.map(|(dead_id, _seq)| dead_id)).collect::<Result<HashSet<_>, _>>()?;
        let is_selected = |dead_id: &i64| selected_ids.contains(dead_id);
        let selected_groups: Vec<_> =
            groups.iter().filter(|group| group.unresolved_ids.iter().any(is_selected)).collect();
        if let Some(group) = selected_groups.iter().find(|group| !group.unresolved_ids.iter().all(is_selected)) {
            return Err(refused(
                format!(
                    "{} has more dead letters that may be applied, and they must keep their order",
                    group.held_group.line
                ),
                "discard those that the destination has, then replay the others with one command",
            ));
        }

        let mut replays = Vec::new();
        let in_doubt_letters =
            DeadFilter { error_code: Some(OperatorDecisions::MAY_BE_APPLIED.into()), ..DeadFilter::default() };
        for group in selected_groups {
            let outcome = self.replay_scope_in_order(&group.destination, &group.scope, &in_doubt_letters)?;
            replays.extend(outcome.report.replayed);
        }
        Ok(replays)
    }

    /// Releases the groups that were held by possibly applied dead letters, once all of those are resolved.
    pub(super) fn release_resolved_groups(&self, only_destination: Option<&str>) -> Result<(), StoreError> {
        let mut resolved_groups = self.read(|snapshot| find_in_doubt_groups(snapshot, only_destination))?;
        resolved_groups.retain(|group| group.unresolved_ids.is_empty());

        for destination_groups in resolved_groups.chunk_by(|a, b| a.destination == b.destination) {
            let destination = &destination_groups[0].destination;
            self.with_exclusive_lanes("resume", destination, |tx| {
                // The groups may have changed before the lanes were taken.
                let mut groups = find_in_doubt_groups(&*tx, Some(destination))?;
                groups.retain(|group| group.unresolved_ids.is_empty());

                for InDoubtGroup { held_group, .. } in &groups {
                    let group_filter = in_doubt_filter(destination).in_lane(held_group.lane).in_line(&held_group.line);
                    tx.write(|tx| tx.release_keys(&group_filter, clock::wall()))?;
                }
                Ok(((), json!({ "error_code": OperatorDecisions::MAY_BE_APPLIED, "lines": groups.len() })))
            })?;
        }
        Ok(())
    }
}
