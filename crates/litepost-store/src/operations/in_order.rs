//! Replays dead letters in order, before the later events of their keys.
//!
//! [`plain`] takes any selection of dead letters. This module selects by the held groups instead, for `--in-order`.
//!
//! A relay delivers an ordering group by position. So a held group is released only when its pending events are, by position, the
//! replays and then the held events. [`put_back`] does that without appending anything if the log has this order already, and
//! [`requeue`] in every other case. Invariant: an interruption leaves the order intact, and running the operation again finishes it.

mod all_holds;
mod go_ahead;
mod group_letters;
mod groups;
mod holds;
mod kept_holds;
mod key_history;
mod key_positions;
mod plain;
mod plan;
mod put_back;
mod release;
mod requeue;
mod selection;

use std::collections::HashSet;

use litepost_core::{OrderingGroup, OrderingGroupKind, hint};
use serde::Serialize;
use serde_json::json;

pub(crate) use self::group_letters::LettersByGroup;
use self::groups::InOrderReplayGroup;
pub use self::holds::{HeldGroup, HoldingLetter, oldest_hold};
pub(super) use self::kept_holds::groups_held_after_rewind;
use self::key_positions::KeyPositions;
pub use self::plain::ReplayOptions;
pub use self::plan::{RefusedReplay, ReplayRefusal};
pub(super) use self::release::release_skipped;
use super::chunks::{CHUNK_ROWS_MIN, TransactionBudget};
use super::operator::OperationTx;
use super::replay::{ReplayAppender, read_unresolved_letter, unknown_letter_error};
use super::{NewBody, OperationOutcome, OperationScope, Operator, ReplayedDeadLetter, refused};
use crate::StoreError;
use crate::dead::{DeadFilter, DeadSummary};
use crate::snapshot::Snapshot;

/// What [`Operator::replay_in_order`] did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InOrderReplayReport {
    /// The dead letters, in order.
    pub replayed: Vec<ReplayedDeadLetter>,
    /// Whether they go before held events, which were released. Otherwise they follow the pending events.
    pub put_back: bool,
}

/// A report, and the number of dead letters that stay open in the groups that were released, or in the whole
/// destination if that is the scope.
pub(super) struct InOrderReplayOutcome {
    pub(super) report: InOrderReplayReport,
    pub(super) left_open_count: usize,
    /// The selected ones that stay open to keep their keys' order.
    pub(super) refusals: Vec<RefusedReplay>,
}

impl InOrderReplayOutcome {
    /// Runs a plain replay, which returns its refusals, and adds up its chunks.
    pub(super) fn collect(
        replay: impl FnOnce(&mut dyn FnMut(OperationOutcome)) -> Result<Vec<RefusedReplay>, StoreError>,
    ) -> Result<Self, StoreError> {
        let mut report = InOrderReplayReport { replayed: Vec::new(), put_back: false };
        let refusals = replay(&mut |outcome| {
            report.put_back |= matches!(outcome, OperationOutcome::ReplayedInOrder(_));
            report.replayed.extend_from_slice(outcome.replays());
        })?;
        Ok(Self { report, left_open_count: 0, refusals })
    }
}

#[derive(Clone, Copy)]
struct InOrderReplayRequest<'a> {
    destination: &'a str,
    scope: &'a OperationScope,
    /// Narrows the scope; see [`Operator::run_selected`].
    selection: &'a DeadFilter,
    /// The id and the new body of the dead letter that is edited.
    edit: Option<(i64, &'a NewBody)>,
    /// See [`ReplayOptions::out_of_order`].
    out_of_order: bool,
}

impl<'a> InOrderReplayRequest<'a> {
    /// The new body of `letter`, if this request edits it.
    fn edited_body_of(self, letter: &DeadSummary) -> Option<&'a NewBody> {
        self.edit.filter(|(dead_id, _)| *dead_id == letter.dead_id).map(|(_, body)| body)
    }
}

