//! Turns signals into a relay's stop.
//!
//! Invariant: one request never aborts running calls, however many copies of its signal arrive.

use std::time::Duration;

use super::systemd;
use crate::clock;
use crate::failure::CommandError;
use crate::platform::StopSignals;

/// Stop signals within this time are one request. Launchers such as npm and `uv run` forward a signal that their child
/// also gets directly.
pub(super) const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// Completes when the process is told to stop, or after `timeout`. A second request ends the process at once.
pub(in crate::commands) async fn stopped(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => drop(tokio::time::timeout(timeout, wait_for_first_request()).await),
        None => wait_for_first_request().await,
    }
}

async fn wait_for_first_request() {
    // Without handlers the default action ends the process: leases time out, nothing is lost.
    let Ok(mut signals) = StopSignals::listen() else { return std::future::pending().await };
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
