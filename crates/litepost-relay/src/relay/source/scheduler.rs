//! Decides when a relay tries to enqueue the recurring events of one outbox.
//!
//! Invariant: it touches the outbox only for a new definition or a due occurrence, so an idle outbox stays quiet.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::Millis;
use litepost_engine::{Dispatcher, DrainOutcome, Outbox, explain};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::recurring::{PendingOccurrence, RecurringEvent, ScheduleState, clock_warning};
use crate::stores::OutboxLocation;

/// The longest wait before the wall clock is read again, because it may jump.
pub(super) const CLOCK_CHECK_MS: i64 = 5_000;
/// The pause after a failed attempt, and between two reads of a pending occurrence.
const RETRY_MS: i64 = 2_000;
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
    time: Option<Millis>,
    try_at: Millis,
    /// Why the last attempt has failed.
    error: Option<String>,
    /// What a due occurrence waits for.
    waiting_for: Option<PendingOccurrence>,
    has_warned: bool,
}

impl RecurringScheduler {
    pub(in crate::relay) fn new(outbox: OutboxLocation) -> Self {
        Self { entries: watch::Sender::default(), outbox }
    }

    /// Replaces the definitions. One with a known name, expression and zone keeps its state.
    pub(in crate::relay) fn configure(&self, wanted: &[RecurringEvent]) {
        self.entries.send_modify(|entries| {
            let entry = |new: &RecurringEvent| {
                let is_same = |ScheduleEntry { recurring: old, .. }: &&ScheduleEntry| {
                    (&old.name, &old.cron, &old.zone) == (&new.name, &new.cron, &new.zone)
                };
                let recurring = new.clone();
                match entries.iter().find(is_same) {
                    Some(known) => ScheduleEntry { recurring, ..known.clone() },
                    None => ScheduleEntry {
                        recurring,
                        time: None,
                        try_at: Millis(0),
                        error: None,
                        waiting_for: None,
                        has_warned: false,
                    },
                }
            };
            *entries = wanted.iter().filter(|recurring| recurring.enabled).map(entry).collect();
        });
    }

    /// When the outbox is needed next, by the wall clock.
    pub(super) fn next_attempt(&self) -> Option<Millis> {
        self.entries.borrow().iter().map(|entry| entry.try_at).min()
    }

    /// Returns when the outbox is needed.
    pub(super) async fn wait_until_due(&self) {
        let mut changes = self.entries.subscribe();
        loop {
            self.warn_of_clock();
            self.postpone_waiting().await;
            let wait_ms = self.next_attempt().map(|at| at.since(clock::wall()).clamp(0, CLOCK_CHECK_MS));
            let pause = match wait_ms {
                Some(0) => return,
                Some(ms) => Duration::from_millis(ms.unsigned_abs()),
                None => Duration::MAX,
            };
            let _ = tokio::time::timeout(pause, changes.changed()).await;
        }
    }

    /// Postpones the attempts whose last occurrence is still pending. That takes neither the write lock nor a turn.
    async fn postpone_waiting(&self) {
        for entry in self.select(|entry| entry.waiting_for.is_some() && entry.try_at <= clock::wall()) {
            let (outbox, recurring) = (self.outbox.clone(), entry.recurring.clone());
            let read = move || outbox.store().read(|state| recurring.pending_occurrence(state));
            if let Ok(Ok(Some(_))) = tokio::task::spawn_blocking(read).await {
                self.update(&entry, |current| current.try_at = clock::wall().plus(RETRY_MS));
            }
        }
    }

    fn select(&self, is_wanted: impl Fn(&ScheduleEntry) -> bool) -> Vec<ScheduleEntry> {
        self.entries.borrow().iter().filter(|entry| is_wanted(entry)).cloned().collect()
    }

    /// Does nothing if a reload has replaced the entry meanwhile.
    fn update(&self, entry: &ScheduleEntry, change: impl FnOnce(&mut ScheduleEntry)) {
        self.entries.send_modify(|entries| {
            if let Some(current) = entries.iter_mut().find(|current| current.recurring == entry.recurring) {
                change(current);
            }
        });
    }

