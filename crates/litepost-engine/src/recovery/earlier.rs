//! Finds the events that were or may have been applied in other epochs, before the outbox was adopted, restored or repaired.
//!
//! Invariant: an event counts as applied only where the ledger's history is proven to be the log's: up to an event with the
//! same hash, or up to the fork that ended the ledger's term. Even there, the watermark proves only what its gaps show.
//! Beyond it, an event was applied if the ledger has its hash, and was not if the ledger's hashes are complete.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{FormerLaneWatermarks, LaneAssignment, Millis, Ordering, Seq, SeqRanges};
use litepost_store::lineage::{EpochEnd, LaneEnd, OutboxLineage, RepairRecord, TermFork};

use super::gaps::{complement, insert_if_nonempty, span};
use super::hashes::PositionMatch;
use super::inherited::{AssignedLane, InheritedEvents, LaneSpan, UnprovenEvents};
use super::ledger::{LaneLedgerRow, Ledger, StrayLedgerEvent};
use super::outbox::{LeasedLane, LogEvidence, OutboxEvidence, VerdictScope};
use super::records::RecordRange;
use super::stored::{ENTRY_RETENTION_MS, RetriedEvent};

/// A watermark that 0.1.1 moved within this time of the outbox's last save was left by a kill.
const SAVE_LAG_MS_MAX: i64 = 60_000;

/// A row of another epoch that may have applied events of the lane.
pub(super) struct EarlierEpochRow<'a, 'l> {
    pub(super) row: &'l LaneLedgerRow,
    epoch_end: &'a EpochEnd,
    /// Where its term ended.
    fork: Option<&'a TermFork>,
    /// How to find its events, if it is of this lane or of a former lane assignment that still counts.
    assigned_lane: Option<AssignedLane>,
    /// Whether its lane assignment was made in a history that the outbox has lost.
    has_unknown_assignment: bool,
    /// Whether it may have applied any lane's events.
    may_cover_any_lane: bool,
    /// Set if its epoch began with an adoption that the outbox does not know: where the log ended then.
    unknown_adoption_head: Option<i64>,
    /// The row's progress as the outbox knew it when the epoch ended.
    pub(super) saved_lane: LaneEnd,
    /// [`LaneLedgerRow::forgotten_up_to`], or 0 if all those events are finished.
    retries_deleted_up_to: i64,
}

/// The ledger rows of other epochs, and of the outbox's first origin, that may have applied events of `lane`.
pub(super) fn other_epoch_rows<'a, 'l>(
    outbox: &OutboxEvidence<'a>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<EarlierEpochRow<'a, 'l>> {
    let lineage = outbox.lineage;
    // No event up to here is pending or a dead letter. `None` if that holds for all events of earlier epochs.
    let finished_seq = outbox.inherits_after();

    // Another copy of the outbox may have reached a later epoch.
    let other_epoch_rows = ledger.rows.iter().filter(|row| row.epoch != outbox.epoch).filter_map(|row| {
        let epoch_end = lineage.end_of(row.epoch)?;
        EarlierEpochRow::new(row, epoch_end, lineage, lane, finished_seq?)
    });
    // The outbox may have had another id (origin) before it derived one from its first event.
    let first_origin_rows = ledger.of_first_origin.iter().filter_map(|row| {
        let (_, epoch_end) = lineage.first_origin.as_ref()?;
        EarlierEpochRow::new(row, epoch_end, lineage, lane, lane.settled)
    });

    other_epoch_rows.chain(first_origin_rows).collect()
}

