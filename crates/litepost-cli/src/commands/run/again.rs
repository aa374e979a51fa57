//! SIGHUP: the configuration is read again and carried out, or refused as a whole. New files of a `db_dir` or a pattern
//! need no signal.
//!
//! Runs beside the relay. Invariant: what has become of it stands in the log and in the audit trail of every outbox
//! file concerned, whether it was carried out or not; a file with a mistake changes nothing.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use litepost_core::HintScope;
use litepost_relay::config::{App, Config, ConfigError, LoadPurpose, Severity, one_line};
use litepost_relay::relay::{RelayConfig, ReloadReport, Reloader, SourceConfig};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{AuditAttribution, Operator};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};

use super::registration::RelayRegistrar;
use super::{check_files, names_nobody};
use crate::commands::run_admin;
use crate::failure::CommandError;
use crate::platform::ControlRequests;
use crate::{places, workdir};

/// How the deed is called in the audit trail.
pub(crate) const RELOAD: &str = "reload";

/// The outbox files of the current configuration.
#[derive(Clone, Default)]
pub(super) struct ServedFiles(Arc<Mutex<Vec<OutboxLocation>>>);

impl ServedFiles {
    pub(super) fn set(&self, config: &RelayConfig) {
        *self.0.lock() = config.sources.iter().map(|source| source.outbox.location.clone()).collect();
    }

    pub(super) fn get(&self) -> Vec<OutboxLocation> {
        self.0.lock().clone()
    }
}

/// The configuration's path, its last contents, and the parts that a reload updates.
pub(super) struct ReloadContext {
    pub(super) path: PathBuf,
    pub(super) any_file_system: bool,
    pub(super) config: Config,
    pub(super) monitoring: run_admin::MonitoringHandle,
    pub(super) registrar: RelayRegistrar,
    pub(super) watch: super::watch::CodeWatcher,
}

/// Reads the file again whenever the process gets a SIGHUP, or a watched file has changed.
pub(super) async fn reload_when_asked(
    mut asked: ControlRequests,
    mut asked_for: ReloadContext,
    reloader: Reloader,
    files: ServedFiles,
    scope: HintScope,
) {
    let (mut looked, mut matched) = (Vec::new(), Vec::new());
    loop {
        tokio::select! {
            asked = asked.recv() => if asked.is_none() { return },
            () = asked_for.watch.wait_for_change() => {}
            () = tokio::time::sleep(places::listing_pause(matched.len())) => {
                let changed = asked_for.matches_changed(&mut matched);
                if (asked_for.has_newcomers(&files, &mut looked) || changed)
                    && asked_for.take_newcomers(&reloader, &files).await.is_none()
                {
                    return;
                }
                continue;
            }
        }
        let (path, any_file_system) = (asked_for.path.clone(), asked_for.any_file_system);
        let (loading, known) = (path.clone(), files.get());
        let load_scope = scope.clone();
        let loaded =
            tokio::task::spawn_blocking(move || load_release(&loading, any_file_system, &known, &load_scope)).await;
        let loaded = loaded.unwrap_or_else(|error| Err(CommandError::unexpected(error.to_string(), "")));
        let mut concerned = files.get();
        let mut detail = match loaded {
            Ok((relay, config)) => {
                asked_for.listener_stays(&config);
                asked_for.watch.watch_config(&config);
                asked_for.config = config;
                let broken_handlers = super::handlers::reload_code(&asked_for.config).await;
                let Some(reloaded) = asked_for.carry_out(relay, true, &reloader, &files).await else { return };
                concerned.extend(files.get());
                tracing::info!(
                    config = %path.display(), started = ?reloaded.started, stopped = ?reloaded.stopped,
                    restarted = ?reloaded.restarted, kept = reloaded.kept.len(), "configuration reloaded"
                );
                let mut detail = json!(reloaded);
                if !broken_handlers.is_empty() {
                    detail["broken_handlers"] = json!(broken_handlers);
                }
                detail
            }
            Err(failure) => {
                let error = describe_refusal(&failure, &scope);
                tracing::error!(config = %path.display(), %error, "the configuration is invalid: nothing was changed");
                json!({ "error": error })
            }
        };
        detail["pid"] = json!(std::process::id());
        detail["config"] = json!(path.display().to_string());
        concerned.sort();
        concerned.dedup();
        let _ = tokio::task::spawn_blocking(move || {
            for file in &concerned {
                record(file, &detail);
            }
        })
        .await;
    }
}

impl ReloadContext {
    /// A listener that moved would cut off whoever looks at that moment: it keeps what it was started with, and says so.
    fn listener_stays(&self, config: &Config) {
        let mut applied = self.config.admin.clone();
        applied.heartbeat_url.clone_from(&config.admin.heartbeat_url);
        applied.heartbeat_interval_ms = config.admin.heartbeat_interval_ms;
        if config.admin != applied {
            tracing::warn!("[admin] has changed: restart the relay to apply it");
        }
    }