impl Operator {
    /// Replays the unresolved dead letters of a key in their original order, before its pending events, and releases any hold.
    /// Skipped events that are older than the one that holds it then stay open, and so do those that are overtaken.
    pub fn replay_in_order(&mut self, destination: &str, key: &str) -> Result<InOrderReplayReport, StoreError> {
        let scope = OperationScope::Key(key.into());
        Ok(self.replay_scope_in_order(destination, &scope, &DeadFilter::default(), ReplayOptions::default())?.report)
    }

    /// As [`Operator::replay_in_order`], for the selected dead letters of a key or of a topic's ordering group. For
    /// a whole destination, it replays the dead letter that holds each group, and for a topic that is not held, each key.
    pub(super) fn replay_scope_in_order(
        &self,
        destination: &str,
        scope: &OperationScope,
        selection: &DeadFilter,
        options: ReplayOptions<'_>,
    ) -> Result<InOrderReplayOutcome, StoreError> {
        let ReplayOptions { edit, out_of_order, .. } = options;
        let request = InOrderReplayRequest { destination, scope, selection, edit, out_of_order };
        let groups = self.read(|snapshot| groups::select_groups(snapshot, request))?;
        let selected_ids = groups.iter().flat_map(|group| &group.letters).map(|letter| letter.dead_id).collect();
        let plans = self.plan_replays(Some(destination), selected_ids, out_of_order)?;

        // The other dead letters of an edit are replayed only with it.
        let is_edited = |refusal: &&RefusedReplay| edit.is_some_and(|(dead_id, _)| dead_id == refusal.dead_id);
        if let Some(refusal) = plans.iter().flat_map(|plan| &plan.refusals).find(is_edited) {
            return InOrderReplayOutcome::collect(|_| Ok(vec![refusal.clone()]));
        }

        if !groups.is_empty() && groups.iter().all(|group| group.held_group.is_none()) {
            return InOrderReplayOutcome::collect(|on_chunk| self.run_replays(plans, options, on_chunk));
        }

        let holding_ids: HashSet<i64> =
            plans.iter().flat_map(|plan| plan.holding_ids.values().flatten()).copied().collect();
        let refusals: Vec<RefusedReplay> = plans.into_iter().flat_map(|plan| plan.refusals).collect();
        let refused_ids: HashSet<i64> = refusals.iter().map(|refusal| refusal.dead_id).collect();
        let remove_refused = |groups: &mut Vec<InOrderReplayGroup>| {
            let keeps_hold =
                |letter: &DeadSummary| refused_ids.contains(&letter.dead_id) && holding_ids.contains(&letter.dead_id);
            groups.retain_mut(|group| {
                let stays_held = group.letters.iter().any(keeps_hold);
                group.letters.retain(|letter| !refused_ids.contains(&letter.dead_id));
                !stays_held && !group.letters.is_empty()
            });
        };
        Ok(InOrderReplayOutcome { refusals, ..self.replay_held_groups(request, groups, remove_refused)? })
    }

