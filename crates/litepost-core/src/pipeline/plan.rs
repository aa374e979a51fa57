//! Chooses the next action. [`Pipeline::poll`] is the only way in which the pipeline asks the driver for something.

use std::collections::HashMap;

use super::admit::{NotSentReason, not_sent_reason};
use super::breaker::BreakerPermit;
use super::retry_turns::has_foreign_key_error;
use super::search::SendMode;
use super::slots::{ConnectionSlot, SentBatch};
use super::suspect::is_aside;
use super::types::{
    BlockedGroup, BlockedState, DeadLetter, Delivery, DeliveryId, DeliveryOrder, FinishReason, OperatorDecisions,
    PipelineAction, SettlementId,
};
use super::{InFlightSettlement, OpenRequestState, Pipeline, PipelinePhase};
use crate::{ClockReading, DeadReason, Event, EventRef, Millis, OrderingGroup, Rejection, Seq};

/// A line that is being released may send at least this many of its events at a time, however many lines are due.
const RELEASE_AT_ONCE: usize = 64;

/// The most events and bytes that may be delivered and unsaved, in addition to those of the settlement being written.
const UNSAVED_EVENTS_MAX: i64 = 32_768;
const UNSAVED_BYTES_MAX: usize = 8 << 20;
/// Reading stops at this many unsaved rows. Events can expire or be scheduled much faster than they are saved, and one settlement
/// holds the write lock for all of its rows.
const UNSAVED_ROWS_MAX: usize = 2_000;

impl Pipeline {
    /// The next thing to do. Call until it answers [`PipelineAction::Wait`] or [`PipelineAction::Finished`].
    pub fn poll(&mut self, now: ClockReading) -> PipelineAction {
        if self.phase == PipelinePhase::LeaseLost {
            return PipelineAction::Finished(FinishReason::LeaseLost);
        }
        self.move_slow_groups_out_of_window(now);
        self.end_finished_table_waits(now);
        if let Some(action) = self.save_if_due(now) {
            return action;
        }
        if self.phase == PipelinePhase::Stopping {
            return self.wind_down();
        }
        // The events of the stored blocked lines are known now. That may have needed no read, because an operator can leave an empty line.
        if !self.rebuilt && self.opening == OpenRequestState::Done && self.scanned >= self.rebuild_until {
            self.finish_rebuild(now);
            if let Some(action) = self.save_if_due(now) {
                return action;
            }
        }
        let permit = match self.breaker.permit(now.mono) {
            BreakerPermit::Probe if !self.congestion.admits_probe() => BreakerPermit::Never,
            permit => permit,
        };
        if self.opening != OpenRequestState::Done {
            if self.opening == OpenRequestState::NotAsked && matches!(permit, BreakerPermit::All | BreakerPermit::Probe)
            {
                self.opening = OpenRequestState::Asked;
                return PipelineAction::Open;
            }
            // Meanwhile the log is read, so that the cursor passes the events for other destinations.
            if let Some(action) = self.next_read() {
                return action;
            }
            return PipelineAction::Wait { until: self.next_timer(permit, now) };
        }
        if matches!(permit, BreakerPermit::All | BreakerPermit::Probe) {
            let mode = if permit == BreakerPermit::Probe { SendMode::Probe } else { SendMode::Normal };
            if let Some(delivery) = self.next_scout_probe(mode, now).or_else(|| self.next_delivery(mode, now)) {
                return PipelineAction::Deliver(delivery);
            }
            if self.doubt.asking {
                self.opening = OpenRequestState::Asked;
                return PipelineAction::Open;
            }
            // Building a delivery can dead-letter expired events, which must be saved first.
            if let Some(action) = self.save_if_due(now) {
                return action;
            }
            if let Some(seqs) = self.next_fetch(now) {
                return PipelineAction::Fetch { seqs };
            }
        }
        if self.may_probe_early(now) {
            let scouted = self.next_scout_probe(SendMode::EarlyProbe, now);
            if let Some(delivery) = scouted.or_else(|| self.next_early_probe(now)) {
                return PipelineAction::Deliver(delivery);
            }
            // A retry that is due may be the only other event.
            if let Some(seqs) = self.next_fetch(now) {
                return PipelineAction::Fetch { seqs };
            }
        }
        if let Some(action) = self.next_read().or_else(|| self.next_lookahead_read()) {
            return action;
        }
        PipelineAction::Wait { until: self.next_timer(permit, now) }
    }

