//! Changes how a destination's events are assigned to lanes, keeping its progress.
//!
//! Invariants: exactly the events that were settled or blocked still are, in their new lanes; the counters balance.
//!
//! A destination with a ledger may have applied more than the outbox knows. Its watermarks belong to the old lanes, so the old
//! assignment is kept, and the new lanes look up each event in the ledger by its old lane.

use litepost_core::pipeline::Counters;
use litepost_core::{LineKind, Millis, Seq, SeqRanges, Split};
use serde::Serialize;
use serde_json::json;

use super::{Operator, cursors, refused};
use crate::admin::{AdminTx, Blocked, KeyFilter};
use crate::lanes::FormerSplit;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock};

/// The most lanes that a destination can have.
pub const MAX_LANES: u32 = 1_024;

/// After this time, every relay that delivered under a former lane assignment has noticed that its lease is gone.
const FORGET_AFTER_MS: i64 = 86_400_000;

/// What [`Operator::change_lanes`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LanesChanged {
    /// The old number of lanes.
    pub from: u32,
    /// The new number of lanes.
    pub to: u32,
    /// Whether the ordering or the priority topics changed.
    pub reordered: bool,
    /// Events that were examined one by one, because the old lanes were at different positions.
    pub between: i64,
}

impl Operator {
    /// Assigns a destination's events to lanes in another way.
    pub fn change_lanes(&mut self, destination: &str, to: impl Into<Split>) -> Result<LanesChanged, StoreError> {
        let to = to.into();
        if to.lanes == 0 || to.lanes > MAX_LANES {
            return Err(StoreError::BadSetting { setting: "lanes", rule: "between 1 and 1024" });
        }
        self.with_lanes("change lanes", destination, |tx| {
            let old = OldLanes::read(&*tx, destination)?;
            let reordered = old.split.ordering != to.ordering || old.split.priority != to.priority;
            let mut answer = LanesChanged { from: old.split.lanes, to: to.lanes, reordered, between: 0 };
            if answer.from == to.lanes && !reordered {
                return Ok((answer, json!(answer)));
            }
            if reordered {
                require_unblocked(&*tx, destination)?;
            }
            let positions = old.positions(&*tx, &to, &mut answer.between)?;
            tx.write(|tx| {
                let keys = reassign_keys(tx, destination, &old.split, &to)?;
                if old.has_ledger() {
                    old.remember(tx, destination)?;
                }
                tx.replace_lanes(destination, &to, &old.successors(positions, &keys), &keys)
            })?;
            Ok((answer, json!(answer)))
        })
    }
}

/// Under another ordering, a blocked event would join a group whose later events are already delivered. Scheduled events stand
/// alone under every ordering.
pub(super) fn require_unblocked(state: &dyn Snapshot, destination: &str) -> Result<(), StoreError> {
    for Blocked { line, row, .. } in state.keys(&KeyFilter::of(destination), u32::MAX)? {
        if line.kind != LineKind::Event || state.envelope(row.first)?.is_none_or(|event| event.deliver_after.is_none())
        {
            let line = format!("{} {}", line.kind.as_str(), line.name);
            return Err(refused(
                format!(
                    "cannot reassign lanes: events of {destination} are blocked by a failed or paused event ({line})"
                ),
                "revert `ordering` and `priority` until those events are delivered (see `litepost status`), or skip them",
            ));
        }
    }
    Ok(())
}

/// Starts a new lane assignment for a destination with a ledger, so that nothing in the ledger counts any more.
pub(super) fn forget_applied(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    let old = OldLanes::read(tx, destination)?;
    if !old.has_ledger() {
        return Ok(());
    }
    for former in tx.former_splits(destination)?.into_iter().chain([old.as_former()]) {
        tx.save_split(destination, &FormerSplit { counts: false, ..former })?;
    }
    let generation = old.generation() + 1;
    old.lanes.into_iter().try_for_each(|lane| tx.save_cursor(&Cursor { generation, reached: Seq::ZERO, ..lane }))
}

/// The lanes before a change. There is at least one.
struct OldLanes {
    lanes: Vec<Cursor>,
    split: Split,
}

impl OldLanes {
    fn read(state: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let lanes = cursors::readable(state, Some(destination))?;
        let split = Split { lanes: u32::try_from(lanes.len()).unwrap_or(u32::MAX), ..state.split(destination)? };
        Ok(Self { lanes, split })
    }

    fn has_ledger(&self) -> bool {
        self.lanes.iter().any(|lane| lane.ledger)
    }

    fn generation(&self) -> i64 {
        self.lanes.iter().map(|lane| lane.generation).fold(0, i64::max)
    }

    fn as_former(&self) -> FormerSplit {
        let reached = self.lanes.iter().map(|lane| lane.reached).collect();
        FormerSplit { generation: self.generation(), split: self.split.clone(), counts: true, reached }
    }