/// The positions and hashes to compare with the log, from the rows of other epochs and those that a repair has lost
/// track of. Each list is newest first, and needs to be read only until one hash matches.
pub(super) fn events_to_compare<'l>(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<Vec<(i64, &'l str)>> {
    let stray_events = strays_of_lane(lane, ledger).map(|stray| (stray.seq, &*stray.hash));
    let mut event_lists = vec![stray_events.collect()];

    for earlier_row in other_epoch_rows(outbox, lane, ledger) {
        // A position after the epoch's end holds an event of a later epoch in this log.
        let watermark_event = earlier_row.row.watermark_event().filter(|(seq, _)| *seq <= earlier_row.epoch_end.head);
        event_lists.push(watermark_event.into_iter().collect());

        let retries = earlier_row.retries_at_pending_positions(lane);
        event_lists.push(retries.iter().rev().map(|event| (event.seq, &*event.hash)).collect());
    }
    event_lists
}

/// Finds the events that were or may have been applied, by comparing the log with the ledger rows of other epochs and
/// those that a repair has lost track of.
pub(super) fn find_inherited_events(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &Ledger,
    log: &LogEvidence,
) -> InheritedEvents {
    let mut inherited = InheritedEvents::default();
    if let Some(repair) = outbox.unfinished_repair() {
        add_strays(&mut inherited, repair, lane, ledger, log);
    }
    for earlier_row in other_epoch_rows(outbox, lane, ledger) {
        earlier_row.add_to(&mut inherited, outbox.lineage, lane, log);
    }
    inherited
}

impl<'a, 'l> EarlierEpochRow<'a, 'l> {
    /// Combines a ledger `row` of another epoch with the outbox's record of that epoch; `None` if the row is irrelevant
    /// to `lane`. No event up to `finished_seq` is pending or a dead letter.
    fn new(
        row: &'l LaneLedgerRow,
        epoch_end: &'a EpochEnd,
        lineage: &'a OutboxLineage,
        lane: &LeasedLane<'_>,
        finished_seq: i64,
    ) -> Option<Self> {
        // A row from a lane assignment that the outbox has lost is judged by the last one that it knows. There is none
        // if the destination was not registered when the epoch ended.
        let known_generation = epoch_end.generation.map(|last_generation| last_generation.min(row.generation));
        // A destination that was rewound or forgotten since is meant to get events again.
        let is_still_valid = match known_generation {
            Some(generation) => generation == lane.generation || lane.valid_former_assignment(generation).is_some(),
            None => lane.restarts == 0,
        };
        let has_unknown_assignment = epoch_end.generation.is_none_or(|generation| row.generation > generation);
        // Without an order, an event that gets another position also gets another lane.
        let may_cover_any_lane = has_unknown_assignment || lane.ordering == Ordering::None;
        let assigned_lane = assigned_lane_of(lane, row).filter(|_| !has_unknown_assignment);
        if !is_still_valid || (assigned_lane.is_none() && !may_cover_any_lane) {
            return None;
        }

        // The signature identifies the adoption that began the row's epoch, which may have been that of another copy.
        let unknown_adoption = row.signature.filter(|signature| !lineage.knows(signature));
        let is_unknown_to_outbox = has_unknown_assignment || row.epoch > epoch_end.epoch || unknown_adoption.is_some();
        let saved_lane = if is_unknown_to_outbox { LaneEnd::default() } else { saved_lane_of(row, epoch_end) };

        Some(Self {
            row,
            epoch_end,
            fork: lineage.fork(row.epoch, row.gaps.term()),
            assigned_lane,
            has_unknown_assignment,
            may_cover_any_lane,
            unknown_adoption_head: unknown_adoption.map(|signature| signature.head),
            saved_lane,
            // Deleted entries do not matter if all their events are finished.
            retries_deleted_up_to: if row.forgotten_up_to > finished_seq { row.forgotten_up_to } else { 0 },
        })
    }

