//! Keeps scheduled events out of memory until they are nearly due.
//!
//! A distant event has a row in the store and no line in the pipeline. Invariants: its row is committed, and it is due after the
//! horizon; rows are read only while no settlement is being written, so that a row is never older than what the pipeline knows.

use std::collections::BTreeSet;

use super::{BlockedGroup, BlockedState, Pipeline, PipelinePhase};
use crate::{ClockReading, Millis, OrderingGroup, Seq};

/// How far ahead the horizon is set. It is advanced when half of this is left.
const LOOKAHEAD_MS: i64 = 20_000;

/// Which rows of a lane's scheduled events to read from the store.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduledRows {
    /// The rows that are due after the first time, up to the second.
    Due(Millis, Millis),
    /// The rows of these events, which an operator has skipped.
    Skipped(Vec<Seq>),
    /// The rows of these events, which are cancelled.
    Cancelled(Vec<Seq>),
}

#[derive(Debug, Default)]
pub(super) struct DistantScheduledEvents {
    /// `None` if every scheduled event stays in memory.
    horizon: Option<Millis>,
    /// Whether any event was left in the store.
    exist: bool,
    skipped: Vec<Seq>,
    cancelled: BTreeSet<Seq>,
}

impl DistantScheduledEvents {
    /// Notes a cancelled event that is not in memory.
    pub(super) fn note_cancelled(&mut self, seq: Seq) {
        self.cancelled.extend(self.exist.then_some(seq));
    }
}

impl Pipeline {
    /// The latest due time of the scheduled events that a lane needs in memory when it is loaded at `wall`.
    #[doc(hidden)]
    #[must_use]
    pub fn horizon_at(wall: Millis) -> Millis {
        wall.plus(LOOKAHEAD_MS)
    }

    /// Leaves the events that are due after `horizon` in the store. `exist` says whether the loaded state lacks any. The driver
    /// must then call [`Pipeline::next_scheduled_rows`] after each settlement, and every few seconds.
    #[doc(hidden)]
    pub fn leave_distant(&mut self, horizon: Millis, exist: bool) {
        let skipped = self.decisions.skips.iter().copied().filter(|_| exist).collect();
        self.distant = DistantScheduledEvents { horizon: Some(horizon), exist, skipped, cancelled: BTreeSet::new() };
    }

    /// Whether the store may have blocked lines that [`Pipeline::blocked_lines`] does not count.
    #[doc(hidden)]
    #[must_use]
    pub fn has_distant(&self) -> bool {
        self.distant.exist
    }

    /// The rows that are needed now. The driver must answer with [`Pipeline::scheduled_rows`] before it polls again.
    #[doc(hidden)]
    pub fn next_scheduled_rows(&mut self, now: ClockReading) -> Option<ScheduledRows> {
        let distant = &mut self.distant;
        if self.saving.is_some() || self.phase != PipelinePhase::Running {
            return None;
        }
        if let Some(old) = distant.horizon.filter(|horizon| horizon.since(now.wall) < LOOKAHEAD_MS / 2) {
            let new = *distant.horizon.insert(Self::horizon_at(now.wall));
            if distant.exist {
                return Some(ScheduledRows::Due(old, new));
            }
        }
        if !distant.skipped.is_empty() {
            return Some(ScheduledRows::Skipped(std::mem::take(&mut distant.skipped)));
        }
        (!distant.cancelled.is_empty())
            .then(|| ScheduledRows::Cancelled(std::mem::take(&mut distant.cancelled).into_iter().collect()))
    }

    /// Answers [`Pipeline::next_scheduled_rows`].
    #[doc(hidden)]
    pub fn scheduled_rows(&mut self, asked: &ScheduledRows, rows: Vec<BlockedGroup>, now: ClockReading) {
        for row in rows {
            let (seq, line) = (row.first, OrderingGroup::event(row.first));
            if self.blocked.get(&line).is_some() || self.unsaved.has_line(&line) {
                continue;
            }
            let pending = (row.waiting > 0).then_some(seq);
            self.blocked.add(&line, row, pending, now, self.config.retry.longest_ms());
            self.release_if_empty(&line, now);
            if matches!(asked, ScheduledRows::Cancelled(_)) || self.decisions.accepts(seq, seq) {
                self.settle_unsent(seq, now);
            }
        }
    }

    /// Drops the distant ones among scheduled events whose rows were just committed.
    pub(super) fn evict(&mut self, saved: Vec<Seq>) {
        let Some(horizon) = self.distant.horizon else { return };
        for seq in saved.into_iter().filter(|seq| !self.decisions.skips.contains(seq)) {
            let line = OrderingGroup::event(seq);
            let is_distant = self.blocked.get(&line).is_some_and(|entry| {
                entry.row.state == BlockedState::Scheduled && entry.row.next_attempt > horizon && entry.travelling == 0
            });
            if is_distant && !self.unsaved.has_line(&line) {
                self.blocked.remove(&line);
                self.distant.exist = true;
            }
        }
    }
}