    /// Replays the selected groups in as many transactions as they need, without the dead letters that `remove_refused` takes out.
    fn replay_held_groups(
        &self,
        request: InOrderReplayRequest<'_>,
        mut remaining_groups: Vec<InOrderReplayGroup>,
        remove_refused: impl Fn(&mut Vec<InOrderReplayGroup>),
    ) -> Result<InOrderReplayOutcome, StoreError> {
        let action = if request.edit.is_some() { "edit" } else { "replay in order" };
        let mut report = InOrderReplayReport { replayed: Vec::new(), put_back: false };
        let mut left_open_count = self.read(|snapshot| count_left_unresolved(snapshot, request, &remaining_groups))?;
        let has_selection = !remaining_groups.is_empty();
        remove_refused(&mut remaining_groups);
        if has_selection && remaining_groups.is_empty() {
            return Ok(InOrderReplayOutcome { report, left_open_count, refusals: Vec::new() });
        }

        let mut key_positions = KeyPositions::default();
        let has_many_letters = count_letters(&remaining_groups) > CHUNK_ROWS_MIN;
        if (has_many_letters || remaining_groups.len() > 1) && !self.dry_run {
            // This may take several transactions, so a dry run finds any refusal before the first one commits.
            self.read(|snapshot| {
                replay_chunk(OperationTx::DryRun(snapshot), request, &mut remaining_groups.clone(), &mut key_positions)
            })?;
        }

        let newest_id = remaining_groups.iter().flat_map(|group| &group.letters).map(|letter| letter.dead_id).max();
        let mut newer_unresolved_filter = Some(DeadFilter {
            after: newest_id.unwrap_or(0),
            done: Some(false),
            ..letter_filter(request.destination, request.scope)
        });

        loop {
            let (chunk_report, budget) = self.with_exclusive_lanes(action, request.destination, |tx| {
                // The relay may save more dead letters when it hands over its lanes, so the first chunk selects again.
                // A large selection is repeated only if there are newer ones.
                if let Some(filter) = newer_unresolved_filter.take()
                    && (!has_many_letters || tx.count_dead(&filter)? > 0)
                {
                    remaining_groups = groups::select_groups(&*tx, request)?;
                    left_open_count = count_left_unresolved(&*tx, request, &remaining_groups)?;
                    remove_refused(&mut remaining_groups);
                }
                let (chunk_report, budget) = replay_chunk(tx, request, &mut remaining_groups, &mut key_positions)?;
                self.keep_lanes(!remaining_groups.is_empty());

                let mut audit_detail = plain::audit_detail(&chunk_report, request.edit, request.out_of_order);
                if *request.scope != OperationScope::Destination {
                    audit_detail[request.scope.kind()] = json!(request.scope.name());
                }
                Ok(((chunk_report, budget), audit_detail))
            })?;
            report.replayed.extend(chunk_report.replayed);
            report.put_back |= chunk_report.put_back;

            let to_i64 = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
            let replayed_count = report.replayed.len();
            self.report_progress(to_i64(replayed_count), to_i64(replayed_count + count_letters(&remaining_groups)));

            if remaining_groups.is_empty() {
                report.replayed.sort_by_key(|replay| replay.replayed_as);
                return Ok(InOrderReplayOutcome { report, left_open_count, refusals: Vec::new() });
            }
            self.yield_write_lock(&budget);
        }
    }
}

/// Whether a replay in order would find dead letters. Fails if it would refuse the selection.
pub fn has_letters_to_replay(
    snapshot: &dyn Snapshot,
    destination: &str,
    scope: &OperationScope,
    selection: &DeadFilter,
) -> Result<bool, StoreError> {
    let request = InOrderReplayRequest { destination, scope, selection, edit: None, out_of_order: false };
    // Resolved ones count, because a replay may be waiting.
    let has_letters = snapshot.count_dead(&letter_filter(destination, scope))? > 0;
    Ok(has_letters && !groups::select_groups(snapshot, request)?.is_empty())
}

/// Whether a key or topic has unresolved dead letters at a destination.
pub fn has_dead_letters(
    snapshot: &dyn Snapshot,
    destination: &str,
    scope: &OperationScope,
) -> Result<bool, StoreError> {
    let unresolved_letters = DeadFilter { done: Some(false), ..letter_filter(destination, scope) };
    Ok(snapshot.count_dead(&unresolved_letters)? > 0)
}

/// Selects the dead letters of a key or topic, resolved or not.
pub(super) fn letter_filter(destination: &str, scope: &OperationScope) -> DeadFilter {
    let destination_filter = DeadFilter { destination: Some(destination.into()), ..DeadFilter::default() };
    match scope {
        OperationScope::Key(key) => DeadFilter { key: Some(key.clone()), ..destination_filter },
        OperationScope::Topic(topic) => DeadFilter { topic: Some(topic.clone()), ..destination_filter },
        OperationScope::Destination => destination_filter,
    }
}

/// The key or topic whose events may be in `group`.
pub(super) fn scope_of(group: &OrderingGroup) -> OperationScope {
    let name = group.name.to_string();
    if group.kind == OrderingGroupKind::Key { OperationScope::Key(name) } else { OperationScope::Topic(name) }
}