    /// Whether other lines may be tried although the breaker is open.
    fn may_probe_early(&self, now: ClockReading) -> bool {
        self.suspects.early_probes > 0
            && self.opening == OpenRequestState::Done
            && self.breaker.allows_early_probe(now.mono)
            && self.congestion.admits_probe()
    }

    fn next_read(&mut self) -> Option<PipelineAction> {
        // An idle lane reads regardless, because only reading can reduce the ranges, of which many may be stored.
        let few_ranges = self.acked_above.as_slice().len() <= self.config.ranges_max || self.quiet();
        let is_busy =
            self.reading || self.scout.probe_in_flight.is_some() || self.unsaved.urgent_rows() >= UNSAVED_ROWS_MAX;
        if is_busy || self.hole.is_some() || self.window >= self.config.window_bytes || !few_ranges {
            return None;
        }
        self.scout.stop_reading();
        self.reading = true;
        Some(PipelineAction::Read { after: self.scanned })
    }

    fn wind_down(&self) -> PipelineAction {
        if self.in_flight() > 0 || self.saving.is_some() || !self.unsaved.is_empty() {
            PipelineAction::Wait { until: None }
        } else {
            PipelineAction::Finished(FinishReason::Shutdown)
        }
    }

    /// The number of deliveries in flight.
    pub(super) fn in_flight(&self) -> u64 {
        self.slots.iter().map(|slot| slot.in_flight.len() as u64).sum()
    }

    fn save_if_due(&mut self, now: ClockReading) -> Option<PipelineAction> {
        if self.saving.is_some() || self.unsaved.is_empty() {
            return None;
        }
        let due = self.is_sync_urgent()
            || self.phase == PipelinePhase::Stopping
            || self.save_time().is_some_and(|at| at <= now.mono);
        if !due {
            return None;
        }
        self.next_id += 1;
        let id = SettlementId(self.next_id);
        let (mut settlement, sync_wait) = self.unsaved.take();
        settlement.id = Some(id);
        self.saved_at = now.mono;
        settlement.acked = self.acked;
        settlement.acked_above = self.acked_above.clone();
        let scheduled = settlement.blocked.iter().filter(|(_, row)| row.state == BlockedState::Scheduled);
        let scheduled = scheduled.map(|(_, row)| row.first).collect();
        self.saving = Some(InFlightSettlement { id, sync_wait, scheduled });
        Some(PipelineAction::Settle(settlement))
    }

    fn save_time(&self) -> Option<Millis> {
        let since = self.unsaved.since()?;
        let mut latest = since.plus(self.config.save_after_ms);
        if let Some(sync_time) = self.unsaved.sync_wait().latest_start() {
            latest = latest.min(sync_time);
        }
        if self.unsaved.events() >= self.config.save_after_events {
            latest = latest.min(self.saved_at.plus(self.config.save_pause_ms));
        }
        Some(if self.quiet() { latest.min(self.last_activity.plus(self.config.save_idle_ms)) } else { latest })
    }

    /// Whether any event may be sent: not while a decision that it could pass is not on disk. Otherwise a crash would
    /// undo the decision, and later events would have overtaken the event that it was about.
    fn may_deliver(&self) -> bool {
        !self.has_unsaved_decision() && self.may_call()
    }

    /// Whether events that no unsaved decision concerns may be sent.
    pub(super) fn may_call(&self) -> bool {
        !(self.suspended || self.saving.is_some() && self.runs_ahead())
    }

    /// Whether too many events would be sent again after a crash. They pile up while another connection holds the write lock.
    fn runs_ahead(&self) -> bool {
        self.unsaved.events() >= UNSAVED_EVENTS_MAX || self.unsaved.weight() >= UNSAVED_BYTES_MAX
    }

