//! Recovers a destination that has lost events it had confirmed, after a restore or a failover.
//!
//! Invariants: what the destination still has is not applied twice; what never reached it (dead letters, blocked keys) stays as it
//! is. All lanes move in one transaction, but the log is scanned before the write lock is taken.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedState, LaneState};
use litepost_core::{FormerLanes, Line, Seq, SeqRanges, Split};
use serde::Serialize;
use serde_json::json;

use super::rewind::{first_event, move_back};
use super::{Operator, RewindTo, Rewound, cursors, refused};
use crate::StoreError;
use crate::admin::{AdminTx, KeyFilter};
use crate::breaker::BreakerState;
use crate::lanes::{CursorRow, FormerSplit};
use crate::ledger::{CarriedOver, LaneHistory};
use crate::routing::lost_after;
use crate::routing::undelivered::Undelivered;
use crate::snapshot::{Cursor, Snapshot};

/// What a destination has lost, according to its ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Lost {
    /// The lanes that lack events.
    pub lanes: Vec<LostLane>,
    /// The ledger's watermarks: lane assignment, lane and position.
    pub marks: Vec<(i64, u32, Seq)>,
    /// Up to here, the destination has every event that was delivered in order, of any lane.
    pub all_up_to: Seq,
}

/// A lane that lacks events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LostLane {
    /// The lane assignment that it belongs to.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Up to here, the destination has every event of the lane that was delivered in order; `None` if it has no watermark.
    pub remembered: Option<Seq>,
}

/// Everything that decides how one lane moves back.
#[derive(PartialEq)]
struct LaneLoss {
    lane: u32,
    /// The destination has everything up to here.
    kept: Seq,
    furthest: Seq,
    state: LaneState,
    former: Vec<FormerSplit>,
    split: Split,
}

/// What is not read again although it follows the position that a lane moves back to.
#[derive(Default)]
struct PassedOver {
    events: SeqRanges,
    /// The blocked keys that are read again instead.
    unblocked: BTreeSet<Line>,
}

impl Operator {
    /// Accepts that a destination has lost events it had confirmed, so that delivery continues. Returns the highest confirmed
    /// position.
    pub fn accept_loss(&mut self, destination: &str) -> Result<Seq, StoreError> {
        self.with_lanes("accept loss", destination, |tx| {
            let former = tx.former_splits(destination)?.into_iter().filter(|former| former.counts);
            let current = cursors::of(&*tx, Some(destination))?.into_iter().map(|lane| lane.reached);
            let earlier = carried_over(&*tx, destination)?.into_iter().map(|(.., reached)| reached);
            let reached =
                former.flat_map(|former| former.reached).chain(current).chain(earlier).fold(Seq::ZERO, Seq::max);
            if reached == Seq::ZERO {
                return Err(refused(
                    format!("{destination} has not confirmed any events, so it cannot have lost any"),
                    "run `litepost status` to see why the destination is stalled",
                ));
            }
            tx.write(|tx| clear_confirmed(tx, destination))?;
            tx.write(|tx| tx.record_undelivered(destination, Undelivered::PossiblyLost, Seq(1)..=reached))?;
            Ok((reached, json!({ "confirmed": reached })))
        })
    }

    /// Makes a destination apply the events that it lacks and no others, from `from` on if given.
    pub fn reapply_lost(
        &mut self,
        destination: &str,
        lost: &Lost,
        from: Option<RewindTo>,
    ) -> Result<Rewound, StoreError> {
        if self.dry_run {
            return self.read(|state| plan(state, destination, lost, from, Seq::ZERO)).map(|(answer, _)| answer);
        }
        let (mut scanned, mut letters, mut search_from) = (BTreeMap::new(), BTreeSet::new(), Seq::ZERO);
        let preview = self.read(|state| {
            // A refusal may no longer apply once the relay has saved its progress.
            let Ok((preview, lanes)) = plan(state, destination, lost, from, Seq::ZERO) else { return Ok(None) };
            letters = undelivered_letters(state, destination, &lanes)?;
            for loss in lanes {
                scanned.insert(loss.lane, (passed_over(state, destination, lost, &loss, &letters)?, loss));
            }
            search_from = from.map_or(Ok(Seq::ZERO), |from| first_event(state, from, Seq::ZERO))?;
            Ok(Some(preview))
        })?;
        let counts = self.count_topics(preview)?;
        self.with_lanes("rewind", destination, |tx| {
            let (answer, lanes) = plan(&*tx, destination, lost, from, search_from)?;
            let current = undelivered_letters(&*tx, destination, &lanes)?;
            for loss in lanes {
                let passed = match scanned.remove(&loss.lane) {
                    Some((passed, before)) if before == loss && letters == current => passed,
                    _ => passed_over(&*tx, destination, lost, &loss, &current)?,
                };
                tx.write(|tx| move_lane(tx, destination, &loss, passed))?;
            }
            tx.write(|tx| {
                lower_confirmed(tx, destination, lost).and_then(|()| counts.record(tx, destination, &answer))
            })?;
            if from.is_some() {
                let left_out = lost.all_up_to.next()..=answer.first.prev();
                tx.write(|tx| tx.record_undelivered(destination, Undelivered::PossiblyLost, left_out))?;
            }
            Ok((answer, json!({ "first": answer.first, "from": answer.from, "lost": lost })))
        })
    }
}

