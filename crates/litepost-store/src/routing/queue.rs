//! Makes a lane owe events that its cursor has passed, and recounts its blocked keys under another filter.
//!
//! An event is queued by blocking its key at its own position. It is then delivered before the later events of that key, and a
//! ledger records it like any other retry. Invariants: the counters reconcile after each step; a plan that was interrupted can be
//! made again.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, BlockedState, OperatorDecisions};
use litepost_core::{Event, Millis, OrderingGroup, Seq};

use super::lane::LaneView;
use super::{LanePosition, StoredState, cover_pruned, scan_events};
use crate::StoreError;
use crate::lanes::DestinationFilter;

/// Rows written in one step.
const ROWS_PER_STEP: usize = 500;

pub(super) type PlannedWrite<'a> = Box<dyn Fn(&dyn StoredState) -> Result<(), StoreError> + 'a>;

/// The events of a key under the new filter.
#[derive(Default)]
struct RefilteredKey {
    /// The first blocked event that the filter takes, and how many it takes.
    matching_events: Option<(Seq, i64)>,
    /// Whether it has an event that the cursor has yet to pass.
    has_unpassed_event: bool,
    /// The position and due time of the first event that is queued.
    first_queued: Option<(Seq, Option<Millis>)>,
}

/// A key, its new row, and the change in its number of events.
pub(super) type ChangedKey = (OrderingGroup, BlockedGroup, i64);

/// The changes to one lane's blocked keys.
#[derive(Default)]
pub(super) struct BlockedKeyPlan {
    /// The events that are queued.
    pub(super) queued_seqs: Vec<Seq>,
    /// All events that are in blocked keys afterwards.
    pub(super) blocked_seqs: Vec<Seq>,
    /// Settled events that follow a pending one of their key. They are marked, or they would count as blocked behind it.
    pub(super) seqs_to_mark_settled: Vec<Seq>,
    /// Gained events that an operator has skipped at their previous destination.
    pub(super) skipped_seqs: Vec<Seq>,
    /// Queued events that were marked as settled.
    seqs_to_unmark: Vec<Seq>,
    changed_keys: Vec<ChangedKey>,
}

impl BlockedKeyPlan {
    /// Plans a lane's blocked keys under `filter`, from its blocked events and the passed events after `after_seq`.
    ///
    /// Of those that `filter` takes, `is_owed` picks the ones that the lane is to deliver. Its second argument is
    /// whether the event is blocked now. One that is not gets queued, by blocking its key at its position.
    pub(super) fn build(
        store: &dyn StoredState,
        lane_view: &LaneView<'_>,
        filter: &DestinationFilter,
        (after_seq, now): (Seq, Millis),
        is_owed: impl Fn(&Event, bool) -> bool,
    ) -> Result<Self, StoreError> {
        let OperatorDecisions { buried: seqs_marked_settled, replayed: replayed_seqs, .. } = &lane_view.state.decisions;
        let mut plan = Self::default();
        let mut keys: BTreeMap<OrderingGroup, RefilteredKey> =
            lane_view.state.blocked.keys().map(|group| (group.clone(), RefilteredKey::default())).collect();

        scan_events(store, after_seq.min(lane_view.settled_through()), lane_view.last_passed_seq(), |envelope| {
            let seq = envelope.seq();
            let event = envelope.event();
            if !lane_view.owns(&event) {
                return Ok(ControlFlow::Continue(()));
            }

            let group = lane_view.group_of(&event);
            let is_blocked = lane_view.blocked_group_of(&event).is_some();
            let is_match = filter.takes(&event) && !replayed_seqs.contains(&seq);
            if !lane_view.has_passed(seq) {
                keys.entry(group).or_default().has_unpassed_event |= is_match;
                return Ok(ControlFlow::Continue(()));
            }

            // A blocked event that the filter no longer takes stays in its key, but is not counted.
            let will_be_blocked = if is_match { is_owed(&event, is_blocked) } else { is_blocked };
            if !will_be_blocked {
                // Without a mark, every event after a key's first blocked one counts as blocked too.
                let follows_pending_event = keys
                    .get(&group)
                    .is_some_and(|key| key.first_queued.is_some() || (is_match && key.has_unpassed_event));
                if (is_blocked || follows_pending_event) && !seqs_marked_settled.contains(&seq) {
                    plan.seqs_to_mark_settled.push(seq);
                }
                return Ok(ControlFlow::Continue(()));
            }

            let key = keys.entry(group).or_default();
            plan.blocked_seqs.push(seq);
            if !is_blocked {
                plan.queued_seqs.push(seq);
                plan.seqs_to_unmark.extend(seqs_marked_settled.get(&seq));
                key.first_queued.get_or_insert((seq, event.deliver_after));
            }
            if is_match {
                let (_, match_count) = key.matching_events.get_or_insert((seq, 0));
                *match_count += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;

        for (group, key) in keys {
            let old_row = lane_view.state.blocked.get(&group);
            let new_row = key.to_row(old_row, now);
            let needs_row = old_row.is_some() || key.first_queued.is_some();
            if needs_row && old_row != Some(&new_row) {
                let blocked_count_delta = new_row.waiting - old_row.map_or(0, |row| row.waiting);
                plan.changed_keys.push((group, new_row, blocked_count_delta));
            }
        }
        Ok(plan)
    }

    /// The writes that carry out the plan, in order. Each fits into a short transaction.
    pub(super) fn write_steps<'a>(&'a self, lane_view: &'a LaneView<'_>) -> impl Iterator<Item = PlannedWrite<'a>> {
        let destination = &*lane_view.lane.destination;
        let lane_index = lane_view.lane.lane;

        let set_settled = |seqs: &'a [Seq], is_settled: bool| {
            seqs.chunks(ROWS_PER_STEP).map(move |chunk| -> PlannedWrite<'a> {
                Box::new(move |store| store.mark_settled(destination, chunk, is_settled))
            })
        };
        let mark_skipped = move |seqs: &'a [Seq]| -> PlannedWrite<'a> {
            Box::new(move |store| seqs.iter().try_for_each(|seq| store.mark_skipped(destination, *seq).map(drop)))
        };
        let save_keys = move |keys: &'a [ChangedKey]| -> PlannedWrite<'a> {
            Box::new(move |store| {
                let rows_to_save: Vec<_> = keys.iter().map(|(group, row, _)| (group.clone(), row.clone())).collect();
                let groups_to_delete = &[];
                let blocked_count_delta = keys.iter().map(|(_, _, delta)| delta).sum();
                store.save_lines(destination, lane_index, (&rows_to_save, groups_to_delete), blocked_count_delta)?;

                // A queued event may be older than the log. The positions before the log are recorded as pruned, so
                // that the gaps among them do not count as losses.
                if self.queued_seqs.is_empty() { Ok(()) } else { cover_pruned(store) }
            })
        };

