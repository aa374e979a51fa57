//! Keeps scheduled events out of memory until they are nearly due.
//!
//! A distant event has a row in the store and no group in the pipeline. Invariants: its row is committed, and it is due
//! after the horizon; rows are read only while no settlement is being written, so that a row is never older than what
//! the pipeline knows.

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
    has_stored_events: bool,
    skipped_seqs: Vec<Seq>,
    cancelled_seqs: BTreeSet<Seq>,
}

impl DistantScheduledEvents {
    /// Notes a cancelled event that is not in memory, so that its row is read. Does nothing if no event was left in the
    /// store.
    pub(super) fn note_cancelled(&mut self, seq: Seq) {
        self.cancelled_seqs.extend(self.has_stored_events.then_some(seq));
    }
}

impl Pipeline {
    /// The latest due time of the scheduled events that a lane needs in memory when it is loaded at `now_wall`.
    #[doc(hidden)]
    #[must_use]
    pub fn horizon_at(now_wall: Millis) -> Millis {
        now_wall.plus(LOOKAHEAD_MS)
    }

    /// Leaves the events that are due after `horizon` in the store. `has_stored_events` says whether the loaded state
    /// lacks any. The driver must then call [`Pipeline::next_scheduled_rows`] after each settlement, and every few
    /// seconds.
    #[doc(hidden)]
    pub fn leave_distant(&mut self, horizon: Millis, has_stored_events: bool) {
        // A skipped event is due at once, so it must be loaded if it was left in the store.
        let skipped_seqs = self.decisions.skips.iter().copied().filter(|_| has_stored_events).collect();
        self.distant = DistantScheduledEvents {
            horizon: Some(horizon),
            has_stored_events,
            skipped_seqs,
            cancelled_seqs: BTreeSet::new(),
        };
    }

    /// Whether the store may have blocked groups that [`Pipeline::blocked_lines`] does not count.
    #[doc(hidden)]
    #[must_use]
    pub fn has_distant(&self) -> bool {
        self.distant.has_stored_events
    }

    /// Requests the scheduled events that were left in the store and are now nearly due, skipped or cancelled. The
    /// driver must answer with [`Pipeline::scheduled_rows`] before it polls again.
    #[doc(hidden)]
    pub fn next_scheduled_rows(&mut self, now: ClockReading) -> Option<ScheduledRows> {
        let distant_events = &mut self.distant;
        // A row that is read while a settlement is being written could be stale.
        if self.saving.is_some() || self.phase != PipelinePhase::Running {
            return None;
        }

        // The horizon is the due time up to which scheduled events are kept in memory.
        if let Some(old_horizon) = distant_events.horizon
            && old_horizon.since(now.wall) < LOOKAHEAD_MS / 2
        {
            let new_horizon = Self::horizon_at(now.wall);
            distant_events.horizon = Some(new_horizon);
            if distant_events.has_stored_events {
                return Some(ScheduledRows::Due(old_horizon, new_horizon));
            }
        }

        if !distant_events.skipped_seqs.is_empty() {
            let seqs = std::mem::take(&mut distant_events.skipped_seqs);
            return Some(ScheduledRows::Skipped(seqs));
        }
        if !distant_events.cancelled_seqs.is_empty() {
            let seqs = std::mem::take(&mut distant_events.cancelled_seqs);
            return Some(ScheduledRows::Cancelled(seqs.into_iter().collect()));
        }
        None
    }

    /// Loads the rows that [`Pipeline::next_scheduled_rows`] has requested, and settles the events that are cancelled
    /// or whose loss an operator has accepted.
    #[doc(hidden)]
    pub fn scheduled_rows(&mut self, request: &ScheduledRows, rows: Vec<BlockedGroup>, now: ClockReading) {
        for row in rows {
            let seq = row.first;
            let group = OrderingGroup::event(seq);
            let has_unsaved_change = || self.unsaved.has_line(&group);
            let is_in_memory = self.blocked.get(&group).is_some() || has_unsaved_change();
            if is_in_memory {
                continue;
            }

            let pending_seq = (row.waiting > 0).then_some(seq);
            let max_retry_delay_ms = self.config.retry.longest_ms();
            self.blocked.add(&group, row, pending_seq, now, max_retry_delay_ms);
            self.release_if_empty(&group, now);

            let is_accepted_loss = || self.decisions.accepts(seq, seq);
            if matches!(request, ScheduledRows::Cancelled(_)) || is_accepted_loss() {
                self.settle_unsent(seq, now);
            }
        }
    }

    /// Drops scheduled events from memory if they are due after the horizon, the latest due time that is kept there.
    /// Their rows must have just been committed.
    pub(super) fn evict_distant_events(&mut self, committed_seqs: Vec<Seq>) {
        let Some(horizon) = self.distant.horizon else { return };

        // An event that an operator has skipped is due at once, whatever its schedule.
        for seq in committed_seqs.into_iter().filter(|seq| !self.decisions.skips.contains(seq)) {
            let group = OrderingGroup::event(seq);
            let is_distant = self.blocked.get(&group).is_some_and(|entry| {
                let is_in_flight = entry.travelling > 0;
                entry.row.state == BlockedState::Scheduled && entry.row.next_attempt > horizon && !is_in_flight
            });
            let has_unsaved_change = || self.unsaved.has_line(&group);

            if is_distant && !has_unsaved_change() {
                self.blocked.remove(&group);
                self.distant.has_stored_events = true;
            }
        }
    }
}
