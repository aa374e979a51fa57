//! What a service manager is told by sd_notify: READY, RELOADING, STOPPING, and WATCHDOG as long as the lanes turn.
//!
//! Used by `run`. Invariant: without `NOTIFY_SOCKET` nothing is sent; WATCHDOG is a sign of progress, so it stops when a
//! lane is stuck, and then the service manager ends the process and starts it anew.

use std::sync::Once;
use std::time::Duration;

use litepost_relay::relay::RelayHeartbeats;
use litepost_store::failpoint::timer_ms;

use crate::platform;

/// A third of systemd's default limit for a start.
const READY_WITHIN_MS: u32 = 30_000;

/// READY is sent once, and never after STOPPING.
static STARTED: Once = Once::new();

/// Says that delivery is under way.
pub(crate) fn ready() {
    STARTED.call_once(|| notify("READY=1\nSTATUS=delivering"));
}

/// Reports readiness although files still wait for their first turn, which can take minutes. The service manager would restart the
/// relay before it reached them.
pub(crate) async fn ready_in_time() {
    tokio::time::sleep(Duration::from_millis(timer_ms(READY_WITHIN_MS).into())).await;
    STARTED.call_once(|| notify("READY=1"));
}

/// Says that what is in flight is being settled.
pub(crate) fn stopping() {
    STARTED.call_once(|| ());
    notify("STOPPING=1\nSTATUS=finishing in-flight deliveries");
}

fn notify(what: &str) {
    if let Err(error) = platform::notify_service_manager(what) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Tells the watchdog, when there is one, that the lanes turn; twice within the time that it allows.
pub(crate) async fn watchdog(pulse: RelayHeartbeats) {
    let Some(allowed) = platform::watchdog_timeout() else { return };
    let mut tick = tokio::time::interval(allowed / 2);
    let mut told = false;
    loop {
        tick.tick().await;
        let silent = pulse.silent();
        if silent.is_empty() {
            told = false;
            notify("WATCHDOG=1");
        } else if !told {
            told = true;
            tracing::error!(destinations = ?silent, "a lane is stuck: watchdog heartbeats are suspended until it recovers");
        }
    }
}
