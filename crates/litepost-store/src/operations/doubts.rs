//! Releases the keys that are held behind events which a destination may have applied.
//!
//! Nobody has asked for such a hold, so it ends when its dead letters are resolved. Invariant: their replays precede the held events.

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use serde_json::json;

use super::in_order::{letter_filter, scope_of};
use super::{OperationScope, Operator, ReplayedDeadLetter, cursors, refused};
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::DeadFilter;
use crate::snapshot::Snapshot;
use crate::{StoreError, clock, routing};

/// A held key, with the ids of its unresolved dead letters of that kind.
struct InDoubtKey {
    destination: String,
    key: BlockedGroupInLane,
    scope: OperationScope,
    letters: Vec<i64>,
}

fn held_keys(destination: &str) -> KeyFilter<'_> {
    KeyFilter {
        error_code: Some(OperatorDecisions::MAY_BE_APPLIED),
        ..KeyFilter::of(destination).in_state(BlockedState::Held)
    }
}

/// With `on_dead = "hold"`, the operator releases keys.
fn find(snapshot: &dyn Snapshot, only: Option<&str>) -> Result<Vec<InDoubtKey>, StoreError> {
    let mut doubts = Vec::new();
    for destination in cursors::destinations(snapshot)?.into_iter().filter(|name| only.is_none_or(|only| only == name))
    {
        let keys = snapshot.keys(&held_keys(&destination), u32::MAX)?;
        if keys.is_empty() || routing::holds_keys(snapshot.stored(), &destination)? {
            continue;
        }
        let is_by_key = snapshot.split(&destination)?.ordering == litepost_core::Ordering::Key;
        for key in keys {
            let (scope, error_code) = (scope_of(&key.line), Some(OperatorDecisions::MAY_BE_APPLIED.into()));
            let letters = snapshot.dead_letters(&DeadFilter {
                done: Some(false),
                error_code,
                ..letter_filter(&destination, &scope)
            })?;
            let has_own_key = is_by_key && matches!(scope, OperationScope::Topic(_));
            let letters =
                letters.iter().filter(|letter| !has_own_key || letter.key.is_none()).map(|letter| letter.dead_id);
            doubts.push(InDoubtKey { destination: destination.clone(), key, scope, letters: letters.collect() });
        }
    }
    Ok(doubts)
}

impl Operator {
    /// Replays in order the keys whose dead letters `selection` includes, and returns those replays.
    pub(super) fn replay_in_doubt_groups(&self, selection: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let doubts = self.read(|snapshot| find(snapshot, selection.destination.as_deref()))?;
        if doubts.is_empty() {
            return Ok(Vec::new());
        }
        let selected = self.admin.select_dead(selection)?.0.map(|row| row.map(|(id, _)| id));
        let selected = selected.collect::<Result<std::collections::HashSet<_>, _>>()?;
        let chosen: Vec<&InDoubtKey> =
            doubts.iter().filter(|doubt| doubt.letters.iter().any(|id| selected.contains(id))).collect();
        if let Some(doubt) = chosen.iter().find(|doubt| !doubt.letters.iter().all(|id| selected.contains(id))) {
            return Err(refused(
                format!("{} has more dead letters that may be applied, and they must keep their order", doubt.key.line),
                "discard those that the destination has, then replay the others with one command",
            ));
        }
        let mut replayed = Vec::new();
        let in_doubt =
            DeadFilter { error_code: Some(OperatorDecisions::MAY_BE_APPLIED.into()), ..DeadFilter::default() };
        for doubt in chosen {
            replayed.extend(self.replay_scope_in_order(&doubt.destination, &doubt.scope, &in_doubt)?.report.replayed);
        }
        Ok(replayed)
    }

    /// Releases the keys that have no such dead letter left.
    pub(super) fn release_resolved_groups(&self, only: Option<&str>) -> Result<(), StoreError> {
        let mut resolved = self.read(|snapshot| find(snapshot, only))?;
        resolved.retain(|doubt| doubt.letters.is_empty());
        for doubts in resolved.chunk_by(|one, next| one.destination == next.destination) {
            let destination = &doubts[0].destination;
            self.with_exclusive_lanes("resume", destination, |tx| {
                let mut doubts = find(&*tx, Some(destination))?;
                doubts.retain(|doubt| doubt.letters.is_empty());
                for InDoubtKey { key, .. } in &doubts {
                    tx.write(|tx| {
                        tx.release_keys(&held_keys(destination).in_lane(key.lane).in_line(&key.line), clock::wall())
                    })?;
                }
                Ok(((), json!({ "error_code": OperatorDecisions::MAY_BE_APPLIED, "lines": doubts.len() })))
            })?;
        }
        Ok(())
    }
}
