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

const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The relay stays connected for work that is due this soon.
const DUE_SOON_MS: i64 = 10_000;
/// The longest that an unreachable server delays a stop.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until the relay may sleep, and then ends the session. Returns the wall time at which it must wake.
pub(super) async fn stop_when_idle(
    outbox: PostgresOutbox,
    store: PostgresStore,
    coverage: TopicCoverage,
    scheduler: RecurringScheduler,
    session_stop: CancellationToken,
) -> Millis {
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let min_idle_time = Duration::from_millis(timer_ms(SLEEP_AFTER_MS).into());
        let is_idle = store.idle_since().is_some_and(|idle_since| clock::instant() >= idle_since + min_idle_time);
        let Some(sleep_ms) = outbox.sleep_ms().filter(|_| is_idle) else { continue };

        let query_store = store.clone();
        let destination_names = coverage.names();
        let read_next_work = move || query_store.next_work(&destination_names);
        let Ok(Ok(next_delivery_at)) = tokio::task::spawn_blocking(read_next_work).await else { continue };
        let next_work_at = next_delivery_at.into_iter().chain(scheduler.next_attempt()).min();

        let now = clock::wall();
        if next_work_at.is_none_or(|work_at| work_at > now.plus(DUE_SOON_MS)) {
            // At multiples of `sleep_ms`, so that all relays and outboxes wake the database together.
            let regular_wake_at = Millis(now.0 - now.0 % sleep_ms).plus(sleep_ms);
            let wake_at = next_work_at.map_or(regular_wake_at, |work_at| work_at.min(regular_wake_at));

            set_sleep_announcement(store, Some(SleepAnnouncement::new(wake_at, coverage.names()))).await;
            session_stop.cancel();
            return wake_at;
        }
    }
}

/// Stores or, with `None`, removes the record that lets commands distinguish a sleeping relay from an absent one.
async fn set_sleep_announcement(store: PostgresStore, announcement: Option<SleepAnnouncement>) {
    let write_task = tokio::task::spawn_blocking(move || set_sleep(&store, announcement.as_ref()));
    if let Ok(Ok(Err(error))) = tokio::time::timeout(ANNOUNCE_TIMEOUT, write_task).await {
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
    /// Sleeps until `wake_at`. Returns early when the relay stops or is reloaded, or a recurring event is due.
    pub(super) async fn sleep_until(&mut self, outbox: &PostgresOutbox, wake_at: Millis) {
        let pause_ms = u64::try_from(wake_at.since(clock::wall())).unwrap_or(0);
        tracing::info!(database = %self.config.location, seconds = pause_ms / 1_000, "the outbox is idle; sleeping");

        outbox.state().lock().is_asleep = true;
        tokio::select! {
            () = self.end.cancelled() => {}
            () = self.scheduler.wait_until_due() => {}
            // A reload is applied, and ends the sleep whether or not it changes anything.
            update = self.orders.next() => drop(self.take_while_closed(update)),
            () = tokio::time::sleep(Duration::from_millis(pause_ms)) => {}
            // The wall clock can jump ahead of the timer above, as after a suspend.
            () = wait_for_wall_clock(wake_at) => {}
        }
        outbox.state().lock().is_asleep = false;

        let woke_early = clock::wall() < wake_at;
        if woke_early {
            // Removes the stored record that the relay sleeps until `wake_at`.
            set_sleep_announcement(outbox.store(), None).await;
        }
    }
}