/// What the destination confirmed in an earlier epoch, unless it has confirmed something in this one.
fn carried_over(state: &dyn Snapshot, destination: &str) -> Result<Vec<(u32, i64, Seq)>, StoreError> {
    Ok(LaneHistory::read(state, destination)?.carried_over().map(CarriedOver::confirmed).unwrap_or_default())
}

/// Removes the stop that a loss has caused, so that `status` no longer asks for a decision. The relay checks the ledger again.
pub(super) fn without_stop(lane: Cursor) -> Cursor {
    match lane.state_error.as_deref().and_then(litepost_core::Unavailable::split_stop) {
        Some(_) => Cursor { state: BreakerState::Closed.name().into(), state_error: None, ..lane },
        None => lane,
    }
}

/// Ends a stop for lost data without recovering the events, which remain possibly lost.
pub(super) fn give_up_lost(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    if !tx.has_lost_data(destination)? {
        return Ok(());
    }
    let last = cursors::of(tx, Some(destination))?.iter().map(Cursor::furthest).max().unwrap_or_default();
    tx.record_undelivered(destination, Undelivered::PossiblyLost, Seq(1)..=last)?;
    tx.clear_loss(destination)
}

/// Stops expecting the destination to have what it has confirmed.
pub(super) fn clear_confirmed(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    give_up_lost(tx, destination)?;
    for lane in cursors::of(tx, Some(destination))? {
        tx.save_cursor(&Cursor { reached: Seq::ZERO, ..without_stop(lane) })?;
    }
    tx.save_carried_over(destination, None)?;
    let mut splits = tx.former_splits(destination)?.into_iter();
    splits.try_for_each(|former| tx.save_split(destination, &FormerSplit { reached: Vec::new(), ..former }))
}

/// Checks the rewind, and returns its range and the lanes that move.
fn plan(
    state: &dyn Snapshot,
    destination: &str,
    lost: &Lost,
    from: Option<RewindTo>,
    search_from: Seq,
) -> Result<(Rewound, Vec<LaneLoss>), StoreError> {
    let least = from.map(|from| first_event(state, from, search_from)).transpose()?.map_or(Seq::ZERO, Seq::prev);
    let (split, bounds, mut lanes) = (state.split(destination)?, state.bounds()?, Vec::new());
    let earlier = carried_over(state, destination)?;
    for lane in 0..split.lanes {
        let (state, mut row) = state.load(destination, lane)?;
        if let Some((.., reached)) = earlier.iter().find(|of| (of.0, of.1) == (lane, row.generation)) {
            row.reached = *reached;
        }
        let Some(kept) = kept_up_to(&row, lane, lost).map(|kept| kept.max(least)) else { continue };
        if let Some((oldest, _)) = bounds.filter(|(oldest, _)| kept.next() < *oldest) {
            let first = kept.next();
            return Err(refused(
                format!(
                    "the destination may be missing events from {first} onward, but the oldest event in the log is {oldest}"
                ),
                "restore the destination's data, or add `--to SEQ` with the oldest event to apply the events still in the \
                 log",
            ));
        }
        let furthest = state.acked_above.as_slice().last().map_or(state.acked, |range| range.1.max(state.acked));
        lanes.push(LaneLoss { lane, kept, furthest, state, former: row.former.to_vec(), split: split.clone() });
    }
    let first = lanes.iter().map(|lane| lane.kept.next()).min();
    let Some((first, from)) = first.zip(lanes.iter().map(|lane| lane.furthest).max()) else {
        return Err(refused(
            format!("no data loss was detected at {destination}"),
            "run `litepost status` to see why the destination is stalled",
        ));
    };
    Ok((Rewound { first, from, events: (from.0 - first.0 + 1).max(0), reapplied: false }, lanes))
}

/// Up to where the destination has everything of a lane; `None` if it has lost nothing. The losses of earlier lane assignments
/// may belong to any current lane.
fn kept_up_to(row: &CursorRow, lane: u32, lost: &Lost) -> Option<Seq> {
    let own = |lost: &&LostLane| {
        lost.generation == row.generation && lost.lane == lane && lost.remembered.unwrap_or_default() < row.reached
    };
    let earlier = |lost: &&LostLane| lost.generation < row.generation;
    let unknown = lost.all_up_to.max(row.start_after);
    lost.lanes.iter().filter(|lost| own(lost) || earlier(lost)).map(|lost| lost.remembered.unwrap_or(unknown)).min()
}

