//! Decides when a relay tries to enqueue the recurring events of one outbox.
//!
//! Invariant: it touches the outbox only for a new definition or a due occurrence, so an idle outbox stays quiet.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{Hint, HintScope, Millis, hint};
use litepost_engine::{Dispatcher, DrainOutcome, Outbox, OutboxError};
use litepost_store::LaneError;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::recurring::{PendingOccurrence, RecurringEvent, ScheduleState, clock_warning};
use crate::stores::OutboxLocation;

/// The longest wait before the wall clock is read again, because it may jump.
pub(super) const CLOCK_CHECK_MS: i64 = 5_000;
/// The pause after a failed attempt, and between two reads of a pending occurrence.
const RETRY_MS: i64 = 2_000;
const IMMEDIATELY: Millis = Millis(0);
const NEVER: Millis = Millis(i64::MAX);

/// It outlives the sessions of its outbox. A clone shares its state.
#[derive(Clone)]
pub(in crate::relay) struct RecurringScheduler {
    entries: watch::Sender<Vec<ScheduleEntry>>,
    outbox: OutboxLocation,
}

#[derive(Clone)]
struct ScheduleEntry {
    recurring: RecurringEvent,
    /// The stored time after the last successful attempt.
    stored_time: Option<Millis>,
    next_attempt_at: Millis,
    /// Why the last attempt has failed.
    error: Option<Hint>,
    /// The previous occurrence, if a due one waits for its delivery.
    waiting_for: Option<PendingOccurrence>,
    has_warned_of_clock: bool,
}

impl RecurringScheduler {
    pub(in crate::relay) fn new(outbox: OutboxLocation) -> Self {
        Self { entries: watch::Sender::default(), outbox }
    }

    /// Replaces the definitions. One with a known name, expression and zone keeps its state.
    pub(in crate::relay) fn configure(&self, definitions: &[RecurringEvent]) {
        self.entries.send_modify(|entries| {
            let build_entry = |new: &RecurringEvent| {
                let has_same_schedule = |ScheduleEntry { recurring: old, .. }: &&ScheduleEntry| {
                    (&old.name, &old.cron, &old.zone) == (&new.name, &new.cron, &new.zone)
                };
                let recurring = new.clone();
                match entries.iter().find(has_same_schedule) {
                    Some(old_entry) => ScheduleEntry { recurring, ..old_entry.clone() },
                    None => ScheduleEntry {
                        recurring,
                        stored_time: None,
                        next_attempt_at: IMMEDIATELY,
                        error: None,
                        waiting_for: None,
                        has_warned_of_clock: false,
                    },
                }
            };

            *entries = definitions.iter().filter(|recurring| recurring.enabled).map(build_entry).collect();
        });
    }

    /// The wall time of the next attempt to enqueue an occurrence.
    pub(super) fn next_attempt(&self) -> Option<Millis> {
        self.entries.borrow().iter().map(|entry| entry.next_attempt_at).min()
    }

    /// Waits until an attempt to enqueue an occurrence is due.
    pub(super) async fn wait_until_due(&self) {
        let mut changes = self.entries.subscribe();
        loop {
            self.warn_of_wrong_clock();
            self.postpone_waiting_entries().await;

            // The wait is capped, because the wall clock may jump.
            let wait_ms =
                self.next_attempt().map(|attempt_at| attempt_at.since(clock::wall()).clamp(0, CLOCK_CHECK_MS));
            let pause = match wait_ms {
                Some(0) => return,
                Some(ms) => Duration::from_millis(ms.unsigned_abs()),
                None => Duration::MAX,
            };
            let _ = tokio::time::timeout(pause, changes.changed()).await;
        }
    }

    /// Postpones the attempts whose last occurrence is still pending. That takes neither the write lock nor a turn.
    async fn postpone_waiting_entries(&self) {
        for entry in
            self.entries_matching(|entry| entry.waiting_for.is_some() && entry.next_attempt_at <= clock::wall())
        {
            let outbox = self.outbox.clone();
            let recurring = entry.recurring.clone();
            let read_pending_occurrence =
                move || outbox.store().read(|snapshot| recurring.pending_occurrence(snapshot));

            if let Ok(Ok(Some(_))) = tokio::task::spawn_blocking(read_pending_occurrence).await {
                self.update_entry(&entry, |current_entry| current_entry.next_attempt_at = clock::wall().plus(RETRY_MS));
            }
        }
    }

    fn entries_matching(&self, is_selected: impl Fn(&ScheduleEntry) -> bool) -> Vec<ScheduleEntry> {
        self.entries.borrow().iter().filter(|entry| is_selected(entry)).cloned().collect()
    }

    /// Applies `change` to the shared entry of which `entry` is a copy, unless a reload has replaced it meanwhile.
    fn update_entry(&self, entry: &ScheduleEntry, change: impl FnOnce(&mut ScheduleEntry)) {
        self.entries.send_modify(|entries| {
            if let Some(current_entry) =
                entries.iter_mut().find(|current_entry| current_entry.recurring == entry.recurring)
            {
                change(current_entry);
            }
        });
    }

