//! Replays dead letters in order, before the events that are held behind them.
//!
//! A relay delivers an ordering group by position. So a held group is released only when its pending events are, by position, the
//! replays and then the held events. [`put_back`] does that without appending anything if the log has this order already, and
//! [`requeue`] in every other case. Invariant: an interruption leaves the order intact, and running the operation again finishes it.

mod groups;
mod holds;
mod put_back;
mod requeue;
mod selection;

use litepost_core::{OrderingGroup, OrderingGroupKind};
use serde::Serialize;
use serde_json::json;

use self::groups::InOrderReplayGroup;
pub use self::holds::{HeldGroup, HoldingLetter, oldest_hold};
use super::chunks::{CHUNK_ROWS_MIN, TransactionBudget};
use super::operator::OperationTx;
use super::replay::{ReplayAppender, read_unresolved_letter, unknown_letter_error};
use super::{NewBody, OperationScope, Operator, ReplayedDeadLetter, refused};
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

/// A report, and the number of dead letters that stay open in the groups that were released.
pub(super) struct InOrderReplayOutcome {
    pub(super) report: InOrderReplayReport,
    pub(super) left_open_count: usize,
}

#[derive(Clone, Copy)]
struct InOrderReplayRequest<'a> {
    destination: &'a str,
    scope: &'a OperationScope,
    /// Narrows the scope; see [`Operator::run_selected`].
    selection: &'a DeadFilter,
    /// The id and the new body of the dead letter that is edited.
    edit: Option<(i64, &'a NewBody)>,
}

impl<'a> InOrderReplayRequest<'a> {
    fn edited_body_of(self, letter: &DeadSummary) -> Option<&'a NewBody> {
        self.edit.filter(|(dead_id, _)| *dead_id == letter.dead_id).map(|(_, body)| body)
    }
}

impl Operator {
    /// Replays the unresolved dead letters of a key in their original order. If the key is held (`on_dead = "hold"`), they go
    /// before its held events and it is released. Skipped events that are older than the one that holds it then stay open.
    pub fn replay_in_order(&mut self, destination: &str, key: &str) -> Result<InOrderReplayReport, StoreError> {
        Ok(self.replay_scope_in_order(destination, &OperationScope::Key(key.into()), &DeadFilter::default())?.report)
    }

    /// As [`Operator::replay_in_order`], for the selected dead letters of a key or of a topic's ordering group.
    pub(super) fn replay_scope_in_order(
        &self,
        destination: &str,
        scope: &OperationScope,
        selection: &DeadFilter,
    ) -> Result<InOrderReplayOutcome, StoreError> {
        self.run_in_order("replay in order", InOrderReplayRequest { destination, scope, selection, edit: None })
    }

    /// Replays in order the key of a dead letter, or its topic if it has no key, and gives that dead letter another body.
    pub(super) fn edit_in_order(
        &self,
        letter: &DeadSummary,
        body: &NewBody,
        selection: &DeadFilter,
    ) -> Result<InOrderReplayOutcome, StoreError> {
        let scope = letter.key.clone().map_or_else(|| OperationScope::Topic(letter.topic.clone()), OperationScope::Key);
        let edit = Some((letter.dead_id, body));
        self.run_in_order(
            "edit",
            InOrderReplayRequest { destination: &letter.destination, scope: &scope, selection, edit },
        )
    }