    /// The events that the row has applied out of order, at the positions of the lane's pending events.
    fn retries_at_pending_positions(&self, lane: &LeasedLane<'_>) -> &'l [RetriedEvent] {
        let retries = &self.row.retried_events;
        let index_after = |seq: i64| retries.partition_point(|event| event.seq <= seq);
        retries.get(index_after(lane.settled)..index_after(self.epoch_end.head)).unwrap_or_default()
    }

    /// Describes the events of the row's lane at `positions` as possibly applied before its epoch ended.
    fn unproven_events(&self, positions: SeqRanges) -> UnprovenEvents {
        UnprovenEvents::new(LaneSpan { lane: self.assigned_lane.clone(), positions }, self.epoch_end.at)
    }

    /// The position after which the ledger has the hash of every event that the row has applied. `None` unless those
    /// hashes reach back to the progress that the outbox had saved.
    fn hashes_complete_from(&self) -> Option<i64> {
        let start_seq = self.row.records.complete_from(&self.row.mark)?;
        let LaneEnd { reached: confirmed_seq, settled: settled_seq, .. } = self.saved_lane;
        (start_seq <= confirmed_seq && self.retries_deleted_up_to <= settled_seq).then_some(start_seq)
    }

    /// Adds the hash of each event that the row has applied, with the positions at which it may match in this log.
    /// `shared_seq` is the last position that is known to hold the same event in the row's history and the log's.
    fn add_hashes(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage, shared_seq: i64) {
        let shared_seq = shared_seq.max(self.fork.map_or(0, |fork| fork.head));
        let has_forked = !lineage.forks.is_empty();
        // A fork (a failover or a clone) can give an event any new position. A replay repeats an event from an earlier
        // position.
        let position_match_for = |seq: i64, may_be_replay: bool| {
            if seq > shared_seq && has_forked {
                PositionMatch::Any
            } else if seq > shared_seq && may_be_replay {
                PositionMatch::SameOrEarlier
            } else {
                PositionMatch::Same
            }
        };

        let recorded_events = &self.row.records.events;
        for event in recorded_events {
            inherited.hashes.add(event.seq, event.hash, position_match_for(event.seq, event.is_replay));
        }

        // The watermark's event may also be the last recorded one. Only a record shows whether an event was a replay.
        let last_recorded_seq = recorded_events.last().map(|event| event.seq);
        let may_be_replay = true;
        for (seq, hash) in self.row.event_hashes().filter(|(seq, _)| Some(*seq) != last_recorded_seq) {
            inherited.hashes.add_hex(seq, hash, position_match_for(seq, may_be_replay));
        }
    }

    /// Adds to `inherited` the events that this row of another epoch has provably applied, and as unproven those that
    /// it may have applied.
    fn add_to(
        &self,
        inherited: &mut InheritedEvents,
        lineage: &OutboxLineage,
        lane: &LeasedLane<'_>,
        log: &LogEvidence,
    ) {
        let row = self.row;
        let watermark = row.mark.watermark();
        let epoch_head = self.epoch_end.head;
        let LaneEnd { reached: confirmed_seq, settled: settled_seq, cursor: saved_cursor, .. } = self.saved_lane;

        // The row's positions are known to refer to this log's events only up to `proven_seq`.
        let hash_matches =
            if watermark > epoch_head { Some(false) } else { log.hash_matches(watermark, &row.mark.last_hash) };
        let is_watermark_pruned = hash_matches.is_none()
            && (watermark <= confirmed_seq || self.fork.is_some_and(|fork| watermark <= fork.head));
        let is_same_history = !self.has_unknown_assignment && (hash_matches == Some(true) || is_watermark_pruned);
        let is_ahead_of_log =
            (watermark > confirmed_seq && !is_same_history) || self.retries_deleted_up_to > epoch_head;
        let hashes_complete_from = self.hashes_complete_from();
        let fork_seq = self.fork.map(|fork| fork.head).filter(|head| *head < watermark);
        let proven_seq = if is_same_history { watermark } else { fork_seq.max(hashes_complete_from).unwrap_or(0) };

        // A retry that matches the log also proves those before it.
        let retries = self.retries_at_pending_positions(lane);
        let last_proven_index = retries
            .iter()
            .rposition(|event| event.seq <= proven_seq || log.hash_matches(event.seq, &event.hash) == Some(true));
        let proven_retries = retries.get(..last_proven_index.map_or(0, |index| index + 1)).unwrap_or_default();
        let shared_seq = proven_retries.last().map_or(0, |event| event.seq).max(proven_seq).max(confirmed_seq);
        inherited.head = inherited.head.max(Seq(epoch_head));
        self.add_hashes(inherited, lineage, shared_seq);

        // Events are unproven where the ledger has no hashes, or has deleted their entries.
        if is_ahead_of_log && hashes_complete_from.is_none() {
            self.add_all_as_unproven(inherited, lineage);
        } else if self.assigned_lane.is_some() || self.has_unknown_assignment {
            let last_unhashed_seq = hashes_complete_from.unwrap_or(watermark);
            let mut positions = row.gaps.applied_or_unknown_positions(confirmed_seq, last_unhashed_seq);
            insert_if_nonempty(&mut positions, settled_seq + 1, self.retries_deleted_up_to);
            inherited.add_unproven(self.unproven_events(positions));
            self.add_unproven_retries_of_0_1_1(inherited, lineage);
        }

        let Some((assignment, lane_index)) = self.assigned_lane.clone() else { return };

        // The outbox may have learned of the watermark after it had lost its record of the events that were passed.
        let last_seq = hashes_complete_from.map_or(proven_seq, |start_seq| start_seq.min(proven_seq));
        let unknown_events_after = |seq| self.unproven_events(row.gaps.unknown_positions(seq, last_seq));
        let unsettled_events = unknown_events_after(settled_seq);
        inherited.add_unproven(UnprovenEvents { order: Some(DeliveryOrder::InOrder), ..unsettled_events });
        // An event that was not blocked when the epoch ended stays unproven if it is blocked later.
        let events_after_cursor = unknown_events_after(saved_cursor.unwrap_or(last_seq));
        inherited.add_unproven(UnprovenEvents { order: Some(DeliveryOrder::OutOfOrder), ..events_after_cursor });

        // Up to the last change of the filter, the watermark may have passed events that the filter skipped.
        let positions = row.gaps.applied_positions(lineage.filter_changed_at.0, proven_seq);
        inherited.applied_in_order.push(LaneSpan { lane: self.assigned_lane.clone(), positions });
        if !is_watermark_pruned {
            // Both lists are indexed by lane, so the lanes before this one get empty entries.
            let mut watermarks = vec![Seq::ZERO; lane_index];
            let mut gaps = vec![SeqRanges::default(); lane_index];
            watermarks.push(Seq(proven_seq));
            let log_start = 0;
            gaps.push(complement(&row.gaps.applied_positions(log_start, proven_seq), log_start, watermark - 1));
            inherited.watermarks.push(FormerLaneWatermarks::new(assignment, watermarks).with_gaps(gaps));
        }

        inherited.has_unrecorded_work |= watermark > confirmed_seq.min(lane.settled) || !proven_retries.is_empty();
        inherited.applied_out_of_order.extend(proven_retries.iter().map(|event| Seq(event.seq)));
    }

    /// Adds every event that the row can have reached as possibly applied. This is for a row that has applied events
    /// which the log lacks, so that its watermark proves nothing.
    fn add_all_as_unproven(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage) {
        // A file's events keep their positions. After a fork (a failover or a clone), those in a server's intake table
        // may get other ones.
        let has_stable_positions = lineage.forks.is_empty();
        let last_reachable_seq = if has_stable_positions {
            self.row.mark.watermark().max(self.retries_deleted_up_to)
        } else {
            self.epoch_end.head
        };
        // If the row's epoch began with the adoption of another copy, that copy shares only the earlier events with
        // this log. Once those are settled, none of them can be pending at a later position.
        let settled_adoption_head = self.unknown_adoption_head.filter(|head| *head <= settled_by_all(self.epoch_end));
        // The former server may also have delivered the events that were still in the intake table at the fork.
        let fork_head_with_intake = self.fork.map(|fork| fork.with_intake);
        let last_seq = fork_head_with_intake.or(settled_adoption_head).unwrap_or(last_reachable_seq);

        let positions = span(1, last_seq.min(self.epoch_end.head));
        let lane = self.assigned_lane.clone().filter(|_| !self.may_cover_any_lane);
        let events = UnprovenEvents::new(LaneSpan { lane, positions }, self.epoch_end.at);
        inherited.add_unproven(UnprovenEvents { is_ahead_of_log: true, ..events });
    }

    /// Whether no later lease has used the row, and its watermark has not moved since the outbox was last written.
    fn is_unchanged_since_save(&self, lineage: &OutboxLineage) -> bool {
        let mark = &self.row.mark;
        let LaneEnd { token: saved_token, reached: confirmed_seq, saved_at, .. } = self.saved_lane;

        // The epoch after a failover raises the tokens of earlier rows.
        let has_same_lease =
            saved_token.is_some_and(|token| mark.token <= token || lineage.failed_over_in(self.row.epoch));
        // A killed relay of version 0.1.1 may have moved the watermark shortly after its last save, which is tolerated.
        // This compares milliseconds. Later versions store `updated_at` in microseconds, so their rows never pass.
        let is_within_save_lag = |saved_at: i64| mark.updated_at < saved_at + SAVE_LAG_MS_MAX;
        has_same_lease && (mark.watermark() <= confirmed_seq || saved_at.is_some_and(is_within_save_lag))
    }

    /// Adds as possibly applied the old events that version 0.1.1 may have retried since the outbox's last save. That
    /// version deletes the ledger entry of a retry after a day, and leaves no sign of that.
    fn add_unproven_retries_of_0_1_1(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage) {
        let Millis(epoch_ended_at) = self.epoch_end.at;
        let retention_cutoff = epoch_ended_at - ENTRY_RETENTION_MS;
        let was_saved_before_cutoff = self.saved_lane.saved_at.is_some_and(|saved_at| saved_at < retention_cutoff);

        if was_saved_before_cutoff && !self.is_unchanged_since_save(lineage) {
            let last_seq = self.row.gaps.last_possible_retry_by_0_1_1(&self.row.mark).min(self.epoch_end.head);
            let events = self.unproven_events(span(self.saved_lane.settled + 1, last_seq));
            inherited.add_unproven(UnprovenEvents { created_until: Some(Millis(retention_cutoff)), ..events });
        }
    }
}

/// The position up to which all lanes had settled their events when the epoch ended.
fn settled_by_all(end: &EpochEnd) -> i64 {
    end.lanes.iter().map(|lane| lane.settled).min().unwrap_or(0)
}

/// The progress of the ledger `row` as the outbox knew it when the epoch ended.
fn saved_lane_of(row: &LaneLedgerRow, epoch_end: &EpochEnd) -> LaneEnd {
    let was_current_row = (row.epoch, Some(row.generation)) == (epoch_end.epoch, epoch_end.generation);
    let saved_lane = epoch_end.lanes.get(row.lane as usize).filter(|_| was_current_row);

    // Any other row had stopped moving in the outbox's own history, so its watermark counts as confirmed.
    saved_lane.copied().unwrap_or(LaneEnd {
        settled: settled_by_all(epoch_end),
        reached: row.mark.watermark(),
        ..LaneEnd::default()
    })
}

/// The lane assignment and index that select the events of the ledger `row` among those of `lane`. `None` unless the
/// row belongs to this lane, or to an earlier assignment that is still valid.
fn assigned_lane_of(lane: &LeasedLane<'_>, row: &LaneLedgerRow) -> Option<AssignedLane> {
    if row.generation == lane.generation {
        let is_same_lane = (row.lane, row.lane_count) == (lane.index, Some(lane.count));
        // An assignment with a single lane selects every event.
        return is_same_lane.then(|| (LaneAssignment::from(1), 0));
    }

    let assignment = &lane.valid_former_assignment(row.generation)?.split;
    let fits_assignment = row.lane < assignment.lanes && row.lane_count == Some(assignment.lanes);
    fits_assignment.then(|| (assignment.clone(), row.lane as usize))
}

impl OutboxEvidence<'_> {
    /// The ranges of transaction records that a lane must load into `ledger` before it is compared with the outbox: one
    /// for each row of another epoch that went further than the outbox had recorded.
    #[must_use]
    pub fn wanted_records(&self, ledger: &Ledger) -> Vec<RecordRange> {
        // No event up to `finished_seq` is pending or a dead letter.
        let (VerdictScope::Lane(lane), Some(finished_seq)) = (&self.scope, self.inherits_after()) else {
            return Vec::new();
        };

        let range_for_row = |(index, row): (usize, &LaneLedgerRow)| {
            let epoch_end = self.lineage.end_of(row.epoch)?;
            let earlier_row = EarlierEpochRow::new(row, epoch_end, self.lineage, lane, finished_seq)?;
            let confirmed_seq = earlier_row.saved_lane.reached;
            let needs_records = epoch_end.head > finished_seq && row.mark.watermark() > confirmed_seq;

            // A fork (a failover or a clone) can give an event any position. Without one, as in a file, a record after
            // the epoch's end matters only if it has a replay, and such records are read regardless of this bound.
            let end_seq = if self.lineage.forks.is_empty() { epoch_end.head } else { i64::MAX };
            needs_records.then_some(RecordRange { row: index, after: confirmed_seq, before: end_seq })
        };
        ledger.rows.iter().enumerate().filter(|(_, row)| row.epoch != self.epoch).filter_map(range_for_row).collect()
    }