/// The positions of the dead letters in the range of `lanes`. One that was put back was delivered at its own position after all,
/// or has another dead letter.
fn undelivered_letters(
    state: &dyn Snapshot,
    destination: &str,
    lanes: &[LaneLoss],
) -> Result<BTreeSet<Seq>, StoreError> {
    let (kept, mut letters) = (lanes.iter().map(|lane| lane.kept).min().unwrap_or_default(), BTreeSet::new());
    state.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
        if letter.seq <= kept {
            return ControlFlow::Break(());
        }
        letters.extend((letter.replayed_as != Some(letter.seq)).then_some(letter.seq));
        ControlFlow::Continue(())
    })?;
    Ok(letters)
}

/// Finds the events that never reached the destination: dead letters and events in blocked keys. A blocked key with an earlier lost
/// event is read again with it, so that nothing overtakes, unless it is held.
fn passed_over(
    state: &dyn Snapshot,
    destination: &str,
    lost: &Lost,
    loss: &LaneLoss,
    letters: &BTreeSet<Seq>,
) -> Result<PassedOver, StoreError> {
    let (mut passed, blocked) = (PassedOver::default(), &loss.state.blocked);
    if letters.is_empty() && blocked.is_empty() {
        return Ok(passed);
    }
    let (settled, former) = (state.routes().settled_in_lines(destination)?, former_lanes(&loss.former, lost));
    cursors::each_logged(state, loss.kept, loss.furthest, &mut |event| {
        if loss.split.lane_of(&event) != loss.lane {
            return;
        }
        let (line, is_dead) = (Line::among(blocked, &event, loss.split.ordering), letters.contains(&event.seq));
        let waits = match blocked.get(&line) {
            Some(row) if event.seq >= row.first => {
                !passed.unblocked.contains(&line) && settled.binary_search(&event.seq).is_err()
            }
            Some(row) => {
                if row.state != BlockedState::Held && !is_dead && !former.iter().any(|lanes| lanes.covers(&event)) {
                    passed.unblocked.insert(line);
                }
                false
            }
            None => false,
        };
        if waits || is_dead {
            passed.events.insert_range(event.seq, event.seq);
        }
    })?;
    Ok(passed)
}

/// The ledger's watermarks for the earlier lane assignments that still count.
fn former_lanes(former: &[FormerSplit], lost: &Lost) -> Vec<FormerLanes> {
    let marks = |former: &FormerSplit| {
        let mark =
            |lane| lost.marks.iter().find(|mark| (mark.0, mark.1) == (former.generation, lane)).map(|mark| mark.2);
        (0..former.split.lanes).map(|lane| mark(lane).unwrap_or_default()).collect()
    };
    former
        .iter()
        .filter(|former| former.counts)
        .map(|former| FormerLanes::new(former.split.clone(), marks(former)))
        .collect()
}

fn move_lane(tx: &dyn AdminTx, destination: &str, loss: &LaneLoss, passed: PassedOver) -> Result<(), StoreError> {
    let mut unblocked = 0;
    for line in &passed.unblocked {
        unblocked += loss.state.blocked.get(line).map_or(0, |row| row.waiting);
        tx.delete_keys(&KeyFilter::of(destination).in_lane(loss.lane).in_line(line))?;
    }
    move_back(tx, cursors::lane(tx, destination, loss.lane)?, loss.kept, passed.events, unblocked)?;
    lost_after(tx.routes(), destination, (&loss.split, loss.lane), loss.kept)
}

/// Lowers the confirmed positions to what is left, so that an even older backup is noticed too.
fn lower_confirmed(tx: &dyn AdminTx, destination: &str, lost: &Lost) -> Result<(), StoreError> {
    let lower = |generation: i64, lane: u32, reached: Seq| {
        let losses = lost.lanes.iter().filter(|lost| (lost.generation, lost.lane) == (generation, lane));
        losses.map(|lost| lost.remembered.unwrap_or_default()).fold(reached, Seq::min)
    };
    for lane in cursors::of(tx, Some(destination))? {
        tx.save_cursor(&Cursor { reached: lower(lane.generation, lane.lane, lane.reached), ..without_stop(lane) })?;
    }
    tx.clear_loss(destination)?;
    if let Some(mut earlier) = tx.carried_over(destination)? {
        earlier.lower(lower);
        tx.save_carried_over(destination, Some(&earlier))?;
    }
    for former in tx.former_splits(destination)? {
        let reached =
            former.reached.iter().zip(0..).map(|(reached, lane)| lower(former.generation, lane, *reached)).collect();
        tx.save_split(destination, &FormerSplit { reached, ..former })?;
    }
    Ok(())
}