    fn next_delivery(&mut self, mode: SendMode, now: ClockReading) -> Option<Delivery> {
        let probe = mode == SendMode::Probe;
        let (first, count) =
            (if probe || self.congestion.is_limiting() { self.next_slot } else { 0 }, self.slots.len());
        for slot in (first..count).chain(0..first) {
            if self.slots[slot].is_full() {
                continue;
            }
            self.settle_untried(slot, now);
            if self.doubt.asking {
                return None;
            }
            if !self.may_deliver() {
                let (order, event) = (mode == SendMode::Normal).then(|| self.take_unaffected_event(now))??;
                return Some(self.send(slot, order, vec![event], mode, now));
            }
            let Some(order) = self.slots[slot].next_order().map(|order| self.older_queue(slot, order)) else {
                continue;
            };
            if !(probe || self.congestion.admits(self.slots[slot].events(order).front()?)) {
                return None;
            }
            self.slots[slot].take_turn(order);
            let room = if probe { 0 } else { self.congestion.available_bytes() };
            let events = if let Some(sample) = self.take_sample(slot, order, mode, now) {
                vec![sample]
            } else {
                let limits = (self.count_unobstructed(slot, order), room);
                self.slots[slot].take(order, &self.config, &self.decisions, limits, &self.applied, now)
            };
            return Some(self.send(slot, order, events, mode, now));
        }
        None
    }

    /// A probe of a line beyond the window. It takes turns with the others, unless they have no untried line.
    fn next_scout_probe(&mut self, mode: SendMode, now: ClockReading) -> Option<Delivery> {
        let is_turn = !self.scout.sent_last_probe || (mode == SendMode::EarlyProbe && !self.suspects.untried);
        if mode == SendMode::Normal || !is_turn || !self.may_deliver() {
            return None;
        }
        let (slot, event) = self.take_lookahead_probe(now)?;
        let delivery = self.send(slot, DeliveryOrder::InOrder, vec![event], mode, now);
        (self.scout.probe_in_flight, self.scout.sent_last_probe) = (Some(delivery.id), true);
        self.suspects.early_probes -= u32::from(mode == SendMode::EarlyProbe);
        Some(delivery)
    }

    /// A probe while the breaker pauses: of an untried line, or of a suspect whose own backoff is over.
    fn next_early_probe(&mut self, now: ClockReading) -> Option<Delivery> {
        if !(self.suspects.untried || self.suspects.has_retry_due(now.mono)) || !self.may_deliver() {
            return None;
        }
        for slot in (self.next_slot..self.slots.len()).chain(0..self.next_slot) {
            for order in [DeliveryOrder::InOrder, DeliveryOrder::OutOfOrder] {
                if !self.slots[slot].is_full()
                    && let Some(sample) = self.take_sample(slot, order, SendMode::EarlyProbe, now)
                {
                    self.suspects.early_probes -= 1;
                    return Some(self.send(slot, order, vec![sample], SendMode::EarlyProbe, now));
                }
            }
        }
        self.suspects.untried = self.slots.iter().any(ConnectionSlot::is_full);
        None
    }

    fn send(
        &mut self,
        slot: usize,
        order: DeliveryOrder,
        events: Vec<EventRef>,
        mode: SendMode,
        now: ClockReading,
    ) -> Delivery {
        self.next_id += 1;
        let id = DeliveryId(self.next_id);
        if mode != SendMode::Normal {
            self.breaker.probing(id, mode == SendMode::EarlyProbe, now.mono);
            self.scout.sent_last_probe = false;
        }
        if mode != SendMode::Normal || self.congestion.is_limiting() {
            self.next_slot = (slot + 1) % self.slots.len();
        }
        let load = self.congestion.record_send(id, &events);
        let (answers, slot) = (self.suspects.answers + self.in_flight(), &mut self.slots[slot]);
        let connection = slot.free.pop().unwrap_or_default();
        slot.in_flight.push(SentBatch {
            id,
            order,
            events: events.clone(),
            connection,
            sent_at: now.mono,
            answers,
            load,
        });
        Delivery { id, slot: connection, order, events }
    }

