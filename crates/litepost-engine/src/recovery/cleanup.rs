//! Decides what a lane deletes from its ledger when it connects.
//!
//! Invariant: nothing is deleted that an outbox needs if it is restored from a backup of the last period. That holds for the time
//! of the restore, however long the relay or the destination was down before or after it.

use litepost_store::horizon::{LaneHorizon, SettledPositions};

use super::ledger::Ledger;
use super::outbox::{OutboxEvidence, VerdictScope};
use super::stored::ENTRY_RETENTION_MS;

/// An event that stays pending keeps the records of its epoch for at most this many periods.
const PERIODS_MAX: i64 = 16;

/// What to delete. `None` means that there is nothing of that kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct LedgerCleanup {
    /// The lane's horizon from now on, which the outbox must store first.
    pub horizon: LaneHorizon,
    /// Entries are old if they were written before this time.
    pub entries_before: i64,
    /// The old entries of events up to these positions: in the lane's row, and in those of earlier lane assignments.
    pub events: Option<SettledPositions>,
    /// The lane's old gaps that end by this position, and any beyond the watermark, which remain if someone deletes the row.
    pub gaps: Option<i64>,
    /// Records are old if they were written before this time.
    pub records_before: i64,
    /// The old records of the epochs up to this one.
    pub ended_epoch: Option<i64>,
}

impl LedgerCleanup {
    /// For a ledger that agrees with the outbox. `period_ms` is how long records are kept.
    #[must_use]
    pub fn plan(outbox: &OutboxEvidence<'_>, ledger: &Ledger, now: i64, period_ms: i64) -> Self {
        let VerdictScope::Lane(lane) = &outbox.scope else { return Self::default() };
        let Some(own) = ledger.row(outbox.epoch, lane.generation, lane.index) else { return Self::default() };
        let stored =
            outbox.horizon.unwrap_or(LaneHorizon { row: (outbox.epoch, lane.generation), ..LaneHorizon::default() });
        let mut horizon =
            stored.advance(SettledPositions { lane: lane.settled, all: lane.settled_by_all }, now, period_ms);
        // An earlier release forgets without a horizon.
        horizon.forgettable.lane = horizon.forgettable.lane.max(own.forgotten_up_to);
        // A replay in order, or a new filter, makes settled events pending again.
        let up_to = SettledPositions {
            lane: horizon.forgettable.lane.min(lane.settled),
            all: horizon.forgettable.all.min(lane.settled_by_all),
        };
        let (entries_before, records_before) = (now.saturating_sub(ENTRY_RETENTION_MS), now.saturating_sub(period_ms));
        let has_old_events = ledger.rows_in_epoch(outbox.epoch).any(|row| {
            let last = if lane.owns_row(row) { up_to.lane } else { up_to.all };
            row.retried_events.iter().any(|event| event.seq <= last && (1..entries_before).contains(&event.stamp))
        });
        let is_finished = |head: i64, at: i64| {
            at < records_before
                && (head <= lane.settled_by_all || at < now.saturating_sub(period_ms.saturating_mul(PERIODS_MAX)))
        };
        let ended = outbox.lineage.ends.iter().take_while(|end| is_finished(end.head, end.at.0));
        Self {
            horizon,
            entries_before,
            events: has_old_events.then_some(up_to),
            gaps: own.gaps.deletable_up_to(up_to.lane),
            records_before,
            ended_epoch: ended.last().map(|end| end.epoch),
        }
    }
}
