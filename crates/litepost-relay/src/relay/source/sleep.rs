//! Closes an idle outbox in PostgreSQL for the app's `sleep`, so that a serverless database can suspend itself.
//!
//! Invariant: the relay sleeps only while no event is pending, and wakes for the next one that is scheduled, retried or recurring.

use std::time::Duration;

use litepost_core::Millis;
use litepost_engine::TopicCoverage;
use litepost_postgres::PostgresStore;
use litepost_store::failpoint::timer_ms;
use litepost_store::relays::{SleepAnnouncement, set_sleep};
use tokio_util::sync::CancellationToken;

use super::monitor::SLEEP_AFTER_MS;
use super::scheduler::CLOCK_CHECK_MS;
use super::{RecurringScheduler, SourceTask};
use crate::clock;
use crate::stores::PostgresOutbox;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The relay stays connected for work that is due this soon.
const SOON_MS: i64 = 10_000;
/// The longest that an unreachable server delays a stop.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Ends `session` when the relay may sleep, and returns when it must wake.
pub(super) async fn stop_when_idle(
    outbox: PostgresOutbox,
    store: PostgresStore,
    coverage: TopicCoverage,
    scheduler: RecurringScheduler,
    session: CancellationToken,
) -> Millis {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let idle_for = Duration::from_millis(timer_ms(SLEEP_AFTER_MS).into());
        let is_idle = store.idle_since().is_some_and(|since| clock::instant() >= since + idle_for);
        let Some(sleep_ms) = outbox.sleep_ms().filter(|_| is_idle) else { continue };
        let (queried, names) = (store.clone(), coverage.names());
        let Ok(Ok(due)) = tokio::task::spawn_blocking(move || queried.next_work(&names)).await else { continue };
        let (due, now) = (due.into_iter().chain(scheduler.next_attempt()).min(), clock::wall());
        if due.is_none_or(|due| due > now.plus(SOON_MS)) {
            // At multiples of the time, so that all relays and outboxes wake the database together.
            let regular = Millis(now.0 - now.0 % sleep_ms).plus(sleep_ms);
            let wake_at = due.map_or(regular, |due| due.min(regular));
            announce(store, Some(SleepAnnouncement::new(wake_at, coverage.names()))).await;
            session.cancel();
            return wake_at;
        }
    }
}

/// Lets commands distinguish a sleeping relay from an absent one.
async fn announce(store: PostgresStore, sleep: Option<SleepAnnouncement>) {
    let written = tokio::task::spawn_blocking(move || set_sleep(&store, sleep.as_ref()));
    if let Ok(Ok(Err(error))) = tokio::time::timeout(ANNOUNCE_TIMEOUT, written).await {
        tracing::debug!(%error, "cannot record the relay's sleep");
    }
}

/// Notices within [`CLOCK_CHECK_MS`] that the wall clock has jumped past `time`.
async fn wait_for_wall_clock(time: Millis) {
    while clock::wall() < time {
        tokio::time::sleep(Duration::from_millis(CLOCK_CHECK_MS.unsigned_abs())).await;
    }
}

impl SourceTask {
    /// Also returns when the relay stops or is reloaded.
    pub(super) async fn sleep_until(&mut self, outbox: &PostgresOutbox, wake_at: Millis) {
        let pause_ms = u64::try_from(wake_at.since(clock::wall())).unwrap_or(0);
        tracing::info!(database = %self.config.path.display(), seconds = pause_ms / 1_000, "the outbox is idle; sleeping");
        outbox.state().is_asleep = true;
        tokio::select! {
            () = self.end.cancelled() => {}
            () = self.scheduler.wait_until_due() => {}
            order = self.orders.next() => drop(self.take_while_closed(order)),
            () = tokio::time::sleep(Duration::from_millis(pause_ms)) => {}
            () = wait_for_wall_clock(wake_at) => {}
        }
        outbox.state().is_asleep = false;
        if clock::wall() < wake_at {
            announce(outbox.store(), None).await;
        }
    }
}