    /// Handles the events at the head of a slot with a free connection that must not be sent: dead-letters those that
    /// are expired, malformed or skipped, and holds the lines of paused ones.
    ///
    /// This happens only at the head, where every earlier event of the line is settled. A blocked line stores only its first unsettled
    /// event, so an event must never be settled, nor its line blocked, while an earlier one of its line may still be rejected.
    fn settle_untried(&mut self, slot: usize, now: ClockReading) {
        use DeliveryOrder::{InOrder, OutOfOrder};
        while let Some(fate) = self.reason_not_to_send_next(slot, InOrder, now) {
            if self.must_ask(&fate) {
                return;
            }
            let Some(event) = self.slots[slot].queue.pop_front() else {
                break;
            };
            self.leave_queue(&event);
            let hash = self.grouping.hash(&event);
            self.suspects.forget(hash);
            match fate {
                NotSentReason::Buried(letter) => {
                    self.mark_passed(event.seq);
                    self.add_dead_letter(&event, letter, now);
                }
                NotSentReason::WaitsForTable(table) => {
                    self.begin_table_wait(&event, table, now);
                    self.move_to_blocked_line(slot, hash, now);
                }
                NotSentReason::Paused => {
                    self.pause_line(&event, now);
                    self.move_to_blocked_line(slot, hash, now);
                }
            }
            self.slots[slot].queue.advance_group(hash);
        }
        while let Some(fate) = self.reason_not_to_send_next(slot, OutOfOrder, now) {
            if self.must_ask(&fate) {
                return;
            }
            let Some(event) = self.slots[slot].due.pop_front() else {
                break;
            };
            let line = self.group_of(&event);
            self.window = self.window.saturating_sub(event.weight());
            let hash = self.grouping.hash(&event);
            self.suspects.forget(hash);
            let waits_for_table = matches!(fate, NotSentReason::WaitsForTable(_));
            match fate {
                NotSentReason::Buried(letter) => self.dead_letter_front(&line, &event, letter, now),
                NotSentReason::WaitsForTable(table) => self.begin_table_wait(&event, table, now),
                NotSentReason::Paused => {
                    let longest = self.config.retry.longest_ms();
                    self.blocked.update(&line, now, longest, |entry| {
                        entry.row.state = BlockedState::Held;
                        entry.row.error_code = Some(OperatorDecisions::PAUSED.to_owned());
                    });
                    self.unsaved.require_durable();
                }
            }
            let paused = self.blocked.get(&line).is_some_and(|entry| entry.row.state == BlockedState::Held);
            self.back_in_line(&line, now);
            if paused || waits_for_table {
                self.recall(slot, &[line].into(), now);
            }
            self.slots[slot].due.advance_group(hash);
        }
    }

    fn reason_not_to_send_next(&self, slot: usize, order: DeliveryOrder, now: ClockReading) -> Option<NotSentReason> {
        self.reason_not_to_send(self.slots[slot].events(order).front()?, order, now)
    }

    /// `None` if the event may be sent first in a delivery.
    pub(super) fn reason_not_to_send(
        &self,
        event: &Event,
        order: DeliveryOrder,
        now: ClockReading,
    ) -> Option<NotSentReason> {
        not_sent_reason(event, order, &self.decisions, &self.applied, now)
            .or_else(|| self.awaited_table(event, order, &HashMap::new()).map(NotSentReason::WaitsForTable))
    }

    /// Whether the destination's ledger must be read first, because it may have applied the expired event in time. With
    /// a watermark there is only one slot, so nothing is in flight now.
    fn must_ask(&mut self, fate: &NotSentReason) -> bool {
        let asks =
            matches!(fate, NotSentReason::Buried(letter) if self.config.watermark && self.doubt.is_about(letter));
        self.doubt.asking |= asks;
        asks
    }

    /// Dead-letters the first event of a blocked group. A group that an operator or a dead letter holds stays held when
    /// its first event is skipped.
    fn dead_letter_front(&mut self, line: &OrderingGroup, event: &Event, mut letter: DeadLetter, now: ClockReading) {
        // An operator usually skips an event because it fails, so its dead letter keeps the failure.
        if letter.reason == DeadReason::Skipped
            && let Some(row) = self.blocked.get(line).map(|entry| &entry.row)
            && row.first == letter.seq
            && (row.attempts > 0 || row.error_code.as_deref() == Some(Rejection::CONNECT_FAILED))
        {
            letter.attempts = row.attempts;
            letter.error.clone_from(&row.error);
            letter.error_code = row.error_code.clone().filter(|code| code != OperatorDecisions::PAUSED);
        }
        let held = self.blocked.get(line).filter(|entry| entry.row.state == BlockedState::Held);
        let kept = held.filter(|_| letter.reason == DeadReason::Skipped).map(|entry| entry.row.clone());
        let seq = letter.seq;
        self.add_dead_letter(event, letter, now);
        self.leave_line(line, seq, now);
        if let Some(BlockedGroup { error_code, error, .. }) = kept {
            self.blocked.update(line, now, self.config.retry.longest_ms(), |entry| {
                entry.row.state = BlockedState::Held;
                entry.row.error_code = error_code;
                entry.row.error = error;
            });
        }
    }

