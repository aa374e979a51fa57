//! Replaces a handler's process in which events keep failing, because a connection from its import may be stale.
//!
//! The handler may hold a port or a lock. Invariant: an idle process ends before the next one starts, and a busy one is retired
//! only for a second one that has shown that it can run beside it.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::{JobOptions, Outcome, Rejection, RetryHint};
use litepost_store::failpoint::timer_ms;

use super::host::HandlerProcess;
use super::pool::{BorrowedProcess, PendingExit, ProcessPool};
use super::wire::CallArgument;
use crate::clock;
use crate::sink::SinkContext;

/// From this attempt on, an event's failure is blamed on its process too. Consecutive failures of a process would not
/// show a stale connection, because jobs that do not use it succeed in between.
const MIN_ATTEMPT_FOR_RESTART: u32 = 3;
/// Failures start a process only this often, because importing an application is expensive.
const RESTART_INTERVAL_MS: u32 = 30_000;
/// How long a second process must stay alive. Node.js reports a port that is in use only after the import.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Whether a new process might succeed, because the handler may connect to its service only when it is imported.
pub(super) fn suggests_stale_connection(
    outcome: &Outcome,
    argument: CallArgument<'_>,
    job: Option<JobOptions>,
) -> bool {
    // A job with few attempts of its own must have one left for the new process.
    let own_limit = job.and_then(|job| job.max_attempts);
    let min_attempt = own_limit.map_or(MIN_ATTEMPT_FOR_RESTART, |limit| MIN_ATTEMPT_FOR_RESTART.min(limit.get() - 1));

    match outcome {
        Outcome::Unavailable(_) => true,
        // This excludes `Permanent` and `Retry`, which the handler raises on purpose.
        Outcome::Rejected(Rejection { retry: RetryHint::Policy, retry_after_ms: None, .. }) => {
            argument.attempt().is_some_and(|attempt| attempt >= min_attempt)
        }
        _ => false,
    }
}

enum Decision<'a> {
    Idle(PendingExit<'a>),
    Successor(HandlerProcess),
    Keep,
}

/// Retires `process`, unless it is too young or its running calls leave no room for another. Returns the process that has
/// started beside it, if any; the caller's connection keeps that one alive.
pub(super) async fn replace_process(
    pool: &Arc<ProcessPool>,
    process: &Arc<HandlerProcess>,
    context: &SinkContext,
) -> Option<BorrowedProcess> {
    let interval = Duration::from_millis(timer_ms(RESTART_INTERVAL_MS).into());
    if process.age() < interval {
        return None;
    }

    // Other failed calls wait here, so that their events use no more attempts in the old process.
    let mut kept_at = process.kept_at.lock().await;
    if !process.is_usable() {
        return None;
    }

    let destination = &context.destination;
    let decision = match pool.retire_if_idle(process).await {
        Some(exit) => Decision::Idle(exit),
        None if kept_at.is_some_and(|time| clock::instant().duration_since(time) < interval) => return None,
        None => decide_for_busy_process(pool, process, context).await,
    };

    match decision {
        Decision::Keep => {
            *kept_at = Some(clock::instant());
            tracing::info!(%destination, "keeping a handler's busy process, because a second one cannot run beside it");
            None
        }
        Decision::Idle(exit) => {
            note_replacement(pool, interval);
            exit.wait().await;
            None
        }
        Decision::Successor(successor) => {
            note_replacement(pool, interval);
            pool.hand_over(process, successor, context).await
        }
    }
}

/// Waits until the process is idle, or a second one has stayed alive or failed. Ends within the destination's `timeout`.
async fn decide_for_busy_process<'a>(
    pool: &'a ProcessPool,
    process: &'a HandlerProcess,
    context: &SinkContext,
) -> Decision<'a> {
    let destination = &context.destination;
    tracing::info!(%destination, "starting a second process beside a handler's busy one; failed calls wait for it");

    let start_second = async {
        let Ok(second) = pool.start_with_timeout(context).await else { return Decision::Keep };
        let has_ended = tokio::time::timeout(MIN_LIFETIME, second.ended()).await.is_ok();
        if has_ended { Decision::Keep } else { Decision::Successor(second) }
    };
    // The second process may wait for a lock that the first one holds.
    let retire_once_idle = async {
        loop {
            process.until_idle().await;
            if let Some(exit) = pool.retire_if_idle(process).await {
                return Decision::Idle(exit);
            }
        }
    };

    tokio::select! {
        decision = start_second => decision,
        decision = retire_once_idle => decision,
    }
}

fn note_replacement(pool: &ProcessPool, min_age: Duration) {
    // The idle processes may be stale too, and the event would spend an attempt on each of them.
    pool.drop_idle_processes(min_age);
    tracing::info!(
        destination = %pool.spec.destination,
        "replacing a handler's process after failures, in case its connections are stale; its running calls continue"
    );
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use litepost_core::{Event, Seq};

    use super::*;

    #[test]
    fn a_job_with_few_attempts_replaces_its_process_before_the_last_one() {
        let event = Event::new(Seq(1), "id", "jobs", "{}").into();
        let failure = Outcome::Rejected(Rejection::new("OSError", "the connection is closed"));

        let first_attempts = [0, 1, 2, 3, 4, 20].map(|max_attempts| {
            let mut job = JobOptions::default();
            job.max_attempts = NonZeroU32::new(max_attempts);
            (1..10)
                .find(|attempt| suggests_stale_connection(&failure, CallArgument::Event(&event, *attempt), Some(job)))
        });

        assert_eq!(first_attempts, [3, 1, 1, 2, 3, 3].map(Some));
    }
}