    /// Keeps this assignment for the ledger, and deletes old ones under which everything is settled.
    fn remember(&self, tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
        // A destination that has confirmed anything since then still had what it had confirmed before.
        if self.lanes.iter().any(|lane| lane.reached > Seq::ZERO) {
            let before = Millis(clock::wall().0 - FORGET_AFTER_MS);
            tx.delete_splits(destination, before, cursors::settled_up_to(tx, destination)?)?;
        }
        tx.save_split(destination, &self.as_former())
    }

    /// The cursor of each new lane. Between the slowest and the fastest old lane, an event is passed if its old lane passed it.
    /// The events of other lanes count as passed.
    fn positions(
        &self,
        state: &dyn Snapshot,
        to: &Split,
        between: &mut i64,
    ) -> Result<Vec<(Seq, SeqRanges)>, StoreError> {
        let slowest = self.lanes.iter().map(|lane| lane.acked).min().unwrap_or(Seq::ZERO);
        let top = self.lanes.iter().map(Cursor::furthest).max().unwrap_or(Seq::ZERO);
        let mut open = vec![Vec::new(); to.lanes as usize];
        cursors::each_logged(state, slowest, top, &mut |event| {
            *between += 1;
            let old = self.lanes.get(self.split.lane_of(&event) as usize);
            if !old.is_some_and(|old| cursors::has_passed(old, event.seq)) {
                open[to.lane_of(&event) as usize].push(event.seq);
            }
        })?;
        Ok(open.iter().map(|open| position_before(open, slowest, top)).collect())
    }

    /// The new lanes. The first one takes over the counters of all old ones.
    fn successors(&self, positions: Vec<(Seq, SeqRanges)>, keys: &[Blocked]) -> Vec<Cursor> {
        let sum = |of: fn(&Cursor) -> i64| self.lanes.iter().map(of).sum();
        let first = Cursor {
            lanes: u32::try_from(positions.len()).unwrap_or(u32::MAX),
            generation: self.generation() + 1,
            ledger: self.has_ledger(),
            start_after: self.lanes.iter().map(|lane| lane.start_after).min().unwrap_or_default(),
            token: self.lanes.iter().map(|lane| lane.token).fold(0, i64::max),
            counters: Counters {
                delivered: sum(|lane| lane.counters.delivered),
                dead: sum(|lane| lane.counters.dead),
                expired: sum(|lane| lane.counters.expired),
                skipped: sum(|lane| lane.counters.skipped),
                unrouted: sum(|lane| lane.counters.unrouted),
            },
            purged: sum(|lane| lane.purged),
            reached: Seq::ZERO,
            updated_at: clock::wall(),
            state: "closed".into(),
            state_error: None,
            ..self.lanes[0].clone()
        };
        let successor = |((acked, above), lane)| {
            let mut new = Cursor { lane, acked, acked_above: Some(above), ..first.clone() };
            if lane > 0 {
                (new.counters, new.purged) = (Counters::default(), 0);
            }
            let waiting: i64 = keys.iter().filter(|key| key.lane == lane).map(|key| key.row.waiting).sum();
            new.adjusted = new.counters.total() + waiting - (cursors::passed(&new) - new.start_after.0);
            new
        };
        positions.into_iter().zip(0..).map(successor).collect()
    }
}

/// The cursor that leaves exactly `open` (ascending) pending, up to `top`.
fn position_before(open: &[Seq], slowest: Seq, top: Seq) -> (Seq, SeqRanges) {
    let mut above = SeqRanges::default();
    for (at, &seq) in open.iter().enumerate() {
        let until = open.get(at + 1).map_or(top, |next| next.prev());
        if seq < until {
            above.insert_range(seq.next(), until);
        }
    }
    (open.first().map_or(top, |first| first.prev().max(slowest)), above)
}

/// The blocked keys in their new lanes. If the priority topics change, only single events are blocked, and their topics decide.
fn reassign_keys(
    state: &dyn Snapshot,
    destination: &str,
    from: &Split,
    to: &Split,
) -> Result<Vec<Blocked>, StoreError> {
    let mut keys = state.keys(&KeyFilter::of(destination), u32::MAX)?;
    for key in &mut keys {
        let seq = key.row.first;
        key.lane = match (from.priority == to.priority, to.priority_lane()) {
            (true, Some(urgent)) if from.priority_lane() == Some(key.lane) => urgent,
            (true, _) | (_, None) => to.shared_lane_of(&key.line),
            (false, Some(_)) => to.lane_of(&state.envelope(seq)?.ok_or(StoreError::EventMissing { seq })?),
        };
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_open_events_stay_pending() {
        let position = |open: &[Seq]| {
            let (acked, above) = position_before(open, Seq(2), Seq(12));
            (acked.0, above.to_text(9))
        };
        assert_eq!(position(&[Seq(4), Seq(5), Seq(9)]), (3, "6-8,10-12".into()));
        assert_eq!(position(&[]), (12, String::new()));
        assert_eq!(position(&[Seq(12)]), (11, String::new()));
    }
}
