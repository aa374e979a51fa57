//! Decides when a relay tries to enqueue the recurring events of one outbox.
//!
//! Invariant: it touches the outbox only for a new definition or a due occurrence, so an idle outbox stays quiet.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::Millis;
use litepost_engine::{Dispatcher, Drained, Outbox, explain};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::recurring::{Recurring, clock_warning};

/// The longest wait before the wall clock is read again, because it may jump.
const CLOCK_CHECK_MS: i64 = 5_000;
/// The pause after a failed attempt.
const RETRY_MS: i64 = 2_000;
const NEVER: Millis = Millis(i64::MAX);

/// It outlives the sessions of its outbox. A clone shares its state.
#[derive(Clone)]
pub(in crate::relay) struct Scheduler(watch::Sender<Vec<Entry>>);

#[derive(Clone)]
struct Entry {
    recurring: Recurring,
    /// The stored time after the last successful attempt.
    time: Option<Millis>,
    try_at: Millis,
    /// Why the last attempt has failed.
    error: Option<String>,
    has_warned: bool,
}

impl Scheduler {
    pub(in crate::relay) fn new() -> Self {
        Self(watch::Sender::default())
    }

    /// Replaces the definitions. One with a known name, expression and zone keeps its state.
    pub(in crate::relay) fn configure(&self, wanted: &[Recurring]) {
        self.0.send_modify(|entries| {
            let entry = |new: &Recurring| {
                let is_same = |Entry { recurring: old, .. }: &&Entry| {
                    (&old.name, &old.cron, &old.zone) == (&new.name, &new.cron, &new.zone)
                };
                let recurring = new.clone();
                match entries.iter().find(is_same) {
                    Some(known) => Entry { recurring, ..known.clone() },
                    None => Entry { recurring, time: None, try_at: Millis(0), error: None, has_warned: false },
                }
            };
            *entries = wanted.iter().map(entry).collect();
        });
    }

    /// When the outbox is needed next, by the wall clock.
    pub(super) fn next_attempt(&self) -> Option<Millis> {
        self.0.borrow().iter().map(|entry| entry.try_at).min()
    }

    /// Returns when the outbox is needed.
    pub(super) async fn due(&self) {
        let mut changes = self.0.subscribe();
        loop {
            self.warn_of_clock();
            let wait_ms = self.next_attempt().map(|at| at.since(clock::wall()).clamp(0, CLOCK_CHECK_MS));
            let pause = match wait_ms {
                Some(0) => return,
                Some(ms) => Duration::from_millis(ms.unsigned_abs()),
                None => Duration::MAX,
            };
            let _ = tokio::time::timeout(pause, changes.changed()).await;
        }
    }

    /// Enqueues occurrences for as long as `delivery` runs.
    pub(super) async fn beside(&self, outbox: &Arc<dyn Outbox>, delivery: impl Future<Output = ()>) {
        let ended = CancellationToken::new();
        let enqueue = async {
            while ended.run_until_cancelled(self.due()).await.is_some() {
                self.enqueue(outbox, |entry| entry.try_at <= clock::wall()).await;
            }
        };
        tokio::join!(enqueue, async {
            delivery.await;
            ended.cancel();
        });
    }

    /// Enqueues what is due now, and drains `lanes`. That may make room, so a failed attempt is repeated once.
    pub(super) async fn drain(&self, outbox: &Arc<dyn Outbox>, lanes: &mut Dispatcher<'_>) {
        let error =
            || self.0.borrow().iter().find_map(|entry| Some((entry.recurring.name.clone(), entry.error.clone()?)));
        self.enqueue(outbox, |_| true).await;
        lanes.drain().await;
        if error().is_none() {
            return;
        }
        self.enqueue(outbox, |entry| entry.error.is_some()).await;
        lanes.drain_again(|_| true).await;
        let Some((name, error)) = error() else { return };
        for report in lanes.reports().iter_mut().filter(|report| report.drained == Drained::Everything) {
            report.drained = Drained::Failed { error: format!("cannot enqueue the recurring event {name}: {error}") };
        }
    }

    async fn enqueue(&self, outbox: &Arc<dyn Outbox>, is_wanted: impl Fn(&Entry) -> bool) {
        let wanted: Vec<Entry> = self.0.borrow().iter().filter(|entry| is_wanted(entry)).cloned().collect();
        for entry in wanted {
            let (outbox, recurring, is_first) = (Arc::clone(outbox), entry.recurring.clone(), entry.time.is_none());
            let attempt = tokio::task::spawn_blocking(move || {
                if outbox.is_replaced() {
                    return Err("the outbox was replaced".to_owned());
                }
                let time = outbox.store().admin().and_then(|admin| recurring.enqueue(&*admin, is_first, clock::wall()));
                time.map_err(|error| explain(&error))
            });
            let result = attempt.await.unwrap_or_else(|error| Err(error.to_string()));
            // A reload may have replaced the entry meanwhile.
            self.0.send_modify(|entries| {
                if let Some(current) = entries.iter_mut().find(|current| current.recurring == entry.recurring) {
                    current.record(result);
                }
            });
        }
        self.warn_of_clock();
    }

    fn warn_of_clock(&self) {
        self.0.send_if_modified(|entries| {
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

impl Entry {
    fn record(&mut self, result: Result<Millis, String>) {
        match result {
            Ok(time) => {
                (self.time, self.try_at, self.error) = (Some(time), self.recurring.next(time).unwrap_or(NEVER), None);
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
