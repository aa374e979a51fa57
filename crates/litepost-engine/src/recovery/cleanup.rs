//! Decides what a lane deletes from its ledger when it connects.
//!
//! Invariant: nothing is deleted that an outbox needs if it is restored from a backup of the last period. That holds for the time
//! of the restore, however long the relay or the destination was down before or after it.

use litepost_store::horizon::{LaneHorizon, SettledPositions};

use super::ledger::Ledger;
use super::outbox::{OutboxEvidence, VerdictScope};
use super::stored::ENTRY_RETENTION_MS;

/// An event that stays pending keeps the records of its epoch for at most this many periods.
const RETENTION_PERIODS_MAX: i64 = 16;

/// The parts of a ledger to delete. `None` means that there is nothing of that kind.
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
    /// Plans what a lane deletes from a ledger that agrees with the outbox: the old entries of retried events and gaps,
    /// and the old records of transactions. `retention_ms` is how long records are kept.
    #[must_use]
    pub fn plan(outbox: &OutboxEvidence<'_>, ledger: &Ledger, now: i64, retention_ms: i64) -> Self {
        let VerdictScope::Lane(lane) = &outbox.scope else { return Self::default() };
        let Some(own_row) = ledger.row(outbox.epoch, lane.generation, lane.index) else { return Self::default() };

        // The horizon lets the ledger forget the events that were already settled one retention period ago.
        let stored_horizon =
            outbox.horizon.unwrap_or(LaneHorizon { row: (outbox.epoch, lane.generation), ..LaneHorizon::default() });
        let settled_now = SettledPositions { lane: lane.settled, all: lane.settled_by_all };
        let mut horizon = stored_horizon.advance(settled_now, now, retention_ms);
        // An earlier release, which keeps no horizon, may have deleted entries beyond it.
        horizon.forgettable.lane = horizon.forgettable.lane.max(own_row.forgotten_up_to);

        // A replay in order, or a new filter, makes settled events pending again, and their entries must stay.
        let deletion_limits = SettledPositions {
            lane: horizon.forgettable.lane.min(lane.settled),
            all: horizon.forgettable.all.min(lane.settled_by_all),
        };
        let entry_cutoff = now.saturating_sub(ENTRY_RETENTION_MS);
        let has_old_events = ledger.rows_in_epoch(outbox.epoch).any(|row| {
            let last_seq = if lane.owns_row(row) { deletion_limits.lane } else { deletion_limits.all };
            // A stamp is the time of the write, or 0 in an entry that only marks an earlier deletion.
            row.retried_events.iter().any(|event| event.seq <= last_seq && (1..entry_cutoff).contains(&event.stamp))
        });

        // An epoch ends when the outbox is restored or adopted. One with pending events keeps its records longer.
        let record_cutoff = now.saturating_sub(retention_ms);
        let pending_record_cutoff = now.saturating_sub(retention_ms.saturating_mul(RETENTION_PERIODS_MAX));
        let expired_epochs = outbox.lineage.ends.iter().take_while(|epoch_end| {
            let ended_at = epoch_end.at.0;
            let is_settled = epoch_end.head <= lane.settled_by_all;
            ended_at < record_cutoff && (is_settled || ended_at < pending_record_cutoff)
        });

        Self {
            horizon,
            entries_before: entry_cutoff,
            events: has_old_events.then_some(deletion_limits),
            gaps: own_row.gaps.deletable_up_to(deletion_limits.lane),
            records_before: record_cutoff,
            ended_epoch: expired_epochs.last().map(|epoch_end| epoch_end.epoch),
        }
    }
}