    /// The outbox's last repair, unless the lane has settled all events from before it, or was rewound to get them
    /// again.
    #[must_use]
    pub fn unfinished_repair(&self) -> Option<RepairRecord> {
        let VerdictScope::Lane(lane) = &self.scope else { return None };

        let was_rewound = lane.former_assignments.iter().any(|assignment| !assignment.counts);
        self.lineage.repair.filter(|repair| lane.settled < repair.head && !was_rewound)
    }
}

/// The events that may belong to `lane`, among those in the ledger rows that a repair has lost track of; newest first.
/// An event from another lane assignment may belong to any lane.
fn strays_of_lane<'l>(
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> impl Iterator<Item = &'l StrayLedgerEvent> + use<'l> {
    let current_assignment = (lane.generation, i64::from(lane.count));
    let lane_index = i64::from(lane.index);
    ledger
        .strays
        .iter()
        .filter(move |stray| (stray.generation, stray.lanes) != current_assignment || stray.lane == lane_index)
}

/// Adds the events of the ledger rows that `repair` has lost track of. Only their hashes are proof, because the repair
/// may have lost the filters and lanes under which a watermark moved. Other events up to the newest one that matches
/// the log are added as possibly applied.
fn add_strays(
    inherited: &mut InheritedEvents,
    repair: RepairRecord,
    lane: &LeasedLane<'_>,
    ledger: &Ledger,
    log: &LogEvidence,
) {
    inherited.head = inherited.head.max(Seq(repair.head));
    for stray in &ledger.strays {
        inherited.hashes.add_hex(stray.seq, &stray.hash, PositionMatch::SameOrEarlier);
    }

    // The stray events are sorted newest first.
    let matches_log = |stray: &&StrayLedgerEvent| log.hash_matches(stray.seq, &stray.hash) == Some(true);
    let Some(newest_match) = strays_of_lane(lane, ledger).find(matches_log) else { return };
    inherited.has_unrecorded_work = true;

    // An event that was already blocked has been applied only if the ledger has its hash.
    for (order, first_seq) in [(DeliveryOrder::InOrder, 1), (DeliveryOrder::OutOfOrder, repair.cursor + 1)] {
        let positions = span(first_seq, newest_match.seq);
        let events = UnprovenEvents::new(LaneSpan { lane: None, positions }, repair.at);
        inherited.add_unproven(UnprovenEvents { order: Some(order), ..events });
    }
}
