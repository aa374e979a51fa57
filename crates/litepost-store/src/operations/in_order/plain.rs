//! Replays any selection of dead letters, each in the order of its key.
//!
//! Most are simply appended to the log, beside a running relay. Only a group with a hold or with later pending events needs the
//! destination's lanes. Invariants: each transaction checks its dead letters again, and has its own audit entry. If a dead letter
//! that is named by id is missing or resolved, nothing changes.

use std::collections::HashSet;
use std::time::Duration;

use litepost_core::pipeline::OperatorDecisions;
use serde_json::{Value as Json, json};

use super::go_ahead::replay_group;
use super::groups::is_unresolved;
use super::key_history::LaneStates;
use super::key_positions::KeyPositions;
use super::plan::{RefusedReplay, ReplayPlan, ReplayRefusal, SelectedLetter};
use super::{InOrderReplayReport, InOrderReplayRequest};
use crate::StoreError;
use crate::admin::CommitOrder;
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::bulk::unresolved_in_log_order;
use crate::operations::chunks::TransactionBudget;
use crate::operations::operator::OperationTx;
use crate::operations::replay::{
    ReplayAppender, read_unresolved_letter, unknown_letter_error, unregistered_destination_error,
};
use crate::operations::{NewBody, OperationOutcome, OperationScope, Operator, ReplayedDeadLetter, cursors, refused};
use crate::snapshot::Snapshot;

/// How dead letters are replayed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayOptions<'a> {
    /// The pause after each dead letter.
    pub interval: Option<Duration>,
    /// Whether a dead letter may follow later events of its key.
    pub out_of_order: bool,
    /// The id and the new body of a dead letter that is edited.
    pub edit: Option<(i64, &'a NewBody)>,
}

/// The work of one transaction.
pub(super) struct ChunkState<'a> {
    pub(super) appender: &'a mut ReplayAppender,
    pub(super) key_positions: &'a mut KeyPositions,
    pub(super) budget: TransactionBudget,
    pub(super) lane_states: LaneStates,
    pub(super) replays: Vec<ReplayedDeadLetter>,
    /// Whether a replay has gone ahead of pending events, or released a hold.
    pub(super) has_gone_ahead: bool,
}

/// The state of a replay between its transactions.
struct ReplayRun<'a> {
    options: ReplayOptions<'a>,
    plan: ReplayPlan,
    appender: &'a mut ReplayAppender,
    key_positions: KeyPositions,
    /// Every dead letter before this index is done.
    next_index: usize,
    /// The keys that have got a new event since the plan was made.
    changed_keys: HashSet<u64>,
}

impl Operator {
    /// Replays the open dead letters that `filter` selects, and returns those that are replayed. See [`Operator::replay_each`].
    pub fn replay(&mut self, filter: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let mut replays = Vec::new();
        self.replay_each(filter, ReplayOptions::default(), |outcome| replays.extend_from_slice(outcome.replays()))?;
        Ok(replays)
    }

    /// Replays one dead letter with another body, unless that would break its key's order. The dead letter keeps the old body.
    pub fn replay_edited(&mut self, dead_id: i64, body: &NewBody) -> Result<ReplayedDeadLetter, StoreError> {
        let filter = DeadFilter { ids: vec![dead_id], ..DeadFilter::default() };
        let options = ReplayOptions { edit: Some((dead_id, body)), ..ReplayOptions::default() };
        let mut replay = None;
        let refusals = self.replay_each(&filter, options, |outcome| replay = outcome.replays().first().cloned())?;

        replay.ok_or_else(|| match refusals.first() {
            Some(refusal) => refused(
                format!("dead letter {dead_id} stays open: {}", refusal.reason),
                "replay it out of order, or discard it",
            ),
            None => unknown_letter_error(dead_id),
        })
    }

