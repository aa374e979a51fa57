//! Keeps this process registered in its outboxes, so that `litepost reload` finds it while it holds no lane.
//!
//! Invariant: a missing, locked or unreachable outbox is tried again on a separate thread, and never stops delivery.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use litepost_relay::config::Config;
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::HolderInfo;
use litepost_store::relays::set_registration;

use crate::relays;

/// An app can have thousands of files, and `reload` needs only one with the registration.
const MAX_OUTBOXES_PER_APP: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that an attempt delays the start, or the answer to a reload.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

struct RegistrationUpdate {
    outboxes_by_app: Vec<Vec<OutboxLocation>>,
    /// Dropped after the first attempt.
    attempt_guard: tokio::sync::oneshot::Sender<()>,
}

/// A handle to the thread, which ends when this is dropped.
pub(super) struct RelayRegistrar {
    sender: Sender<RegistrationUpdate>,
}

impl RelayRegistrar {
    pub(super) fn start() -> std::io::Result<Self> {
        let (sender, updates) = mpsc::channel();
        std::thread::Builder::new().name("registration".into()).spawn(move || maintain_registrations(&updates))?;
        Ok(Self { sender })
    }

    /// Registers this process in the outboxes of `config`, and deregisters it from all others. Waits a limited time for
    /// the first attempt.
    pub(super) async fn update(&self, config: &Config) {
        let outboxes_by_app =
            config.apps.iter().map(|app| app.files().into_iter().map(|file| file.location).collect()).collect();

        // The thread drops the guard after its first attempt.
        let (attempt_guard, attempt_finished) = tokio::sync::oneshot::channel();
        if self.sender.send(RegistrationUpdate { outboxes_by_app, attempt_guard }).is_ok() {
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt_finished).await;
        }
    }
}

/// Keeps this process registered in the outboxes of the latest update, so that `litepost reload` finds it. Retries at
/// intervals, until the sender is dropped.
fn maintain_registrations(updates: &Receiver<RegistrationUpdate>) {
    let mut outboxes_by_app = Vec::new();
    let mut registered_outboxes = BTreeSet::new();
    loop {
        match updates.recv_timeout(RETRY_INTERVAL) {
            Ok(update) => {
                outboxes_by_app = update.outboxes_by_app;
                reconcile_registrations(&outboxes_by_app, &mut registered_outboxes);
                // Wakes the sender, which waits for this first attempt.
                drop(update.attempt_guard);
            }
            Err(RecvTimeoutError::Timeout) => reconcile_registrations(&outboxes_by_app, &mut registered_outboxes),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Registers this process, for `litepost reload` to find, in the first few outboxes of each app. Deregisters it from
/// those that are no longer configured. A failed write is repeated by the next call.
fn reconcile_registrations(
    outboxes_by_app: &[Vec<OutboxLocation>],
    registered_outboxes: &mut BTreeSet<OutboxLocation>,
) {
    registered_outboxes.retain(|location| {
        let is_configured = outboxes_by_app.iter().any(|outboxes| outboxes.contains(location));
        let try_deregister = || try_set_registration(location, None);
        is_configured || (location.exists() && !try_deregister())
    });

    for outboxes in outboxes_by_app {
        for location in outboxes.iter().filter(|location| location.exists()).take(MAX_OUTBOXES_PER_APP) {
            if !registered_outboxes.contains(location)
                && try_set_registration(location, Some(&relays::outbox_name(location)))
            {
                registered_outboxes.insert(location.clone());
            }
        }
    }
}

/// Registers this process under `outbox_name`, or deregisters it with `None`. Returns whether that succeeded. The relay
/// itself reports an outbox that it cannot use.
fn try_set_registration(location: &OutboxLocation, outbox_name: Option<&str>) -> bool {
    set_registration(&*location.store(), &HolderInfo::current(), outbox_name)
        .inspect_err(|error| tracing::debug!(file = %location, %error, "cannot update the relay's registration"))
        .is_ok()
}