    /// Which rows of blocked lines to read: those that are due.
    fn next_fetch(&mut self, now: ClockReading) -> Option<Vec<Seq>> {
        if self.fetching.is_some() || self.has_unfinished_retries() {
            return None;
        }
        let limit = self.config.batch_events.max(1);
        let mut asked = Vec::new();
        while asked.is_empty() {
            let due = self.blocked.due(now.mono, limit, self.acked);
            if due.is_empty() {
                return None;
            }
            // If the wall clock was set back, none of them may be due yet. They are then rescheduled, and the loop continues.
            self.ask_for(due, limit, &mut asked, now);
        }
        asked.sort_unstable_by_key(|&(seq, _)| seq);
        let seqs = asked.iter().map(|&(seq, _)| seq).collect();
        self.fetching = Some(asked.into());
        Some(seqs)
    }

    fn ask_for(
        &mut self,
        due: Vec<OrderingGroup>,
        limit: usize,
        asked: &mut Vec<(Seq, OrderingGroup)>,
        now: ClockReading,
    ) {
        let longest = self.config.retry.longest_ms();
        let share =
            if self.limits_blocked_groups_to_one_event() { 1 } else { (limit / due.len().max(1)).max(RELEASE_AT_ONCE) };
        let has_ledger = self.config.watermark && self.config.statements_only;
        let catch_up_limit = self.catch_up_limit(&due, limit);
        let (skips, acked) = (&self.decisions.skips, self.acked);
        for line in due {
            if asked.len() >= limit {
                break;
            }
            // An event that was set aside is fetched, and therefore sent, alone. Otherwise others would share its outcome.
            let aside = self.blocked.get(&line).is_some_and(|entry| is_aside(&entry.row));
            if aside && !asked.is_empty() {
                continue;
            }
            let is_in_log_order = share > 1 && self.catches_up_in_order(&line);
            self.blocked.update(&line, now, longest, |entry| {
                // The wall clock may have been set back since the timer was armed.
                let skipped = entry.waiting.front().is_some_and(|&first| skips.contains(&first));
                if entry.row.state == BlockedState::Scheduled && entry.row.next_attempt > now.wall && !skipped {
                    return;
                }
                let most = match entry.row.state {
                    BlockedState::Releasing if is_in_log_order => {
                        entry.ready(acked).take_while(|seq| *seq <= catch_up_limit).count()
                    }
                    BlockedState::Releasing => share,
                    BlockedState::Backoff if has_ledger && has_foreign_key_error(&entry.row) => RELEASE_AT_ONCE,
                    _ => 1,
                };
                let before = asked.len();
                asked.extend(entry.ready(acked).take(most).map(|seq| (seq, line.clone())));
                entry.travelling = asked.len() - before;
            });
            if aside && !asked.is_empty() {
                break;
            }
        }
    }

    fn next_timer(&self, permit: BreakerPermit, now: ClockReading) -> Option<Millis> {
        let save = if self.saving.is_none() { self.save_time() } else { None };
        let probe = match permit {
            BreakerPermit::NotBefore(at) => Some(at),
            _ => None,
        };
        let probes_early = self.may_probe_early(now);
        let retry = if probes_early { self.suspects.next_retry(now.mono) } else { None };
        // Due lines are not fetched while they cannot be tried, nor before the last fetch has been sent; see `next_fetch`.
        let reads = (probes_early || matches!(permit, BreakerPermit::All | BreakerPermit::Probe))
            && self.opening == OpenRequestState::Done
            && self.fetching.is_none()
            && !self.has_unfinished_retries();
        let due = if reads { self.blocked.next_due(self.acked) } else { None };
        [save, probe, retry, due, self.next_slow_call_at(now.mono)].into_iter().flatten().min()
    }
}
