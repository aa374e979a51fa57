//! Pauses and resumes destinations, topics and keys.
//!
//! No relay can acquire a lane of a paused destination; a paused topic or key is blocked as if behind a failed event.
//! Invariants: a pause lasts until an operator resumes it, across restarts; a relay that holds a lane while a pause is stored gets a
//! notice of it.

use litepost_core::hint;
use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::operator::OperationTx;
use super::unfinished_skip::SkipSelection;
use super::{OperationScope, Operator, PauseRecord, refused, shared_pauses};
use crate::admin::KeyFilter;
use crate::snapshot::Snapshot;
use crate::{StoreError, clock};

/// The files that a command pauses or resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PauseExtent {
    /// Only this one, which must know the destination.
    #[default]
    OneFile,
    /// All files of a pattern or a `db_dir`, including those that no relay has opened yet and those created later. The
    /// caller runs the operation in each file that exists.
    AllFiles,
}

/// What [`Operator::resume`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ResumeReport {
    /// Pauses that ended.
    pub pauses: usize,
    /// Blocked keys that were released.
    pub lines: usize,
}

impl Operator {
    /// Stops delivery of a destination, topic or key. False if it was paused already.
    pub fn pause(&mut self, destination: &str, scope: &OperationScope) -> Result<bool, StoreError> {
        self.pause_in(PauseExtent::OneFile, destination, scope)
    }

    pub(super) fn pause_in(
        &self,
        extent: PauseExtent,
        destination: &str,
        scope: &OperationScope,
    ) -> Result<bool, StoreError> {
        if matches!(scope, OperationScope::Topic(name) if name.is_empty()) {
            return Err(refused(
                "the topic must not be empty",
                "give a topic name, or omit --topic and --key to pause the whole destination",
            ));
        }

        self.change_pauses(extent, "pause", destination, /* releases_keys */ false, |tx| {
            // This pause replaces that of an unfinished command, which would end with the command.
            let is_new_pause = find_pause(&*tx, destination, scope)?.is_none_or(|pause| pause.is_unfinished_command());
            for pause in unfinished_skips(&*tx, destination, scope)? {
                tx.write(|tx| tx.delete_pause(destination, &pause.kind, &pause.name))?;
            }
            // A dry run has no writer.
            if let Some(tx) = tx.writer().filter(|_| is_new_pause) {
                tx.save_pause(&PauseRecord {
                    destination: destination.into(),
                    kind: scope.kind().into(),
                    name: scope.name().into(),
                    paused_at: clock::wall(),
                    actor: self.attribution.actor.clone(),
                    reason: self.attribution.reason.clone(),
                })?;
            }
            if extent == PauseExtent::AllFiles
                && let Some(pause) = find_pause(&*tx, destination, scope)?
            {
                tx.write(|tx| shared_pauses::mark(tx, &pause))?;
            }
            Ok((is_new_pause, json!({ "scope": scope.kind(), "name": scope.name(), "new": is_new_pause })))
        })
    }

    /// Ends a pause. A topic or key that is not paused is released from behind its dead letter (`on_dead = "hold"`).
    pub fn resume(&mut self, destination: &str, scope: &OperationScope) -> Result<ResumeReport, StoreError> {
        self.resume_in(PauseExtent::OneFile, destination, scope)
    }