    /// Enqueues occurrences for as long as `delivery` runs.
    pub(super) async fn enqueue_during(&self, outbox: &Arc<dyn Outbox>, delivery: impl Future<Output = ()>) {
        let delivery_ended = CancellationToken::new();
        let enqueue_when_due = async {
            while delivery_ended.run_until_cancelled(self.wait_until_due()).await.is_some() {
                self.enqueue_matching(outbox, |entry| entry.next_attempt_at <= clock::wall()).await;
            }
        };

        tokio::join!(enqueue_when_due, async {
            delivery.await;
            delivery_ended.cancel();
        });
    }

    /// Enqueues the due occurrences, and drains the lanes. If an occurrence still cannot be enqueued because of an
    /// error, the lanes that had succeeded are reported as failed.
    pub(super) async fn drain(&self, outbox: &Arc<dyn Outbox>, dispatcher: &mut Dispatcher<'_>) {
        self.enqueue_matching(outbox, |_| true).await;
        dispatcher.drain().await;

        // The drain may have made room, or delivered an awaited occurrence, so those attempts are repeated once.
        let is_delayed = |entry: &ScheduleEntry| entry.error.is_some() || entry.waiting_for.is_some();
        let delayed_count = self.entries_matching(is_delayed).len();
        self.enqueue_matching(outbox, is_delayed).await;
        if self.entries_matching(is_delayed).len() < delayed_count {
            dispatcher.drain_again(|_| true).await;
        }

        let first_failure =
            self.entries.borrow().iter().find_map(|entry| Some((entry.recurring.name.clone(), entry.error.clone()?)));
        let Some((name, error)) = first_failure else { return };
        for report in dispatcher.reports().iter_mut().filter(|report| report.drained == DrainOutcome::Everything) {
            report.drained = DrainOutcome::Failed {
                error: LaneError::new(hint!("cannot enqueue the recurring event {name}: {error}")),
            };
        }
    }

    /// Tries to enqueue the due occurrence of each selected entry, and records the results.
    async fn enqueue_matching(&self, outbox: &Arc<dyn Outbox>, is_selected: impl Fn(&ScheduleEntry) -> bool) {
        let outbox_scope = outbox.hint_scope();
        for entry in self.entries_matching(is_selected) {
            let outbox = Arc::clone(outbox);
            let recurring = entry.recurring.clone();
            let is_first_attempt = entry.stored_time.is_none();
            let attempt = tokio::task::spawn_blocking(move || {
                if outbox.is_replaced() {
                    return Err(OutboxError::Replaced);
                }
                let state = outbox
                    .store()
                    .admin()
                    .and_then(|admin| recurring.enqueue(&*admin, is_first_attempt, clock::wall()));
                state.map_err(OutboxError::from)
            });

            let result = attempt.await.unwrap_or_else(|error| Err(error.into()));
            self.update_entry(&entry, |current_entry| current_entry.record_attempt(result, outbox_scope));
        }
        self.warn_of_wrong_clock();
    }

    /// Warns once for each entry whose stored time is implausibly far ahead of the wall clock.
    fn warn_of_wrong_clock(&self) {
        self.entries.send_if_modified(|entries| {
            for entry in entries {
                let warning = entry.stored_time.and_then(|time| clock_warning(time, clock::wall()));
                if let Some(warning) = &warning
                    && !entry.has_warned_of_clock
                {
                    tracing::warn!(recurring = entry.recurring.name, "{warning}");
                }
                entry.has_warned_of_clock = warning.is_some();
            }

            // The schedule is unchanged, so no waiter needs to wake.
            false
        });
    }
}

impl ScheduleEntry {
    /// Records the result of an attempt to enqueue, and schedules the next one. Logs each new wait or error once.
    fn record_attempt(&mut self, result: Result<ScheduleState, OutboxError>, scope: &HintScope) {
        match result {
            Ok(ScheduleState { time, waiting_for }) => {
                if let Some(PendingOccurrence { destination, seq }) = &waiting_for
                    && waiting_for != self.waiting_for
                {
                    let RecurringEvent { app, name, .. } = &self.recurring;
                    tracing::info!(
                        app,
                        recurring = name,
                        destination,
                        seq = seq.0,
                        "a recurring event waits for its last occurrence"
                    );
                }

                self.next_attempt_at = if waiting_for.is_some() {
                    clock::wall().plus(RETRY_MS)
                } else {
                    self.recurring.next_after(time).unwrap_or(NEVER)
                };
                self.stored_time = Some(time);
                self.waiting_for = waiting_for;
                self.error = None;
            }
            Err(error) => {
                let error = error.explain();
                if self.error.as_ref() != Some(&error) {
                    tracing::warn!(
                        recurring = self.recurring.name,
                        error = error.render(scope),
                        "cannot enqueue a recurring event; retrying"
                    );
                }

                self.next_attempt_at = clock::wall().plus(RETRY_MS);
                self.error = Some(error);
            }
        }
    }
}