        set_settled(&self.seqs_to_mark_settled, true)
            .chain(set_settled(&self.seqs_to_unmark, false))
            .chain(self.skipped_seqs.chunks(ROWS_PER_STEP).map(mark_skipped))
            .chain(self.changed_keys.chunks(ROWS_PER_STEP).map(save_keys))
    }

    /// Removes the keys that lose all their events from the plan, and returns them. Their rows must show the pending
    /// events until the new filter is stored.
    pub(super) fn take_emptied_keys(&mut self) -> Vec<ChangedKey> {
        self.changed_keys.extract_if(.., |(_, row, _)| row.waiting == 0 && row.state != BlockedState::Held).collect()
    }
}

/// The writes that delete the rows of blocked keys.
pub(super) fn deletion_steps<'a>(
    lane: &'a LanePosition,
    keys: &'a [ChangedKey],
) -> impl Iterator<Item = PlannedWrite<'a>> {
    keys.chunks(ROWS_PER_STEP).map(move |chunk| -> PlannedWrite<'a> {
        let groups_to_delete: Vec<OrderingGroup> = chunk.iter().map(|(group, _, _)| group.clone()).collect();
        let blocked_count_delta = chunk.iter().map(|(_, _, delta)| delta).sum();
        Box::new(move |store| {
            let rows_to_save = &[];
            store.save_lines(&lane.destination, lane.lane, (rows_to_save, &groups_to_delete), blocked_count_delta)
        })
    })
}

impl RefilteredKey {
    /// The key's row under the new filter. Attempts and a pause belong to the first event, so they are reset when
    /// another one is first.
    fn to_row(&self, old_row: Option<&BlockedGroup>, now: Millis) -> BlockedGroup {
        let due_at = self.first_queued.and_then(|(_, due_at)| due_at);
        let first_queued_seq = self.first_queued.map(|(seq, _)| seq);
        let first_seq = old_row.map(|row| row.first).into_iter().chain(first_queued_seq).min().unwrap_or_default();
        let event_count = self.matching_events.map_or(0, |(_, count)| count);

        let is_retrying_or_paused = |row: &BlockedGroup| {
            row.state == BlockedState::Backoff || row.error_code.as_deref() == Some(OperatorDecisions::PAUSED)
        };
        let keeps_first_event = |row: &BlockedGroup| self.matching_events.is_some_and(|(seq, _)| seq == row.first);

        match old_row {
            Some(row) if !is_retrying_or_paused(row) || keeps_first_event(row) => {
                BlockedGroup { first: first_seq, waiting: event_count, ..row.clone() }
            }
            _ => BlockedGroup {
                first: first_seq,
                waiting: event_count,
                // A releasing key sends its events without delay.
                state: if due_at.is_some() { BlockedState::Scheduled } else { BlockedState::Releasing },
                attempts: 0,
                error_code: None,
                error: None,
                blocked_at: now,
                next_attempt: due_at.unwrap_or(now),
            },
        }
    }
}