    fn run_in_order(
        &self,
        action: &'static str,
        request: InOrderReplayRequest<'_>,
    ) -> Result<InOrderReplayOutcome, StoreError> {
        let mut left = self.read(|snapshot| groups::select_groups(snapshot, request))?;
        let is_long = count(&left) > CHUNK_ROWS_MIN;
        if (is_long || left.len() > 1) && !self.dry_run {
            // A refusal must come before the first chunk.
            self.read(|snapshot| replay_chunk(OperationTx::DryRun(snapshot), request, &mut left.clone()))?;
        }
        let newest = left.iter().flat_map(|group| &group.letters).map(|letter| letter.dead_id).max();
        let mut newer = Some(DeadFilter {
            after: newest.unwrap_or(0),
            done: Some(false),
            ..letter_filter(request.destination, request.scope)
        });
        let mut all = InOrderReplayReport { replayed: Vec::new(), put_back: false };
        let mut left_open_count = count_left_open(&left);

        loop {
            let (done, chunk) = self.with_exclusive_lanes(action, request.destination, |tx| {
                // The relay may save more dead letters when it hands over its lanes.
                if let Some(newer) = newer.take()
                    && (!is_long || tx.count_dead(&newer)? > 0)
                {
                    left = groups::select_groups(&*tx, request)?;
                    left_open_count = count_left_open(&left);
                }
                let (done, chunk) = replay_chunk(tx, request, &mut left)?;
                let mut detail = json!({ "letters": done.replayed, "put_back": done.put_back });
                detail[request.scope.kind()] = json!(request.scope.name());
                if let Some((dead_id, body)) = request.edit {
                    detail["letter"] = json!(done.replayed.iter().find(|letter| letter.dead_id == dead_id));
                    detail["payload"] = json!(body.payload.is_some());
                    detail["headers"] = json!(body.headers.is_some());
                }
                Ok(((done, chunk), detail))
            })?;
            all.replayed.extend(done.replayed);
            all.put_back |= done.put_back;
            let number = |letters: usize| i64::try_from(letters).unwrap_or(i64::MAX);
            self.report_progress(number(all.replayed.len()), number(all.replayed.len() + count(&left)));
            if left.is_empty() {
                all.replayed.sort_by_key(|letter| letter.replayed_as);
                return Ok(InOrderReplayOutcome { report: all, left_open_count });
            }
            self.yield_write_lock(&chunk);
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
    let request = InOrderReplayRequest { destination, scope, selection, edit: None };
    Ok(has_dead_letters(snapshot, destination, scope)? && !groups::select_groups(snapshot, request)?.is_empty())
}

/// Whether a key or topic has unresolved dead letters at a destination.
pub fn has_dead_letters(
    snapshot: &dyn Snapshot,
    destination: &str,
    scope: &OperationScope,
) -> Result<bool, StoreError> {
    Ok(snapshot.count_dead(&DeadFilter { done: Some(false), ..letter_filter(destination, scope) })? > 0)
}

/// The dead letters of a key or topic, resolved or not.
pub(super) fn letter_filter(destination: &str, scope: &OperationScope) -> DeadFilter {
    let all = DeadFilter { destination: Some(destination.into()), ..DeadFilter::default() };
    match scope {
        OperationScope::Key(key) => DeadFilter { key: Some(key.clone()), ..all },
        OperationScope::Topic(topic) => DeadFilter { topic: Some(topic.clone()), ..all },
        OperationScope::Destination => all,
    }
}

/// The events that may be in a key's or a topic's ordering group.
pub(super) fn scope_of(line: &OrderingGroup) -> OperationScope {
    let name = line.name.to_string();
    if line.kind == OrderingGroupKind::Key { OperationScope::Key(name) } else { OperationScope::Topic(name) }
}

fn count(groups: &[InOrderReplayGroup]) -> usize {
    groups.iter().map(|group| group.letters.len()).sum()
}

fn count_left_open(groups: &[InOrderReplayGroup]) -> usize {
    groups.iter().map(|group| group.left_open_count).sum()
}

/// Replays dead letters and removes them from `left`, until the chunk is full. A dry run covers all of them.
fn replay_chunk(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    left: &mut Vec<InOrderReplayGroup>,
) -> Result<(InOrderReplayReport, TransactionBudget), StoreError> {
    if left.is_empty() {
        let InOrderReplayRequest { destination, scope, .. } = request;
        let message = format!("{destination} has no dead letter with the {} {} to replay", scope.kind(), scope.name());
        let hint = if has_dead_letters(&*tx, destination, scope)? {
            "the open ones are not selected; find their IDs and keys with `litepost dead list`"
        } else {
            "run `litepost dead list` to see the dead letters"
        };
        return Err(refused(message, hint));
    }
    let (mut chunk, mut appender) = (TransactionBudget::start(), ReplayAppender::default());
    let step = if tx.writer().is_some() { CHUNK_ROWS_MIN } else { usize::MAX };
    let mut done = InOrderReplayReport { replayed: Vec::new(), put_back: false };
    while let Some(group) = left.first_mut().filter(|_| tx.writer().is_none() || !chunk.is_full()) {
        // Dead letters are appended oldest first, and put back newest first.
        let newest = group.letters.len().saturating_sub(step);
        let replayed = match group.held_key(&*tx, request.destination)? {
            None => {
                let letters: Vec<_> = group.letters.drain(..step.min(group.letters.len())).collect();
                append(tx, request, &letters, &mut appender, &mut chunk)?
            }
            Some(held)
                if group.is_in_place && put_back::is_possible(&*tx, request, &held, &group.letters[newest..])? =>
            {
                put_back::run(tx, held, &group.letters.split_off(newest), newest == 0, &mut chunk)?
            }
            Some(held) => {
                requeue::run(tx, request, &held, &std::mem::take(&mut group.letters), &mut appender, &mut chunk)?
            }
        };
        if group.held.is_some() {
            tx.write(|tx| replayed.iter().try_for_each(|replay| check_readable(tx, replay)))?;
            done.put_back = true;
        }
        done.replayed.extend(replayed);
        left.retain(|group| !group.letters.is_empty());
    }
    Ok((done, chunk))
}

/// Appends the replays of `letters` to the log.
fn append(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    letters: &[DeadSummary],
    appender: &mut ReplayAppender,
    chunk: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    let (mut replayed, unchanged) = (Vec::new(), NewBody::default());
    for letter in letters {
        let bytes = claim(&*tx, letter, chunk)?;
        replayed.push(appender.append(tx, letter, bytes, request.edited_body_of(letter).unwrap_or(&unchanged))?);
    }
    Ok(replayed)
}

/// Adds a dead letter to the chunk, and returns its size.
fn claim(snapshot: &dyn Snapshot, letter: &DeadSummary, chunk: &mut TransactionBudget) -> Result<i64, StoreError> {
    // Another operator may have resolved or purged it since the selection, and its id may have been reused.
    let (current, bytes) = read_unresolved_letter(snapshot, letter.dead_id)?;
    if current != *letter {
        return Err(unknown_letter_error(letter.dead_id));
    }
    chunk.add(1, bytes);
    Ok(bytes)
}

/// A malformed event becomes a dead letter that holds nothing, so the held events would be delivered without it.
fn check_readable(snapshot: &dyn Snapshot, replay: &ReplayedDeadLetter) -> Result<(), StoreError> {
    match snapshot.event(replay.replayed_as)?.and_then(|event| event.defect.clone()) {
        Some(defect) => Err(malformed_letter_error(replay.dead_id, &defect)),
        None => Ok(()),
    }
}

fn malformed_letter_error(dead_id: i64, defect: &str) -> StoreError {
    refused(
        format!("dead letter {dead_id} is malformed and would not be delivered: {defect}"),
        "correct it with `litepost dead edit ID --in-order`, or give it up with `litepost dead discard ID`",
    )
}
