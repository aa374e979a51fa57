//! Delivers again from an earlier position.
//!
//! Invariants: a cursor moves back only over events that are still in the log; the counters balance afterwards. A destination with
//! a ledger needs [`Operator::reapply`], and its ledger starts again: its watermarks would claim everything before them as applied,
//! including dead letters and blocked events that never arrived.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use litepost_core::{Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{TransactionBudget, pause_while_unfinished};
use super::lanes::invalidate_ledger;
use super::{Operator, cursors, refused};
use crate::admin::{AdminTx, BlockedGroupInLane, KeyFilter};
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock, routing};

/// Where a rewind goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindTo {
    /// This event is the first to be delivered again.
    Seq(Seq),
    /// The first event written at or after this time.
    Time(Millis),
}

/// What a rewind did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RewindReport {
    /// The first event that is delivered again.
    pub first: Seq,
    /// The highest position that a lane had passed.
    pub from: Seq,
    /// The number of positions that are read again.
    pub events: i64,
    /// Whether a destination with a ledger applies them a second time.
    pub reapplied: bool,
}

impl Operator {
    /// Moves a destination's cursors back in one transaction, then resolves the dead letters of that range in chunks.
    /// The destination is paused until the last chunk, also after an interruption.
    pub fn rewind(&mut self, destination: &str, to: RewindTo) -> Result<RewindReport, StoreError> {
        self.read(|snapshot| snapshot.split(destination))?;
        let preview = self.read(|snapshot| plan(snapshot, destination, to, self.reapply, Seq::ZERO));
        if self.dry_run {
            return preview;
        }
        // A refusal may no longer apply once the relay has saved its progress.
        let counts = self.count_topics(preview.ok())?;
        let (answer, mut next, mut budget) = self.with_exclusive_lanes("rewind", destination, |tx| {
            let (mut budget, mut next) = (TransactionBudget::start(), None);
            let answer = plan(&*tx, destination, to, self.reapply, counts.first)?;
            tx.write(|tx| {
                next = resolve_letters(tx, destination, answer.first, &mut budget)?;
                for lane in cursors::read_valid_lanes(tx, Some(destination))? {
                    let unblocked = reset_keys(tx, destination, lane.lane, answer.first)?;
                    move_cursor_back(tx, lane, answer.first.prev(), SeqRanges::default(), unblocked)?;
                }
                invalidate_ledger(tx, destination)?;
                tx.clear_undelivered(destination, answer.first)?;
                counts.record(tx, destination, &answer)
            })?;
            Ok(((answer, next, budget), json!(answer)))
        })?;
        while let Some(first) = next {
            self.report_progress(first.0 - answer.first.0, answer.events);
            self.yield_write_lock(&budget);
            (next, budget) = self.with_exclusive_lanes("rewind", destination, |tx| {
                let mut budget = TransactionBudget::start();
                let next = tx.writer().map_or(Ok(None), |tx| resolve_letters(tx, destination, first, &mut budget))?;
                Ok(((next, budget), Json::Null))
            })?;
        }
        self.report_progress(answer.events, answer.events);
        Ok(answer)
    }
}

/// Checks a rewind and returns its range. A time is searched for from `search_from` on.
fn plan(
    snapshot: &dyn Snapshot,
    destination: &str,
    to: RewindTo,
    reapply: bool,
    search_from: Seq,
) -> Result<RewindReport, StoreError> {
    let lanes = cursors::read_valid_lanes(snapshot, Some(destination))?;
    let ledger = lanes.iter().any(|lane| lane.ledger);
    if ledger && !reapply {
        return Err(refused(
            format!(
                "{destination} applies each event exactly once; a rewind would reset its ledger and apply events again"
            ),
            "pass `--reapply` to confirm, or use `litepost dead replay ID` to resend only dead letters",
        ));
    }
    let first = resolve_rewind_target(snapshot, to, search_from)?;
    let (after, last) = (Some(snapshot.aside_upto()?), Some(first.prev()));
    let earlier = KeyFilter { after, last, has_events: true, ..KeyFilter::of(destination) };
    if let Some(BlockedGroupInLane { line, row, .. }) = snapshot.keys(&earlier, 1)?.pop() {
        return Err(refused(
            format!(
                "event {} (ordering group {}) comes before event {first} and is still pending",
                row.first, line.name
            ),
            "rewind to that event or an earlier one, or skip it first",
        ));
    }
    // The ledger may have applied such a lane's next events. Resetting it would apply them twice.
    if let Some(lane) = lanes.iter().find(|lane| ledger && lane.acked < first.prev()) {
        return Err(refused(
            format!("lane {} has only reached event {}, which is before the rewind position", lane.lane, lane.acked),
            "rewind to the next event or an earlier one, or wait for that lane to catch up",
        ));
    }
    let from = lanes.iter().map(Cursor::furthest).fold(first.prev(), Seq::max);
    Ok(RewindReport { first, from, events: from.0 - first.prev().0, reapplied: ledger })
}