    pub(super) fn resume_in(
        &self,
        extent: PauseExtent,
        destination: &str,
        scope: &OperationScope,
    ) -> Result<ResumeReport, StoreError> {
        let releases_keys = *scope != OperationScope::Destination;
        self.change_pauses(extent, "resume", destination, releases_keys, |tx| {
            let pause = find_pause(&*tx, destination, scope)?;
            let unfinished_skip = unfinished_skips(&*tx, destination, scope)?.into_iter().next();
            if let Some(pause) = unfinished_skip.or_else(|| pause.clone().filter(PauseRecord::is_unfinished_command)) {
                return Err(refused(
                    format!("{destination} is paused by an unfinished command"),
                    hint!(
                        "{}; to keep its partial result instead, pause the destination yourself and then resume it",
                        pause.finishing_step()
                    ),
                ));
            }

            let held_groups = KeyFilter::of(destination).in_state(BlockedState::Held);
            let groups_to_release = match (scope, &pause) {
                // The pause of a whole destination blocks no individual group.
                (OperationScope::Destination, _) => None,
                // Release all paused groups, because a key may be paused both for its topic and for itself. The relay
                // blocks those again that are still paused.
                (_, Some(_)) => Some(KeyFilter { error_code: Some(OperatorDecisions::PAUSED), ..held_groups }),
                (_, None) => {
                    let named_group = (scope.kind(), scope.name());
                    Some(KeyFilter { line: Some(named_group), ..held_groups })
                }
            };
            let release_totals = groups_to_release.map(|filter| tx.key_totals(&filter)).transpose()?;
            let group_count = release_totals.map_or(0, |totals| totals.keys);
            if extent == PauseExtent::AllFiles {
                tx.write(|tx| shared_pauses::unmark(tx, destination, scope))?;
            }
            if pause.is_none() && group_count == 0 {
                return match extent {
                    PauseExtent::OneFile => Err(nothing_to_resume(destination)),
                    PauseExtent::AllFiles => Ok((ResumeReport { pauses: 0, lines: 0 }, Json::Null)),
                };
            }

            tx.write(|tx| {
                tx.delete_pause(destination, scope.kind(), scope.name())?;
                groups_to_release.map_or(Ok(()), |filter| tx.release_keys(&filter, clock::wall()))
            })?;
            let report = ResumeReport { pauses: pause.is_some().into(), lines: group_count };
            Ok((report, json!({ "scope": scope.kind(), "name": scope.name(), "lines": group_count })))
        })
    }

    /// Runs `operation` with the destination's lanes or, if the operator allows it, beside a relay that keeps them. Blocked
    /// keys belong to a lane's holder, so releasing them always needs the lanes.
    fn change_pauses<T>(
        &self,
        extent: PauseExtent,
        action: &'static str,
        destination: &str,
        releases_keys: bool,
        mut operation: impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        let result = match extent {
            PauseExtent::OneFile => self.with_exclusive_lanes(action, destination, &mut operation),
            PauseExtent::AllFiles => self.with_exclusive_lanes_of(action, Some(destination), &mut operation),
        };

        match result {
            Err(StoreError::LaneHeld { .. }) if self.pauses_beside_calls && !releases_keys => {
                self.run_beside_holders(action, destination, operation)
            }
            result => result,
        }
    }
}

/// The refusal of a resume that finds nothing. With [`PauseExtent::AllFiles`], a file returns an empty report instead.
#[must_use]
pub fn nothing_to_resume(destination: &str) -> StoreError {
    refused(
        format!("no matching pause or hold at {destination}"),
        hint!("run `litepost status` to list the pauses, then pass the same --topic or --key"),
    )
}

/// The pauses of unfinished skips, if `scope` is the whole destination.
fn unfinished_skips(
    snapshot: &dyn Snapshot,
    destination: &str,
    scope: &OperationScope,
) -> Result<Vec<PauseRecord>, StoreError> {
    let mut pauses = snapshot.pauses()?;
    pauses.retain(|pause| {
        pause.destination == destination && pause.kind == scope.kind() && SkipSelection::of_pause(pause).is_some()
    });
    Ok(pauses)
}

pub(super) fn find_pause(
    snapshot: &dyn Snapshot,
    destination: &str,
    scope: &OperationScope,
) -> Result<Option<PauseRecord>, StoreError> {
    let pause_key = (destination, scope.kind(), scope.name());
    Ok(snapshot.pauses()?.into_iter().find(|pause| (&*pause.destination, &*pause.kind, &*pause.name) == pause_key))
}
