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
const UNSAVED_MS: i64 = 60_000;

/// A row of another epoch that may have applied events of the lane.
pub(super) struct EarlierEpochRow<'a, 'l> {
    pub(super) row: &'l LaneLedgerRow,
    end: &'a EpochEnd,
    /// Where its term ended.
    fork: Option<&'a TermFork>,
    /// How to find its events, if it is of this lane or of a former lane assignment that still counts.
    place: Option<AssignedLane>,
    /// Whether its lane assignment was made in a history that the outbox has lost.
    is_foreign: bool,
    /// Whether it may have applied any lane's events.
    is_any_lane: bool,
    /// Set if its epoch began with an adoption that the outbox does not know: where the log ended then.
    unknown_after: Option<i64>,
    /// The row's progress as the outbox knew it when the epoch ended.
    pub(super) known: LaneEnd,
    /// [`LaneLedgerRow::forgotten_up_to`], or 0 if all those events are finished.
    forgotten_up_to: i64,
}

/// The rows that matter to the lane.
pub(super) fn rows<'a, 'l>(
    outbox: &OutboxEvidence<'a>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<EarlierEpochRow<'a, 'l>> {
    let (lineage, finished) = (outbox.lineage, outbox.inherits_after());
    // Another copy of the outbox may have reached a later epoch.
    let others = ledger.rows.iter().filter(|row| row.epoch != outbox.epoch);
    let others =
        others.filter_map(|row| EarlierEpochRow::new(row, lineage.end_of(row.epoch)?, lineage, lane, finished?));
    let first = |row| EarlierEpochRow::new(row, &lineage.first_origin.as_ref()?.1, lineage, lane, lane.settled);
    others.chain(ledger.of_first_origin.iter().filter_map(first)).collect()
}

/// See [`super::decide::comparisons`].
pub(super) fn comparisons<'l>(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<Vec<(i64, &'l str)>> {
    let mut lists = vec![own_strays(lane, ledger).map(|stray| (stray.seq, &*stray.hash)).collect()];
    for earlier in rows(outbox, lane, ledger) {
        lists.push(earlier.row.watermark_event().filter(|(seq, _)| *seq <= earlier.end.head).into_iter().collect());
        lists.push(earlier.pending_retries(lane).iter().rev().map(|event| (event.seq, &*event.hash)).collect());
    }
    lists
}

/// Compares the rows of other epochs, and those that a repair has lost track of, with the log.
pub(super) fn inherit(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &Ledger,
    log: &LogEvidence,
) -> InheritedEvents {
    let mut inherited = InheritedEvents::default();
    if let Some(repair) = outbox.unfinished_repair() {
        add_strays(&mut inherited, repair, lane, ledger, log);
    }
    for earlier in rows(outbox, lane, ledger) {
        earlier.add_to(&mut inherited, outbox.lineage, lane, log);
    }
    inherited
}

impl<'a, 'l> EarlierEpochRow<'a, 'l> {
    fn new(
        row: &'l LaneLedgerRow,
        end: &'a EpochEnd,
        lineage: &'a OutboxLineage,
        lane: &LeasedLane<'_>,
        finished: i64,
    ) -> Option<Self> {
        // A destination that was rewound or forgotten since is meant to get events again.
        let counts = match end.generation.map(|last| last.min(row.generation)) {
            Some(generation) => generation == lane.generation || lane.valid_former_assignment(generation).is_some(),
            None => lane.restarts == 0,
        };
        let is_foreign = end.generation.is_none_or(|generation| row.generation > generation);
        // Without an order, an event that gets another position also gets another lane.
        let is_any_lane = is_foreign || lane.ordering == Ordering::None;
        let place = place(lane, row).filter(|_| !is_foreign);
        if !counts || (place.is_none() && !is_any_lane) {
            return None;
        }
        let unknown_after = row.signature.filter(|signature| !lineage.knows(signature)).map(|signature| signature.head);
        let is_unknown = is_foreign || row.epoch > end.epoch || unknown_after.is_some();
        let known = if is_unknown { LaneEnd::default() } else { known(row, end) };
        let (fork, forgotten) = (
            lineage.fork(row.epoch, row.gaps.term()),
            if row.forgotten_up_to > finished { row.forgotten_up_to } else { 0 },
        );
        Some(Self { row, end, fork, place, is_foreign, is_any_lane, unknown_after, known, forgotten_up_to: forgotten })
    }