    /// Replays the open dead letters that `filter` selects, at most `filter.limit`, and returns those that stay open to keep
    /// their keys' order. `on_chunk` gets the outcome of each transaction, and at least one. After an error, those stay committed.
    pub fn replay_each(
        &self,
        filter: &DeadFilter,
        options: ReplayOptions<'_>,
        on_chunk: impl FnMut(OperationOutcome),
    ) -> Result<Vec<RefusedReplay>, StoreError> {
        self.read(|snapshot| filter.ids.iter().try_for_each(|id| read_unresolved_letter(snapshot, *id).map(drop)))?;
        let (selected_rows, _) =
            self.admin.select_dead(&DeadFilter { limit: u32::MAX, ..unresolved_in_log_order(filter) })?;
        let mut selected_ids: HashSet<i64> =
            selected_rows.map(|row| row.map(|(dead_id, _)| dead_id)).collect::<Result<_, _>>()?;

        let mut refusals = self.refuse_unchecked_letters(filter)?;
        refusals.retain(|refusal| selected_ids.remove(&refusal.dead_id));

        let mut plans = self.plan_replays(filter.destination.as_deref(), selected_ids, options.out_of_order)?;
        keep_oldest(&mut plans, filter.limit);
        refusals.extend(self.run_replays(plans, options, on_chunk)?);
        refusals.sort_unstable_by_key(|refusal| refusal.dead_id);
        Ok(refusals)
    }

    /// The dead letters in doubt that `filter` takes without naming them.
    fn refuse_unchecked_letters(&self, filter: &DeadFilter) -> Result<Vec<RefusedReplay>, StoreError> {
        if !filter.ids.is_empty() || filter.key.is_some() || filter.error_code.is_some() {
            return Ok(Vec::new());
        }

        let error_code = Some(OperatorDecisions::MAY_BE_APPLIED.to_owned());
        let in_doubt = DeadFilter { error_code, done: Some(false), limit: u32::MAX, ..filter.clone() };
        let letters = self.read(|snapshot| snapshot.dead_letters(&in_doubt))?;
        Ok(letters.iter().map(|letter| RefusedReplay::new(letter, ReplayRefusal::MayBeApplied)).collect())
    }

    /// Carries out `plans`, as described at [`Operator::replay_each`].
    pub(super) fn run_replays(
        &self,
        plans: Vec<ReplayPlan>,
        options: ReplayOptions<'_>,
        mut on_chunk: impl FnMut(OperationOutcome),
    ) -> Result<Vec<RefusedReplay>, StoreError> {
        let options = ReplayOptions { interval: options.interval.filter(|_| !self.dry_run), ..options };
        let count = |letter_count: usize| i64::try_from(letter_count).unwrap_or(i64::MAX);
        let total_count = count(plans.iter().map(|plan| plan.letters.len()).sum());

        let mut appender = ReplayAppender::default();
        let mut refusals = Vec::new();
        let mut earlier_count = 0;
        let mut has_reported = false;
        for plan in plans {
            let mut run = ReplayRun {
                options,
                plan,
                appender: &mut appender,
                key_positions: KeyPositions::default(),
                next_index: 0,
                changed_keys: HashSet::new(),
            };
            while run.find_next_letter().is_some() {
                let (report, budget) = self.replay_chunk_of(&mut run)?;
                let replay_count = u32::try_from(report.replayed.len()).unwrap_or(u32::MAX);
                has_reported = true;
                on_chunk(report.into());

                let is_last_chunk =
                    run.find_next_letter().is_none() && earlier_count + count(run.next_index) == total_count;
                self.report_progress(earlier_count + count(run.next_index), total_count);
                match options.interval {
                    _ if is_last_chunk => {}
                    Some(interval) => std::thread::sleep(interval.saturating_mul(replay_count)),
                    None => self.yield_write_lock(&budget),
                }
            }
            earlier_count += count(run.next_index);
            refusals.append(&mut run.plan.refusals);
        }

        if !has_reported {
            on_chunk(OperationOutcome::Replayed(Vec::new()));
        }
        refusals.sort_unstable_by_key(|refusal| refusal.dead_id);
        Ok(refusals)
    }

