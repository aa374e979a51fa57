//! Turns signals into a relay's stop, and reports what the stop waits for.
//!
//! Invariant: one request never aborts running calls, however many copies of its signal arrive.

use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_relay::relay::running::running_calls;

use super::systemd;
use crate::failure::CommandError;
use crate::platform::StopSignals;
use crate::stop::REPEAT_WINDOW;
use crate::{clock, output};

/// A stop that is over within this time needs no explanation.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const MAX_REPORTED_CALLS: usize = 5;

/// Completes when the process is told to stop, or after `timeout`. A second request ends the process at once, also after that.
pub(in crate::commands) async fn stopped(timeout: Option<Duration>) {
    let first_request = match StopSignals::listen() {
        // A task of its own outlives the timeout.
        Ok(signals) => tokio::spawn(wait_for_first_request(signals)).map(drop).boxed(),
        // Without handlers the default action ends the process: leases time out, nothing is lost.
        Err(_) => std::future::pending().boxed(),
    };

    match timeout {
        Some(timeout) => drop(tokio::time::timeout(timeout, first_request).await),
        None => first_request.await,
    }
}

async fn wait_for_first_request(mut signals: StopSignals) {
    signals.recv().await;
    let requested_at = clock::start();

    systemd::stopping();
    tracing::info!("stopping after in-flight deliveries; signal again to stop immediately");
    tokio::spawn(async move {
        loop {
            signals.recv().await;
            if requested_at.elapsed() >= REPEAT_WINDOW {
                std::process::exit(i32::from(CommandError::USER));
            }
            tracing::info!("a signal within a second of the first is the same request; a later one stops immediately");
        }
    });
}

/// Logs the longest running calls at intervals, for a relay that has begun to stop. Never completes.
pub(super) async fn report_running_calls() {
    tokio::time::sleep(FIRST_REPORT_AFTER).await;
    loop {
        let calls = running_calls();
        for call in calls.iter().take(MAX_REPORTED_CALLS) {
            let running_for = output::age(litepost_store::clock::mono().since(call.started));
            tracing::info!(
                destination = %call.destination,
                seq = call.event.seq.0,
                topic = %call.event.topic,
                %running_for,
                "waiting for a running call"
            );
        }
        if calls.len() > MAX_REPORTED_CALLS {
            tracing::info!(calls = calls.len() - MAX_REPORTED_CALLS, "waiting for more running calls");
        }

        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