pub(super) fn resolve_rewind_target(
    snapshot: &dyn Snapshot,
    to: RewindTo,
    search_from: Seq,
) -> Result<Seq, StoreError> {
    let Some((oldest, newest)) = snapshot.bounds()? else {
        return Err(refused(
            "the log is empty",
            "set `retain` or `retain_rows` to keep delivered events for future rewinds",
        ));
    };
    match to {
        RewindTo::Seq(seq) if seq < oldest => Err(refused(
            format!("event {seq} has been pruned; the oldest event in the log is {oldest}"),
            "rewind to the oldest event; raise `retain` or `retain_rows` to keep more in future",
        )),
        RewindTo::Seq(seq) if seq > newest => {
            Err(refused(format!("the log ends at event {newest}"), "choose an event that is in the log"))
        }
        RewindTo::Seq(seq) => Ok(seq),
        RewindTo::Time(at) => snapshot
            .first_since(at, search_from)?
            .ok_or_else(|| refused("no event in the log was written at or after that time", "give an earlier time")),
    }
}

/// Makes a lane read everything after `last_settled` again, except `passed_over`. `unblocked` is the number of events that no
/// longer wait in its blocked keys.
pub(super) fn move_cursor_back(
    tx: &dyn AdminTx,
    mut lane: Cursor,
    last_settled: Seq,
    passed_over: SeqRanges,
    unblocked: i64,
) -> Result<(), StoreError> {
    let (passed, mut above) = (cursors::count_passed(&lane), passed_over);
    for &(from, to) in lane.acked_above.iter().flat_map(SeqRanges::as_slice).filter(|range| range.0 <= last_settled) {
        above.insert_range(from, to.min(last_settled));
    }
    lane.acked = above.advance(lane.acked.min(last_settled));
    lane.acked_above = Some(above);
    lane.adjusted += passed - cursors::count_passed(&lane) - unblocked;
    tx.save_cursor(&lane)?;
    routing::after_rewind(tx.stored(), &lane.destination, lane.lane, clock::wall())
}

/// Resolves the dead letters from `first` on, because their events are delivered again. Returns where the next chunk continues.
/// A replayed one stays as it is, and the relay passes over its event ([`OperatorDecisions::replayed`]).
fn resolve_letters(
    tx: &dyn AdminTx,
    destination: &str,
    first: Seq,
    budget: &mut TransactionBudget,
) -> Result<Option<Seq>, StoreError> {
    const STEP: u16 = 25;
    let mut next = Some(first);
    while let Some(first) = next {
        next = tx.resolve_from(destination, first, STEP, clock::wall())?;
        budget.add_rows(STEP.into());
        if budget.is_full() {
            break;
        }
    }
    pause_while_unfinished(tx, destination, "rewind", next.is_some())?;
    Ok(next)
}

/// Deletes the lane's blocked keys, whose events are read again, and returns the number of those events. A key that is held behind
/// a dead letter from before `first` stays held, empty. A key that starts among the set-aside events stays as it is.
fn reset_keys(tx: &dyn AdminTx, destination: &str, lane: u32, first: Seq) -> Result<i64, StoreError> {
    let keys = KeyFilter { after: Some(tx.aside_upto()?), ..KeyFilter::of(destination) }.in_lane(lane);
    let unblocked = tx.key_totals(&keys)?.events;
    let mut held = tx.keys(&keys.in_state(BlockedState::Held), u32::MAX)?;
    held.retain(|key| key.row.error_code.as_deref() != Some(OperatorDecisions::PAUSED));
    tx.delete_keys(&keys)?;
    for mut key in held_from_before(tx, destination, held, first)? {
        (key.row.first, key.row.waiting) = (key.row.first.min(first), 0);
        tx.save_key(destination, &key)?;
    }
    Ok(unblocked)
}

/// The keys among `held` whose last dead letter, which is the one that holds them, comes before `first`.
fn held_from_before(
    snapshot: &dyn Snapshot,
    destination: &str,
    held: Vec<BlockedGroupInLane>,
    first: Seq,
) -> Result<Vec<BlockedGroupInLane>, StoreError> {
    let Some(before) = held.iter().map(|key| key.row.first).max() else { return Ok(held) };
    let strict = snapshot.split(destination)?.ordering == Ordering::Strict;
    let mut undecided: BTreeMap<OrderingGroup, BlockedGroupInLane> =
        held.into_iter().map(|key| (key.line.clone(), key)).collect();
    let mut found = Vec::new();
    snapshot.each_dead_before(destination, before, &mut |letter| {
        let by_key = letter.key.as_deref().map(|key| OrderingGroup { kind: OrderingGroupKind::Key, name: key.into() });
        let by_topic = (strict || by_key.is_none())
            .then(|| OrderingGroup { kind: OrderingGroupKind::Topic, name: letter.topic.as_str().into() });
        let can_hold = !matches!(&*letter.reason, "skipped" | "expired");
        for line in by_key.into_iter().chain(by_topic) {
            if can_hold && undecided.get(&line).is_some_and(|key| letter.seq < key.row.first) {
                found.extend(undecided.remove(&line).filter(|_| letter.seq < first));
            }
        }
        if undecided.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(found)
}