    /// Gives the relay what it works on from now on; `None` when it has ended.
    async fn carry_out(
        &self,
        relay: RelayConfig,
        is_reload: bool,
        reloader: &Reloader,
        files: &ServedFiles,
    ) -> Option<ReloadReport> {
        files.set(&relay);
        super::allow_warm_files(&relay);
        self.monitoring.update(&relay, &self.config);
        let reloaded = reloader.request(relay, is_reload).await;
        self.registrar.update(&self.config).await;
        reloaded
    }

    /// Whether the patterns match other files than at the last call.
    fn matches_changed(&self, matched: &mut Vec<PathBuf>) -> bool {
        let found: Vec<_> = self.config.apps.iter().filter(|app| app.is_pattern()).flat_map(App::candidates).collect();
        std::mem::replace(matched, found) != *matched
    }

    /// Whether there are other files than before that the relay does not know, or they have been written to: whether they hold an
    /// outbox is looked up only then.
    fn has_newcomers(&self, files: &ServedFiles, looked: &mut Vec<(PathBuf, [Option<SystemTime>; 2])>) -> bool {
        let known = std::cell::LazyCell::new(|| files.get());
        let folders = self.config.apps.iter().filter(|app| !app.is_pattern());
        let candidates =
            folders.flat_map(App::candidates).filter(|path| known.iter().all(|location| location.file() != Some(path)));
        let written = |path: &Path| std::fs::metadata(path).and_then(|found| found.modified()).ok();
        // Tables that were made stand in the -wal at first.
        let both = |path: PathBuf| {
            let times = [written(&path), written(&path.with_extension("db-wal"))];
            (path, times)
        };
        let found: Vec<_> = candidates.map(both).collect();
        let changed = found != *looked;
        *looked = found;
        changed && !looked.is_empty()
    }

    /// Has the relay deliver from new files, and drop those that are gone; `None` when it has ended.
    async fn take_newcomers(&self, reloader: &Reloader, files: &ServedFiles) -> Option<()> {
        let known: HashSet<OutboxLocation> = files.get().into_iter().collect();
        let mut relay = self.config.relay_with_defaults();
        relay
            .sources
            .iter_mut()
            .filter(|source| !known.contains(&source.outbox.location))
            .for_each(SourceConfig::begins_now);
        let new: Vec<&OutboxLocation> = relay
            .sources
            .iter()
            .map(|source| &source.outbox.location)
            .filter(|location| !known.contains(*location))
            .collect();
        if new.is_empty() && relay.sources.len() == known.len() {
            return Some(());
        }
        let found = new.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        self.carry_out(relay, false, reloader, files).await?;
        if !found.is_empty() {
            tracing::info!(files = found, "delivering from new outbox files");
        }
        Some(())
    }
}

/// As [`load`]. If a link to the working directory has moved to a release with a valid configuration, the process follows it.
fn load_release(
    path: &Path,
    any_file_system: bool,
    known: &[OutboxLocation],
    scope: &HintScope,
) -> Result<(RelayConfig, Config), CommandError> {
    let Some(directory) = workdir::moved_directory() else { return load(path, any_file_system, known, scope) };
    // The running relay knows its files by relative paths, so it must not move for a configuration that is refused.
    load(&directory.join(path), any_file_system, known, scope)?;
    let previous = std::env::current_dir();
    std::env::set_current_dir(directory)
        .map_err(|error| CommandError::user(format!("cannot enter {}: {error}", directory.display()), ""))?;
    load(path, any_file_system, known, scope).inspect_err(|_| drop(previous.and_then(std::env::set_current_dir)))
}

/// Everything that is wrong with a configuration, on one line.
fn describe_refusal(failure: &CommandError, scope: &HintScope) -> String {
    if let CommandError::Config(error) = failure
        && let ConfigError::Invalid { source_file, problems, .. } = &**error
    {
        let errors = problems.iter().filter(|problem| problem.severity == Severity::Error);
        return errors.map(|problem| one_line(source_file, problem, scope)).collect::<Vec<_>>().join("; ");
    }
    Some(failure.message()).filter(|message| !message.is_empty()).unwrap_or_else(|| "an outbox cannot be used".into())
}

fn load(
    path: &Path,
    any_file_system: bool,
    known: &[OutboxLocation],
    scope: &HintScope,
) -> Result<(RelayConfig, Config), CommandError> {
    let config = Config::load(path, LoadPurpose::Deliver)?;
    for warning in &config.warnings {
        tracing::warn!("{}", one_line(&config.source, warning, scope));
    }
    let relay = config.relay_with_defaults();
    if names_nobody(&config) {
        return Err(CommandError::user("it names no destination", ""));
    }
    // A new path that leads nowhere is more likely a mistake than a database to wait for.
    let waits = |location: &OutboxLocation| known.contains(location);
    check_files(&config, &relay, any_file_system, waits, scope)?;
    Ok((relay, config))
}

fn record(file: &OutboxLocation, detail: &Json) {
    if !file.exists() {
        return;
    }
    let who = AuditAttribution { actor: "relay".into(), reason: None };
    let recorded = Operator::open(&*file.store(), who).and_then(|mut operator| operator.record(RELOAD, detail));
    if let Err(error) = recorded {
        tracing::warn!(%file, %error, "cannot record the reload in the audit log");
    }
}