    /// Plans the replay at each destination that has a selected dead letter.
    pub(super) fn plan_replays(
        &self,
        only_destination: Option<&str>,
        mut selected_ids: HashSet<i64>,
        out_of_order: bool,
    ) -> Result<Vec<ReplayPlan>, StoreError> {
        self.read(|snapshot| {
            let mut plans = Vec::new();
            for destination in cursors::destinations(snapshot)? {
                if !selected_ids.is_empty() && only_destination.is_none_or(|name| name == destination) {
                    let configured_filter =
                        self.configured_filters.iter().find(|filter| filter.destination == destination);
                    let filter = snapshot.routing(&destination, /* lane */ 0)?.or_else(|| configured_filter.cloned());
                    plans.push(ReplayPlan::read(snapshot, &destination, filter, &mut selected_ids, out_of_order)?);
                }
            }

            let unplanned_letter =
                selected_ids.iter().min().map(|dead_id| snapshot.dead_summary(*dead_id)).transpose()?;
            match unplanned_letter.flatten() {
                Some((letter, _)) => Err(unregistered_destination_error(&letter)),
                None => Ok(plans),
            }
        })
    }

    /// Replays the next dead letters in one transaction, with the destination's lanes if the first of them needs those.
    fn replay_chunk_of(&self, run: &mut ReplayRun<'_>) -> Result<(InOrderReplayReport, TransactionBudget), StoreError> {
        let action = if run.options.edit.is_some() { "edit" } else { "replay" };
        let destination = run.plan.destination.clone();
        let has_lanes = run.plan.is_rearranged(run.next_index);

        let replay_letters = |tx: OperationTx<'_>| {
            let (report, budget) = run.replay_letters(tx, has_lanes)?;
            self.keep_lanes(has_lanes && run.will_need_lanes_soon());
            let audit_detail = audit_detail(&report, run.options.edit, run.options.out_of_order);
            Ok(((report, budget), audit_detail))
        };
        if has_lanes {
            self.with_exclusive_lanes(action, &destination, replay_letters)
        } else {
            // A relay syncs the log before it delivers a replay, so nothing depends on an unsynced chunk.
            self.run_audited(action, Some(&destination), CommitOrder::VisibleFirst, replay_letters)
        }
    }
}