    /// The events that the row has applied out of order, at the positions of the lane's pending events.
    fn pending_retries(&self, lane: &LeasedLane<'_>) -> &'l [RetriedEvent] {
        let up_to = |last: i64| self.row.retried_events.partition_point(|event| event.seq <= last);
        self.row.retried_events.get(up_to(lane.settled)..up_to(self.end.head)).unwrap_or_default()
    }

    fn unproven(&self, positions: SeqRanges) -> UnprovenEvents {
        UnprovenEvents::new(LaneSpan { lane: self.place.clone(), positions }, self.end.at)
    }

    /// The position after which the ledger has the hash of every event that the row has applied, if the outbox knew the row that far.
    fn complete_from(&self) -> Option<i64> {
        let start = self.row.records.complete_from(&self.row.mark)?;
        (start <= self.known.reached && self.forgotten_up_to <= self.known.settled).then_some(start)
    }

    /// `shared` is the last position that is known to hold the same event in both histories.
    fn add_hashes(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage, shared: i64) {
        let shared = shared.max(self.fork.map_or(0, |fork| fork.head));
        let position = |seq: i64, may_be_replay: bool| match (seq > shared, lineage.forks.is_empty(), may_be_replay) {
            (true, false, _) => PositionMatch::Any,
            (true, true, true) => PositionMatch::SameOrEarlier,
            _ => PositionMatch::Same,
        };
        let recorded = &self.row.records.events;
        for event in recorded {
            inherited.hashes.add(event.seq, event.hash, position(event.seq, event.is_replay));
        }
        for (seq, hash) in
            self.row.event_hashes().filter(|(seq, _)| recorded.last().is_none_or(|last| last.seq != *seq))
        {
            inherited.hashes.add_hex(seq, hash, position(seq, true));
        }
    }

    fn add_to(
        &self,
        inherited: &mut InheritedEvents,
        lineage: &OutboxLineage,
        lane: &LeasedLane<'_>,
        log: &LogEvidence,
    ) {
        let (row, end, known, seq) = (self.row, self.end, self.known, self.row.mark.watermark());
        let logged = if seq > end.head { Some(false) } else { log.hash_matches(seq, &row.mark.last_hash) };
        let is_pruned = logged.is_none() && (seq <= known.reached || self.fork.is_some_and(|fork| seq <= fork.head));
        let is_ours = !self.is_foreign && (logged == Some(true) || is_pruned);
        let is_ahead = (seq > known.reached && !is_ours) || self.forgotten_up_to > end.head;
        let complete_from = self.complete_from();
        let before_fork = self.fork.map(|fork| fork.head).filter(|head| *head < seq);
        let proven = if is_ours { seq } else { before_fork.max(complete_from).unwrap_or(0) };
        let retries = self.pending_retries(lane);
        let shared = retries
            .iter()
            .rposition(|event| event.seq <= proven || log.hash_matches(event.seq, &event.hash) == Some(true));
        let retries = retries.get(..shared.map_or(0, |last| last + 1)).unwrap_or_default();
        inherited.head = inherited.head.max(Seq(end.head));
        self.add_hashes(inherited, lineage, retries.last().map_or(0, |event| event.seq).max(proven).max(known.reached));

        if is_ahead && complete_from.is_none() {
            self.doubt_all(inherited, lineage);
        } else if self.place.is_some() || self.is_foreign {
            let mut positions = row.gaps.applied_or_unknown_positions(known.reached, complete_from.unwrap_or(seq));
            insert_if_nonempty(&mut positions, known.settled + 1, self.forgotten_up_to);
            inherited.add_unproven(self.unproven(positions));
            self.doubt_retries_of_0_1_1(inherited, lineage);
        }

        let Some((split, index)) = self.place.clone() else { return };
        // The outbox may have learned of the watermark after it had lost its record of the events that were passed.
        let last = complete_from.map_or(proven, |start| start.min(proven));
        let unknown = self.unproven(row.gaps.unknown_positions(known.settled, last));
        inherited.add_unproven(UnprovenEvents { order: Some(DeliveryOrder::InOrder), ..unknown });
        // An event that was not blocked then stays in doubt when it waits behind another one.
        let unknown = self.unproven(row.gaps.unknown_positions(known.cursor.unwrap_or(last), last));
        inherited.add_unproven(UnprovenEvents { order: Some(DeliveryOrder::OutOfOrder), ..unknown });
        let positions = row.gaps.applied_positions(lineage.filter_changed_at.0, proven);
        inherited.applied_in_order.push(LaneSpan { lane: self.place.clone(), positions });
        if !is_pruned {
            let (mut marks, mut holes) = (vec![Seq::ZERO; index], vec![SeqRanges::default(); index]);
            marks.push(Seq(proven));
            holes.push(complement(&row.gaps.applied_positions(0, proven), 0, seq - 1));
            inherited.watermarks.push(FormerLaneWatermarks::new(split, marks).with_gaps(holes));
        }
        inherited.has_unrecorded_work |= seq > known.reached.min(lane.settled) || !retries.is_empty();
        inherited.applied_out_of_order.extend(retries.iter().map(|event| Seq(event.seq)));
    }

    /// The row has applied events that the log lacks, so its watermark proves nothing.
    fn doubt_all(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage) {
        // A file's events keep their positions. Those of a server's intake do not.
        let last =
            if lineage.forks.is_empty() { self.row.mark.watermark().max(self.forgotten_up_to) } else { self.end.head };
        // Once the shared events are settled, none of them can be waiting at a later position.
        let last = self.unknown_after.filter(|shared| *shared <= settled_by_all(self.end)).unwrap_or(last);
        let positions = span(1, self.fork.map_or(last, |fork| fork.with_intake).min(self.end.head));
        let span = LaneSpan { lane: self.place.clone().filter(|_| !self.is_any_lane), positions };
        inherited.add_unproven(UnprovenEvents { is_ahead_of_log: true, ..UnprovenEvents::new(span, self.end.at) });
    }

    /// Whether no later lease has used the row, and its watermark has not moved since the outbox was last written.
    fn is_where_it_was_left(&self, lineage: &OutboxLineage) -> bool {
        let (mark, known) = (&self.row.mark, self.known);
        // The epoch after a failover raises the tokens of earlier rows.
        let has_same_lease =
            known.token.is_some_and(|token| mark.token <= token || lineage.failed_over_in(self.row.epoch));
        has_same_lease
            && (mark.watermark() <= known.reached || known.saved_at.is_some_and(|at| mark.updated_at < at + UNSAVED_MS))
    }

    /// Version 0.1.1 deletes the entry of a retry after a day, and leaves no sign of that.
    fn doubt_retries_of_0_1_1(&self, inherited: &mut InheritedEvents, lineage: &OutboxLineage) {
        let day_before = self.end.at.0 - ENTRY_RETENTION_MS;
        if self.known.saved_at.is_some_and(|at| at < day_before) && !self.is_where_it_was_left(lineage) {
            let last = self.row.gaps.last_possible_retry_by_0_1_1(&self.row.mark).min(self.end.head);
            let unproven = self.unproven(span(self.known.settled + 1, last));
            inherited.add_unproven(UnprovenEvents { created_until: Some(Millis(day_before)), ..unproven });
        }
    }
}

fn settled_by_all(end: &EpochEnd) -> i64 {
    end.lanes.iter().map(|lane| lane.settled).min().unwrap_or(0)
}

fn known(row: &LaneLedgerRow, end: &EpochEnd) -> LaneEnd {
    let is_last = (row.epoch, Some(row.generation)) == (end.epoch, end.generation);
    let lane = end.lanes.get(row.lane as usize).filter(|_| is_last);
    // Any other row had stopped moving in the outbox's own history.
    lane.copied().unwrap_or(LaneEnd {
        settled: settled_by_all(end),
        reached: row.mark.watermark(),
        ..LaneEnd::default()
    })
}

fn place(lane: &LeasedLane<'_>, row: &LaneLedgerRow) -> Option<AssignedLane> {
    if row.generation == lane.generation {
        return ((row.lane, row.lane_count) == (lane.index, Some(lane.count))).then(|| (LaneAssignment::from(1), 0));
    }
    let split = &lane.valid_former_assignment(row.generation)?.split;
    (row.lane < split.lanes && row.lane_count == Some(split.lanes)).then(|| (split.clone(), row.lane as usize))
}

impl OutboxEvidence<'_> {
    /// The records that a lane must add to `ledger` before it is judged.
    #[must_use]
    pub fn wanted_records(&self, ledger: &Ledger) -> Vec<RecordRange> {
        let (VerdictScope::Lane(lane), Some(finished)) = (&self.scope, self.inherits_after()) else {
            return Vec::new();
        };
        let wanted = |(index, row): (usize, &LaneLedgerRow)| {
            let EarlierEpochRow { end, known, .. } =
                EarlierEpochRow::new(row, self.lineage.end_of(row.epoch)?, self.lineage, lane, finished)?;
            // In a file, only a replay can repeat an event that the outbox has at a lower position.
            let before = if self.lineage.forks.is_empty() { end.head } else { i64::MAX };
            (end.head > finished && row.mark.watermark() > known.reached).then_some(RecordRange {
                row: index,
                after: known.reached,
                before,
            })
        };
        ledger.rows.iter().enumerate().filter(|(_, row)| row.epoch != self.epoch).filter_map(wanted).collect()
    }

