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
use super::{LanePosition, StoredState, cover_pruned, each_event};
use crate::StoreError;
use crate::lanes::DestinationFilter;

/// Rows written in one step.
const STEP_ROWS: usize = 500;

pub(super) type PlannedWrite<'a> = Box<dyn Fn(&dyn StoredState) -> Result<(), StoreError> + 'a>;

/// What a key contains under the new filter.
#[derive(Default)]
struct RefilteredKey {
    /// The first event that the filter takes, and how many it takes.
    taken: Option<(Seq, i64)>,
    /// Whether it has an event that the cursor has yet to pass.
    is_ahead: bool,
    /// The position and due time of the first event that is queued.
    opened: Option<(Seq, Option<Millis>)>,
}

/// A key, its new row, and by how many events it grows.
pub(super) type ChangedKey = (OrderingGroup, BlockedGroup, i64);

/// The changes to one lane's blocked keys.
#[derive(Default)]
pub(super) struct BlockedKeyPlan {
    /// The events that are queued.
    pub(super) queued: Vec<Seq>,
    /// All events that are in blocked keys afterwards.
    pub(super) blocked: Vec<Seq>,
    /// Settled events that follow a pending one of their key. They are marked, or they would count as blocked behind it.
    pub(super) settled: Vec<Seq>,
    /// Gained events that an operator has skipped at their previous destination.
    pub(super) skipped: Vec<Seq>,
    /// Queued events that were marked as such.
    unsettled: Vec<Seq>,
    /// The keys that change.
    keys: Vec<ChangedKey>,
}

impl BlockedKeyPlan {
    /// Reads the passed events after `after`. Of those that `routing` takes, `owes` picks the ones that the lane is to
    /// deliver; it is told whether an event is in a blocked key now.
    pub(super) fn read(
        store: &dyn StoredState,
        lane: &LaneView<'_>,
        routing: &DestinationFilter,
        (after, now): (Seq, Millis),
        owes: impl Fn(&Event, bool) -> bool,
    ) -> Result<Self, StoreError> {
        let (mut plan, decisions) = (Self::default(), &lane.state.decisions);
        let mut keys: BTreeMap<OrderingGroup, RefilteredKey> =
            lane.state.blocked.keys().map(|line| (line.clone(), RefilteredKey::default())).collect();
        each_event(store, after.min(lane.floor()), lane.top(), |envelope| {
            let (seq, event) = (envelope.seq(), envelope.event());
            if !lane.owns(&event) {
                return Ok(ControlFlow::Continue(()));
            }
            let (line, is_blocked) = (lane.line_of(&event), lane.key_of(&event).is_some());
            let takes = routing.takes(&event) && !decisions.replayed.contains(&seq);
            if !lane.has_passed(seq) {
                keys.entry(line).or_default().is_ahead |= takes;
                return Ok(ControlFlow::Continue(()));
            }
            if !if takes { owes(&event, is_blocked) } else { is_blocked } {
                let follows = keys.get(&line).is_some_and(|key| key.opened.is_some() || (takes && key.is_ahead));
                plan.settled.extend(((is_blocked || follows) && !decisions.buried.contains(&seq)).then_some(seq));
                return Ok(ControlFlow::Continue(()));
            }
            let key = keys.entry(line).or_default();
            plan.blocked.push(seq);
            if !is_blocked {
                plan.queued.push(seq);
                plan.unsettled.extend(decisions.buried.get(&seq));
                key.opened.get_or_insert((seq, event.deliver_after));
            }
            if takes {
                key.taken.get_or_insert((seq, 0)).1 += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for (line, key) in keys {
            let old = lane.state.blocked.get(&line);
            let row = key.row(old, now);
            if old != Some(&row) && (old.is_some() || key.opened.is_some()) {
                let growth = row.waiting - old.map_or(0, |old| old.waiting);
                plan.keys.push((line, row, growth));
            }
        }
        Ok(plan)
    }

    /// The writes, in order. Each fits into a short transaction.
    pub(super) fn steps<'a>(&'a self, lane: &'a LaneView<'_>) -> impl Iterator<Item = PlannedWrite<'a>> {
        let (destination, index) = (&*lane.at.destination, lane.at.lane);
        let mark = |events: &'a [Seq], settled: bool| {
            let step = move |some: &'a [Seq]| -> PlannedWrite<'a> {
                Box::new(move |store| store.mark_settled(destination, some, settled))
            };
            events.chunks(STEP_ROWS).map(step)
        };
        let save = move |keys: &'a [ChangedKey]| -> PlannedWrite<'a> {
            Box::new(move |store| {
                let rows: Vec<_> = keys.iter().map(|(line, row, _)| (line.clone(), row.clone())).collect();
                store.save_lines(destination, index, (&rows, &[]), keys.iter().map(|key| key.2).sum())?;
                if self.queued.is_empty() { Ok(()) } else { cover_pruned(store) }
            })
        };
        let skip = move |some: &'a [Seq]| -> PlannedWrite<'a> {
            Box::new(move |store| some.iter().try_for_each(|seq| store.mark_skipped(destination, *seq).map(drop)))
        };
        let marks = mark(&self.settled, true).chain(mark(&self.unsettled, false));
        marks.chain(self.skipped.chunks(STEP_ROWS).map(skip)).chain(self.keys.chunks(STEP_ROWS).map(save))
    }

    /// Leaves out the keys that lose all their events. They show what was pending until the new filter is stored.
    pub(super) fn take_emptied(&mut self) -> Vec<ChangedKey> {
        self.keys.extract_if(.., |(_, row, _)| row.waiting == 0 && row.state != BlockedState::Held).collect()
    }
}

/// The writes that delete keys.
pub(super) fn deletions<'a>(at: &'a LanePosition, keys: &'a [ChangedKey]) -> impl Iterator<Item = PlannedWrite<'a>> {
    keys.chunks(STEP_ROWS).map(move |keys| -> PlannedWrite<'a> {
        let lines: Vec<OrderingGroup> = keys.iter().map(|key| key.0.clone()).collect();
        let growth = keys.iter().map(|key| key.2).sum();
        Box::new(move |store| store.save_lines(&at.destination, at.lane, (&[], &lines), growth))
    })
}

impl RefilteredKey {
    /// Attempts and a pause belong to the first event, so they are reset when another one is first.
    fn row(&self, old: Option<&BlockedGroup>, now: Millis) -> BlockedGroup {
        let due = self.opened.and_then(|(_, due)| due);
        let first =
            old.map(|old| old.first).into_iter().chain(self.opened.map(|(seq, _)| seq)).min().unwrap_or_default();
        let waiting = self.taken.map_or(0, |(_, count)| count);
        let is_about_first = |old: &BlockedGroup| {
            old.state == BlockedState::Backoff || old.error_code.as_deref() == Some(OperatorDecisions::PAUSED)
        };
        match old {
            Some(old) if !is_about_first(old) || self.taken.is_some_and(|(seq, _)| seq == old.first) => {
                BlockedGroup { first, waiting, ..old.clone() }
            }
            _ => BlockedGroup {
                first,
                waiting,
                state: if due.is_some() { BlockedState::Scheduled } else { BlockedState::Releasing },
                attempts: 0,
                error_code: None,
                error: None,
                blocked_at: now,
                next_attempt: due.unwrap_or(now),
            },
        }
    }
}