    /// Enqueues occurrences for as long as `delivery` runs.
    pub(super) async fn enqueue_during(&self, outbox: &Arc<dyn Outbox>, delivery: impl Future<Output = ()>) {
        let ended = CancellationToken::new();
        let enqueue = async {
            while ended.run_until_cancelled(self.wait_until_due()).await.is_some() {
                self.enqueue(outbox, |entry| entry.try_at <= clock::wall()).await;
            }
        };
        tokio::join!(enqueue, async {
            delivery.await;
            ended.cancel();
        });
    }

    /// Enqueues what is due now, and drains `lanes`. That may make room or end a wait, so such attempts are repeated once.
    pub(super) async fn drain(&self, outbox: &Arc<dyn Outbox>, lanes: &mut Dispatcher<'_>) {
        let error = || {
            self.entries.borrow().iter().find_map(|entry| Some((entry.recurring.name.clone(), entry.error.clone()?)))
        };
        self.enqueue(outbox, |_| true).await;
        lanes.drain().await;
        let is_late = |entry: &ScheduleEntry| entry.error.is_some() || entry.waiting_for.is_some();
        let late = self.select(is_late).len();
        self.enqueue(outbox, is_late).await;
        if self.select(is_late).len() < late {
            lanes.drain_again(|_| true).await;
        }
        let Some((name, error)) = error() else { return };
        for report in lanes.reports().iter_mut().filter(|report| report.drained == DrainOutcome::Everything) {
            report.drained =
                DrainOutcome::Failed { error: format!("cannot enqueue the recurring event {name}: {error}") };
        }
    }

    async fn enqueue(&self, outbox: &Arc<dyn Outbox>, is_wanted: impl Fn(&ScheduleEntry) -> bool) {
        for entry in self.select(is_wanted) {
            let (outbox, recurring, is_first) = (Arc::clone(outbox), entry.recurring.clone(), entry.time.is_none());
            let attempt = tokio::task::spawn_blocking(move || {
                if outbox.is_replaced() {
                    return Err("the outbox was replaced".to_owned());
                }
                let state =
                    outbox.store().admin().and_then(|admin| recurring.enqueue(&*admin, is_first, clock::wall()));
                state.map_err(|error| explain(&error))
            });
            let result = attempt.await.unwrap_or_else(|error| Err(error.to_string()));
            self.update(&entry, |current| current.record(result));
        }
        self.warn_of_clock();
    }

    fn warn_of_clock(&self) {
        self.entries.send_if_modified(|entries| {
            for entry in entries {
                let warning = entry.time.and_then(|time| clock_warning(time, clock::wall()));
                if let Some(warning) = warning.as_ref().filter(|_| !entry.has_warned) {
                    tracing::warn!(recurring = entry.recurring.name, "{warning}");
                }
                entry.has_warned = warning.is_some();
            }
            false
        });
    }
}

impl ScheduleEntry {
    fn record(&mut self, result: Result<ScheduleState, String>) {
        match result {
            Ok(ScheduleState { time, waiting_for }) => {
                if let Some(PendingOccurrence { destination, seq }) =
                    waiting_for.as_ref().filter(|_| waiting_for != self.waiting_for)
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
                self.try_at = if waiting_for.is_some() {
                    clock::wall().plus(RETRY_MS)
                } else {
                    self.recurring.next(time).unwrap_or(NEVER)
                };
                (self.time, self.waiting_for, self.error) = (Some(time), waiting_for, None);
            }
            Err(error) => {
                if self.error.as_ref() != Some(&error) {
                    tracing::warn!(
                        recurring = self.recurring.name,
                        error,
                        "cannot enqueue a recurring event; retrying"
                    );
                }
                (self.try_at, self.error) = (clock::wall().plus(RETRY_MS), Some(error));
            }
        }
    }
}