fn count_letters(groups: &[InOrderReplayGroup]) -> usize {
    groups.iter().map(|group| group.letters.len()).sum()
}

/// Counts the dead letters that the replay of `groups` leaves unresolved: in those groups, or in the whole scope if it
/// covers several keys.
fn count_left_unresolved(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    groups: &[InOrderReplayGroup],
) -> Result<usize, StoreError> {
    let covers_keys = match request.scope {
        OperationScope::Destination => true,
        OperationScope::Topic(_) => groups.iter().any(InOrderReplayGroup::is_held_key),
        OperationScope::Key(_) => false,
    };
    if !covers_keys {
        return Ok(groups.iter().map(|group| group.left_open_count).sum());
    }

    let unresolved_letters = DeadFilter { done: Some(false), ..letter_filter(request.destination, request.scope) };
    let unresolved_count = usize::try_from(snapshot.count_dead(&unresolved_letters)?).unwrap_or(0);
    let selected_count = groups.iter().map(|group| groups::count_unresolved(&group.letters)).sum();
    Ok(unresolved_count.saturating_sub(selected_count))
}

/// Refuses a replay in order that would still work out of order.
fn out_of_order_only(destination: &str, message: String) -> StoreError {
    let hint = hint!(
        "replay with --out-of-order instead of --in-order; if the replay then waits, release the held events with \
         `litepost resume {destination} --key KEY` (or `--topic TOPIC`)"
    );
    refused(message, hint)
}

/// Refuses a request that selects nothing, with the reason.
fn refuse_empty_selection<T>(snapshot: &dyn Snapshot, request: InOrderReplayRequest<'_>) -> Result<T, StoreError> {
    let InOrderReplayRequest { destination, scope, .. } = request;
    if *scope == OperationScope::Destination {
        return Err(refused(
            format!("{destination} has no held key or topic that this replay can release"),
            hint!(
                "give --key or --topic for one that is paused or in doubt, and omit --in-order for dead letters that hold \
                 nothing; `litepost blocked` lists the held ones"
            ),
        ));
    }

    let has_open_letters = has_dead_letters(snapshot, destination, scope)?;
    if has_open_letters && let OperationScope::Topic(topic) = scope {
        return Err(refused(
            format!(
                "the open dead letters of {destination} with the topic {topic} are not selected, or hold nothing that this replay can release"
            ),
            hint!("find their IDs and keys with `litepost dead list`; give --key for one key, or omit --in-order"),
        ));
    }

    let message = format!("{destination} has no dead letter with the {} {} to replay", scope.kind(), scope.name());
    let hint = if has_open_letters {
        hint!("the open ones are not selected; find their IDs and keys with `litepost dead list`")
    } else {
        hint!("run `litepost dead list` to see the dead letters")
    };
    Err(refused(message, hint))
}

