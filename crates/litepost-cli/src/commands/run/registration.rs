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
const OUTBOXES_PER_APP: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that an attempt delays the start, or the answer to a reload.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

struct RegistrationUpdate {
    /// The outboxes of each app.
    apps: Vec<Vec<OutboxLocation>>,
    /// Dropped after the first attempt.
    attempted: tokio::sync::oneshot::Sender<()>,
}

/// A handle to the thread, which ends when this is dropped.
pub(super) struct RelayRegistrar(Sender<RegistrationUpdate>);

impl RelayRegistrar {
    pub(super) fn start() -> std::io::Result<Self> {
        let (sender, updates) = mpsc::channel();
        std::thread::Builder::new().name("registration".into()).spawn(move || maintain(&updates))?;
        Ok(Self(sender))
    }

    /// Registers in the outboxes of `config`, and leaves all others.
    pub(super) async fn update(&self, config: &Config) {
        let apps =
            config.apps.iter().map(|app| app.files().into_iter().map(|file| file.location()).collect()).collect();
        let (attempted, done) = tokio::sync::oneshot::channel();
        if self.0.send(RegistrationUpdate { apps, attempted }).is_ok() {
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, done).await;
        }
    }
}

fn maintain(updates: &Receiver<RegistrationUpdate>) {
    let (mut apps, mut registered) = (Vec::new(), BTreeSet::new());
    loop {
        match updates.recv_timeout(RETRY_INTERVAL) {
            Ok(update) => {
                apps = update.apps;
                reconcile(&apps, &mut registered);
                drop(update.attempted);
            }
            Err(RecvTimeoutError::Timeout) => reconcile(&apps, &mut registered),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn reconcile(apps: &[Vec<OutboxLocation>], registered: &mut BTreeSet<OutboxLocation>) {
    registered.retain(|location| {
        apps.iter().any(|app| app.contains(location)) || (location.exists() && !write(location, None))
    });
    for app in apps {
        for location in app.iter().filter(|location| location.exists()).take(OUTBOXES_PER_APP) {
            if !registered.contains(location) && write(location, Some(&relays::outbox_name(location))) {
                registered.insert(location.clone());
            }
        }
    }
}

/// Returns whether it succeeded. The relay itself reports an outbox that it cannot use.
fn write(location: &OutboxLocation, name: Option<&str>) -> bool {
    set_registration(&*location.store(), &HolderInfo::current(), name)
        .inspect_err(|error| tracing::debug!(file = %location, %error, "cannot update the relay's registration"))
        .is_ok()
}
