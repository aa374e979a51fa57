//! Gives a running `litepost replicate` the files that its patterns match, as they come and go.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use litepost_relay::config::{App, Config};
use litepost_relay::relay::{RelayConfig, Reloader};

use crate::commands::run_admin::MonitoringHandle;
use crate::{places, report};

/// How long a reload is awaited.
const RELOAD_WAIT: Duration = Duration::from_secs(1);

pub(super) fn files(relay: &RelayConfig) -> BTreeSet<PathBuf> {
    relay.sources.iter().map(|source| source.path.clone()).collect()
}

/// Runs until the relay, which was started with the files in `known`, has ended.
pub(super) async fn follow(
    config: Config,
    mut known: BTreeSet<PathBuf>,
    reloader: Reloader,
    monitoring: MonitoringHandle,
) {
    let mut matched = None;
    loop {
        tokio::time::sleep(places::listing_pause(known.len())).await;
        let found: Vec<PathBuf> = config.apps.iter().flat_map(App::candidates).collect();
        if matched.replace(found) == matched {
            continue;
        }
        let relay = config.relay();
        let before = std::mem::replace(&mut known, files(&relay));
        if before == known {
            continue;
        }
        for gone in before.difference(&known) {
            report::say(&format!("note: {} is gone; the target keeps its rows until --remove-source", gone.display()));
        }
        crate::commands::run::allow_warm_files(&relay);
        monitoring.update(&relay, &config);
        // A reload is complete only when each new file has had its turn, which must not delay the next one.
        if let Ok(None) = tokio::time::timeout(RELOAD_WAIT, reloader.reload(relay)).await {
            return;
        }
    }
}
