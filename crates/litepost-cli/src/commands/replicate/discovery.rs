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

/// What the relay of `litepost replicate` runs. Without a configuration file, the retention stored in the source stays as it is.
pub(super) fn relay_config(config: &Config, has_configuration: bool) -> RelayConfig {
    let mut relay_config = if has_configuration { config.relay_with_defaults() } else { config.relay() };

    // Change capture is left to `litepost run`, so every file keeps its capture triggers.
    for source in &mut relay_config.sources {
        source.live.changes = None;
    }
    relay_config
}

pub(super) fn source_paths(relay_config: &RelayConfig) -> BTreeSet<PathBuf> {
    relay_config.sources.iter().filter_map(|source| Some(source.outbox.location.file()?.to_owned())).collect()
}

/// Reloads the relay, which was started with `current_files`, whenever its files change. Returns when it has ended.
pub(super) async fn watch_patterns(
    config: Config,
    has_configuration: bool,
    mut current_files: BTreeSet<PathBuf>,
    reloader: Reloader,
    monitoring: MonitoringHandle,
) {
    let mut candidates = None;
    loop {
        // The more files there are, the less often they are listed.
        tokio::time::sleep(places::listing_pause(current_files.len())).await;
        // The files whose names match. The relay's configuration is rebuilt only if they have changed.
        let new_candidates: Vec<PathBuf> = config.apps.iter().flat_map(App::candidates).collect();
        let is_unchanged = candidates.as_ref() == Some(&new_candidates);
        candidates = Some(new_candidates);
        if is_unchanged {
            continue;
        }

        let relay_config = relay_config(&config, has_configuration);
        let previous_files = std::mem::replace(&mut current_files, source_paths(&relay_config));
        if previous_files == current_files {
            continue;
        }
        for removed_file in previous_files.difference(&current_files) {
            report::say(&format!(
                "note: {} is gone; the target keeps its rows until --remove-source",
                removed_file.display()
            ));
        }

        // Raises the limit on file descriptors, for files that take turns.
        crate::commands::run::allow_warm_files(&relay_config);
        monitoring.update(&relay_config, &config);
        // A reload is complete only when each new file has had its turn, which must not delay the next one.
        let has_relay_ended =
            matches!(tokio::time::timeout(RELOAD_WAIT, reloader.reload(relay_config)).await, Ok(None));
        if has_relay_ended {
            return;
        }
    }
}