/// Replays dead letters and removes them from `remaining_groups`, until the transaction's budget is used up. A dry run
/// covers all of them.
fn replay_chunk(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    remaining_groups: &mut Vec<InOrderReplayGroup>,
    key_positions: &mut KeyPositions,
) -> Result<(InOrderReplayReport, TransactionBudget), StoreError> {
    if remaining_groups.is_empty() {
        return refuse_empty_selection(&*tx, request);
    }

    let mut budget = TransactionBudget::start();
    let mut appender = ReplayAppender::default();
    // Reading these takes a pass over the dead letters. One group's replay does not change those of another.
    let mut decisions = None;
    let is_dry_run = tx.writer().is_none();
    let batch_size = if is_dry_run { usize::MAX } else { CHUNK_ROWS_MIN };
    let mut report = InOrderReplayReport { replayed: Vec::new(), put_back: false };

    let mut finished_count = 0;
    while let Some(group) = remaining_groups.get_mut(finished_count)
        && (is_dry_run || !budget.is_full())
    {
        let newest_batch_start = group.letters.len().saturating_sub(batch_size);
        let replays = match group.reload_held_group(&*tx, request.destination)? {
            None => {
                // No events are held behind these dead letters, so they are appended to the log, oldest first.
                let oldest_letters: Vec<_> = group.letters.drain(..batch_size.min(group.letters.len())).collect();
                append_replays(tx, request, &oldest_letters, &mut appender, &mut budget)?
            }
            Some(held_group)
                if group.can_put_back
                    && put_back::is_possible(
                        &*tx,
                        request,
                        &held_group,
                        &group.letters[newest_batch_start..],
                        key_positions,
                        &mut budget,
                    )? =>
            {
                // They become pending again at their own positions, newest first. The oldest releases the held events.
                let newest_letters = group.letters.split_off(newest_batch_start);
                let releases_group = newest_batch_start == 0;
                put_back::reinstate_letters(tx, held_group, &newest_letters, releases_group, &mut budget)?
            }
            Some(held_group) => {
                // All replays are appended at once, followed by copies of the held events.
                let letters = std::mem::take(&mut group.letters);
                let decisions = match &mut decisions {
                    Some(decisions) => decisions,
                    unread => unread.insert(tx.decisions(request.destination)?),
                };
                let pending_group = requeue::PendingGroup {
                    blocked_group: &held_group,
                    known_seqs: None,
                    decisions,
                    fallback_filter: None,
                };
                requeue::requeue_group(tx, request, pending_group, &letters, &mut appender, &mut budget)?
                    .ok_or_else(|| requeue::too_large_error(request.destination, &held_group))?
            }
        };

        if group.held_group.is_some() {
            // A malformed replay would not be delivered, and the released events would go on without it.
            tx.write(|tx| replays.iter().try_for_each(|replay| require_well_formed(tx, replay)))?;
            report.put_back = true;
        }
        report.replayed.extend(replays);
        finished_count += usize::from(group.letters.is_empty());
    }

    remaining_groups.drain(..finished_count);
    Ok((report, budget))
}

/// Appends the replays of `letters` to the log.
fn append_replays(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    letters: &[DeadSummary],
    appender: &mut ReplayAppender,
    budget: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    let mut replays = Vec::new();
    let unchanged_body = NewBody::default();
    for letter in letters {
        let bytes = recheck_and_add_to_budget(&*tx, letter, budget)?;
        let body = request.edited_body_of(letter).unwrap_or(&unchanged_body);
        let replay = appender.append(tx, letter, bytes, body)?;
        replays.push(replay);
    }
    Ok(replays)
}

/// Checks that a dead letter is unchanged, counts it against the transaction's budget, and returns its size in bytes.
fn recheck_and_add_to_budget(
    snapshot: &dyn Snapshot,
    letter: &DeadSummary,
    budget: &mut TransactionBudget,
) -> Result<i64, StoreError> {
    // Another operator may have resolved or purged it since the selection, and its id may have been reused.
    let (stored_letter, bytes) = read_unresolved_letter(snapshot, letter.dead_id)?;
    if stored_letter != *letter {
        return Err(unknown_letter_error(letter.dead_id));
    }

    budget.add_rows(1);
    budget.add_bytes(bytes);
    Ok(bytes)
}

/// Fails if the replayed event is malformed. It would become a dead letter that holds no group, so the held events
/// would be delivered without it.
fn require_well_formed(snapshot: &dyn Snapshot, replay: &ReplayedDeadLetter) -> Result<(), StoreError> {
    match snapshot.event(replay.replayed_as)?.and_then(|event| event.defect.clone()) {
        Some(defect) => Err(malformed_letter_error(replay.dead_id, &defect)),
        None => Ok(()),
    }
}

fn malformed_letter_error(dead_id: i64, defect: &str) -> StoreError {
    refused(
        format!("dead letter {dead_id} is malformed and would not be delivered: {defect}"),
        hint!("correct it with `litepost dead edit ID --in-order`, or give it up with `litepost dead discard ID`"),
    )
}