    /// The last repair, unless the lane is past it or is meant to get events again.
    #[must_use]
    pub fn unfinished_repair(&self) -> Option<RepairRecord> {
        let VerdictScope::Lane(lane) = &self.scope else { return None };
        self.lineage
            .repair
            .filter(|repair| lane.settled < repair.head && lane.former_assignments.iter().all(|former| former.counts))
    }
}

fn own_strays<'l>(lane: &LeasedLane<'_>, ledger: &'l Ledger) -> impl Iterator<Item = &'l StrayLedgerEvent> + use<'l> {
    let (split, index) = ((lane.generation, i64::from(lane.count)), i64::from(lane.index));
    ledger.strays.iter().filter(move |stray| (stray.generation, stray.lanes) != split || stray.lane == index)
}

/// Only a hash proves anything here, because the repair may have lost the filters and lanes under which a watermark moved.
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
    let Some(last) = own_strays(lane, ledger).find(|stray| log.hash_matches(stray.seq, &stray.hash) == Some(true))
    else {
        return;
    };
    inherited.has_unrecorded_work = true;
    // An event that was already blocked has been applied only if the ledger has its hash.
    for (order, first) in [(DeliveryOrder::InOrder, 1), (DeliveryOrder::OutOfOrder, repair.cursor + 1)] {
        let unproven = UnprovenEvents::new(LaneSpan { lane: None, positions: span(first, last.seq) }, repair.at);
        inherited.add_unproven(UnprovenEvents { order: Some(order), ..unproven });
    }
}