impl ReplayRun<'_> {
    fn find_next_letter(&mut self) -> Option<SelectedLetter> {
        self.next_index += self.plan.letters[self.next_index..].iter().take_while(|letter| letter.is_done).count();
        self.plan.letters.get(self.next_index).copied()
    }

    /// Whether a later chunk takes the lanes, and no interval comes before it.
    fn will_need_lanes_soon(&self) -> bool {
        let needs_lanes = |index: usize| !self.plan.letters[index].is_done && self.plan.is_rearranged(index);
        self.options.interval.is_none() && (self.next_index..self.plan.letters.len()).any(needs_lanes)
    }

    /// Replays dead letters until the transaction's budget is used up or, unless it `has_lanes`, one needs them.
    fn replay_letters(
        &mut self,
        tx: OperationTx<'_>,
        has_lanes: bool,
    ) -> Result<(InOrderReplayReport, TransactionBudget), StoreError> {
        let ReplayOptions { interval, out_of_order, edit } = self.options;
        let destination = self.plan.destination.clone();
        let selection = &DeadFilter::default();
        let scope = &OperationScope::Destination;
        let request = InOrderReplayRequest { destination: &destination, scope, selection, edit, out_of_order };

        // No new event may come between the check of a key and its replay.
        tx.write(|tx| tx.lock_log())?;
        self.changed_keys.extend(self.plan.histories.read_new_events(&*tx)?);

        let mut appender = std::mem::take(self.appender);
        let mut key_positions = std::mem::take(&mut self.key_positions);
        let mut chunk = ChunkState {
            appender: &mut appender,
            key_positions: &mut key_positions,
            budget: TransactionBudget::start(),
            lane_states: LaneStates::default(),
            replays: Vec::new(),
            has_gone_ahead: false,
        };
        while let Some(letter) = self.find_next_letter() {
            if self.has_changed(&*tx, &letter)? {
                self.plan.rearrange(self.next_index);
            }

            match (self.plan.is_rearranged(self.next_index), has_lanes) {
                (true, true) => replay_group(tx, request, (&mut self.plan, self.next_index), &mut chunk)?,
                (true, false) => break,
                (false, _) => self.append(tx, request, &letter, &mut chunk)?,
            }
            if chunk.budget.is_full() || interval.is_some() {
                break;
            }
        }

        let ChunkState { budget, replays, has_gone_ahead, .. } = chunk;
        *self.appender = appender;
        self.key_positions = key_positions;
        // The new events are this transaction's own.
        self.plan.histories.read_new_events(&*tx)?;
        Ok((InOrderReplayReport { replayed: replays, put_back: has_gone_ahead }, budget))
    }

    /// Whether the key of `letter` has got an event since the plan was made. That may be delivered and pruned by now.
    fn has_changed(&self, snapshot: &dyn Snapshot, letter: &SelectedLetter) -> Result<bool, StoreError> {
        let Some(key_hash) = letter.ordered_key() else { return Ok(false) };
        Ok(self.changed_keys.contains(&key_hash)
            || self.plan.histories.recorded_seq(snapshot, key_hash)?.is_some_and(|seq| seq > self.plan.planned_through))
    }

    fn append(
        &mut self,
        tx: OperationTx<'_>,
        request: InOrderReplayRequest<'_>,
        planned_letter: &SelectedLetter,
        chunk: &mut ChunkState<'_>,
    ) -> Result<(), StoreError> {
        self.plan.letters[self.next_index].is_done = true;
        chunk.budget.add_rows(1);
        let Some((letter, bytes)) = read_if_still_open(&*tx, planned_letter)? else { return Ok(()) };

        let unchanged_body = NewBody::default();
        let replay =
            chunk.appender.append(tx, &letter, bytes, request.edited_body_of(&letter).unwrap_or(&unchanged_body))?;
        chunk.budget.add_bytes(bytes);

        if planned_letter.ordered_key().is_some() && tx.writer().is_some() {
            self.plan.histories.add_replay(&letter, replay.replayed_as);
        }
        chunk.replays.push(replay);
        Ok(())
    }
}

/// Limits the plans to their oldest dead letters. Refused ones do not count, or they would use up the limit of every repetition.
fn keep_oldest(plans: &mut [ReplayPlan], limit: u32) {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if plans.iter().map(|plan| plan.letters.len()).sum::<usize>() <= limit {
        return;
    }

    let place_of = |letter: &SelectedLetter| (letter.original_seq, letter.dead_id);
    let letters = plans.iter().flat_map(|plan| &plan.letters).filter(|letter| !letter.is_done);
    let mut places: Vec<_> = letters.map(place_of).collect();
    places.sort_unstable();

    if let Some(first_excluded) = places.get(limit) {
        for plan in plans {
            plan.letters.retain(|letter| place_of(letter) < *first_excluded);
        }
    }
}

/// The dead letter and its size. Another operator may have resolved or purged it since the plan, and its id may have been reused.
pub(super) fn read_if_still_open(
    snapshot: &dyn Snapshot,
    planned_letter: &SelectedLetter,
) -> Result<Option<(DeadSummary, i64)>, StoreError> {
    let stored_letter = snapshot.dead_summary(planned_letter.dead_id)?;
    Ok(stored_letter.filter(|(letter, _)| letter.seq == planned_letter.seq && is_unresolved(letter)))
}

/// The detail of the audit entry for one transaction of a replay.
pub(super) fn audit_detail(report: &InOrderReplayReport, edit: Option<(i64, &NewBody)>, out_of_order: bool) -> Json {
    let mut detail = json!({ "letters": report.replayed, "put_back": report.put_back });
    if out_of_order {
        detail["out_of_order"] = true.into();
    }
    if let Some((edited_id, body)) = edit {
        detail["letter"] = json!(report.replayed.iter().find(|replay| replay.dead_id == edited_id));
        detail["payload"] = json!(body.payload.is_some());
        detail["headers"] = json!(body.headers.is_some());
    }
    detail
}
