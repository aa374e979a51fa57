//! `litepost run`: the relay.
//!
//! Invariant: SIGTERM and SIGINT settle what is in flight, give the lanes back and exit 0; a second request does not wait.
//! SIGHUP has the configuration read again. With `-- COMMAND`, `supervisor.rs` handles the signals instead.

mod again;
mod handlers;
mod registration;
mod remaining;
mod stopping;
mod supervised;
#[cfg(unix)]
mod supervisor;
pub(super) mod systemd;
mod watch;
mod writers;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::schema::SchemaState;
use litepost::sqloutbox::{ChainBreakKind, DrainLock};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::{AppOutbox, Config, LoadPurpose};
use litepost_relay::relay::{DrainOutcome, LaneReport, OutboxConfig, Relay, RelayConfig, RunReport};
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::HolderInfo;

pub(crate) use self::again::RELOAD;
use self::again::ServedFiles;
use self::registration::RelayRegistrar;
pub(super) use self::stopping::stopped;
use super::run_admin::{self, AdminArgs};
use crate::failure::CommandError;
use crate::platform::{self, ControlRequest, ControlRequests};
use crate::telemetry::TelemetryGuard;
use crate::{filesystem, output, places, report};

const EXAMPLES: &str = "\
Examples:
  litepost run                             deliver until stopped, using litepost.toml or outbox.toml
  litepost reload                          reload the configuration (or send SIGHUP)
  litepost run --watch                     reload when the configuration or a handler's code changes
  litepost run --config litepost.toml --until-idle
                                           deliver pending events, then exit (for cron)
  litepost run --admin 127.0.0.1:8765      with a dashboard, /metrics, /live and /ready
  litepost run -- gunicorn shop.wsgi       run the application too, and drain when it exits

With --until-idle, the relay waits neither for retries nor for scheduled events. The exit status is
1 if a destination is unavailable, paused or stopped, a key is blocked or held, or another relay
holds a lane. Those events stay pending. It is 0 if every event that is due was delivered or
dead-lettered.

With -- COMMAND, signals are forwarded to the application, and the exit status is the application's.
It is 2 if the relay fails meanwhile, and 126 or 127 if the command cannot be started.";

/// Deliver.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub(crate) struct RunCommand {
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    /// Deliver pending events, then exit
    #[arg(long)]
    until_idle: bool,
    /// Reload when the configuration or a handler's code changes, for development
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Allow a network file system, where SQLite's locks are unreliable; safe only if no other machine opens the file
    #[arg(long)]
    any_file_system: bool,
    /// With --until-idle: start no more deliveries after this many seconds
    #[arg(long, value_name = "SECONDS", requires = "until_idle", value_parser = crate::flags::parse_seconds)]
    timeout: Option<Duration>,
    /// With --until-idle: print the result as JSON
    #[arg(long, requires = "until_idle")]
    json: bool,
    /// When stopping, interrupt the calls that still run after this many seconds; they use no attempt [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = crate::flags::parse_seconds)]
    stop_timeout: Option<Duration>,
    /// With a COMMAND: how long to start deliveries after it has exited; 0 skips that
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = crate::flags::parse_seconds)]
    drain_timeout: Duration,
    /// This is the relay that `run -- COMMAND` has started
    #[arg(long, hide = true)]
    supervised: bool,
    /// The application to run beside the relay, with its arguments
    #[arg(last = true, value_name = "COMMAND", conflicts_with_all = ["until_idle", "timeout", "json"])]
    application: Vec<OsString>,
}

/// What to do if another relay is already running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnRunningRelay {
    /// Wait for its lanes.
    StandBy,
    /// End with an error, as sqloutbox's daemon does.
    End,
}

/// Runs the relay, and the application if there is one.
pub(crate) fn run(command: &RunCommand, others: OnRunningRelay, scope: &mut HintScope) -> Result<(), CommandError> {
    crate::workdir::remember_logical_path();
    match command.application.split_first() {
        None => deliver(command, others, scope),
        #[cfg(unix)]
        Some((program, arguments)) => {
            supervisor::run(program, arguments, command.config.as_deref(), command.drain_timeout)
        }
        #[cfg(not(unix))]
        Some(_) => {
            let _ = command.drain_timeout;
            Err(CommandError::user(
                "`run -- COMMAND` needs Linux or macOS",
                "start the relay and the application separately",
            ))
        }
    }
}

fn deliver(command: &RunCommand, others: OnRunningRelay, scope: &mut HintScope) -> Result<(), CommandError> {
    if command.supervised {
        supervised::ignore_stop_signals();
    }
    // The drain of `run -- COMMAND` gets both flags.
    if command.watch && command.until_idle && !command.supervised {
        return Err(CommandError::user("--watch cannot be used with --until-idle", "give only one of them"));
    }
    let config = places::config(command.config.as_deref(), LoadPurpose::Deliver, scope)?;
    report::findings(&config.source, &config.warnings, scope);
    let relay = config.relay_with_defaults();
    if names_nobody(&config) {
        return Err(CommandError::user(
            "the configuration names no destination, so there is nothing to deliver",
            hint!("add [app.NAME.sink.S] or [app.NAME.db.D]; `litepost init` writes an example"),
        ));
    }
    let _alone = if others == OnRunningRelay::End { alone(&relay)? } else { Vec::new() };
    check_files(&config, &relay, command.any_file_system, |_| !command.until_idle, scope)?;
    if command.supervised && !command.until_idle {
        supervised::detach_copies(&relay)?;
    }
    let writers = if others == OnRunningRelay::End { writers::writer_destinations(&config) } else { Vec::new() };
    let telemetry = TelemetryGuard::start();
    let runtime = crate::operation_args::runtime(tokio::runtime::Builder::new_multi_thread(), "restart the relay")?;
    let files = ServedFiles::default();
    files.set(&relay);
    allow_warm_files(&relay);
    let reloads = match config.source.path.clone().filter(|_| !command.until_idle) {
        Some(path) => Some((path, runtime.block_on(accept_reloads(&config))?)),
        None => None,
    };
    let listening = runtime.block_on(run_admin::start(&command.admin, &config, &relay, telemetry.meter()))?;
    let drained = (command.supervised && command.until_idle).then(|| relay.sources.clone());
    let mut relay = Relay::new(relay).config_flag(scope.selection.clone()).when_ready(if command.supervised {
        supervised::report_ready
    } else {
        systemd::ready
    });
    relay = relay.final_drain(command.timeout.filter(|_| command.supervised)).enqueues_recurring(drained.is_none());
    relay = relay.stop_timeout(command.stop_timeout);
    runtime.spawn(systemd::watchdog(relay.pulse()));
    runtime.spawn(verify_when_asked(files.clone()));
    if let Some((path, (requests, registrar))) = reloads {
        let any_file_system = command.any_file_system;
        let monitoring = listening.monitoring();
        let watch = watch::CodeWatcher::new(&config, command.watch)?;
        let asked = again::ReloadContext { path, any_file_system, config, monitoring, registrar, watch };
        runtime.spawn(again::reload_when_asked(requests, asked, relay.reloader(), files, scope.clone()));
    }
    let stop = runtime.block_on(writers::start_unless_stopped(writers, stop_requested(command)))?;
    let _readiness = (!command.supervised).then(|| runtime.spawn(systemd::ready_in_time()));
    let done = if command.until_idle {
        runtime.block_on(relay.run_until_idle(stop))
    } else {
        runtime.block_on(relay.run(stop))
    };
    drop(listening);
    // Sinks may have left threads that wait for a hung destination.
    runtime.shutdown_timeout(Duration::from_millis(500));
    drop(telemetry);
    match drained.map(|sources| remaining::has_events(&sources, &done)) {
        Some(true) => print_report(&done, command, scope).and(Err(CommandError::Finding)),
        None if command.until_idle => print_report(&done, command, scope),
        _ => Ok(()),
    }
}

/// Completes when the relay is to stop, and then logs the calls that it waits for.
async fn stop_requested(command: &RunCommand) {
    if command.supervised {
        supervised::stopped(command.timeout).await;
    } else {
        stopped(command.timeout).await;
    }
    tokio::spawn(stopping::report_running_calls());
}

/// Listens for reload requests, and only then registers in the outboxes: an earlier SIGHUP would end the process.
async fn accept_reloads(config: &Config) -> Result<(ControlRequests, RelayRegistrar), CommandError> {
    let failed =
        |error| CommandError::unexpected(format!("cannot accept reload requests: {error}"), "restart the relay");
    let requests = platform::listen_for_requests(ControlRequest::Reload).map_err(failed)?;
    let registrar = RelayRegistrar::start().map_err(failed)?;
    registrar.update(config).await;
    Ok((requests, registrar))
}

/// An app with `db_dir` may have no file yet, and then has nothing to deliver for the time being.
fn names_nobody(config: &Config) -> bool {
    config.apps.iter().all(|app| app.destinations.is_empty())
}

/// sqloutbox's lock on each `db_dir`: refused while another daemon has it, be it sqloutbox's or a relay that was started as
/// `runservice`; and then shared, as every relay has it that moves rows of sqloutbox.
fn alone(relay: &RelayConfig) -> Result<Vec<DrainLock>, CommandError> {
    let of_tables = relay.sources.iter().filter(|source| source.outbox.may_be_missing);
    let here = |folder| if folder == Path::new("") { Path::new(".") } else { folder };
    let folders: BTreeSet<&Path> =
        of_tables.filter_map(|source| source.outbox.location.file()?.parent()).map(here).collect();
    // One that is not there is made with its first event, and nobody drains it yet.
    let held = |folder: &Path| DrainLock::exclusive(folder).and_then(DrainLock::into_shared);
    let found = folders.into_iter().filter(|folder| folder.is_dir());
    found.map(|folder| held(folder).map_err(CommandError::from)).collect()
}

/// Checks the files before a relay gets them. It reports the faults of a pattern's files itself, and waits for a file for
/// which `waits` is true.
fn check_files(
    config: &Config,
    relay: &RelayConfig,
    any_file_system: bool,
    waits: impl Fn(&OutboxLocation) -> bool,
    scope: &HintScope,
) -> Result<(), CommandError> {
    let single = |location: &OutboxLocation| {
        config
            .apps
            .iter()
            .any(|app| !app.is_pattern() && matches!(&app.outbox, AppOutbox::Database(named) if named == location))
    };
    let mut directories = BTreeSet::new();
    for source in &relay.sources {
        let OutboxConfig { location, may_be_missing, .. } = &source.outbox;
        let Some(path) = location.file() else {
            usable(location, location.store().read(|_| Ok(())), waits(location), scope)?;
            continue;
        };
        let is_named = *may_be_missing || single(location);
        if !any_file_system && (is_named || directories.insert(path.parent())) {
            filesystem::refuse_broken(path)?;
        }
        if is_named && !(litepost_relay::replica::creates_outbox(source) && lacks_outbox(path)) {
            usable(location, ready(path, *may_be_missing), waits(location), scope)?;
        }
    }
    Ok(())
}

fn lacks_outbox(path: &Path) -> bool {
    let state = connection::open(path, AccessMode::ReadOnly).and_then(|found| litepost::schema::version(&found));
    matches!(state, Ok(SchemaState::Absent))
}

/// Raises the soft limit on descriptors for a relay whose files take turns. It stays moderate, because handlers inherit it.
pub(super) fn allow_warm_files(relay: &RelayConfig) {
    if let Some(wanted) = relay.descriptors_wanted() {
        platform::raise_descriptor_limit(Some(wanted));
    }
}

/// A file that cannot be delivered from is told at once, and not in a log that nobody reads.
fn ready(path: &Path, may_be_missing: bool) -> Result<(), StoreError> {
    if may_be_missing && !path.exists() {
        return Ok(());
    }
    connection::open(path, AccessMode::ReadOnly).and_then(|found| {
        if litepost::sqloutbox::is_present(&found)? {
            let folder = litepost::location::directory(path);
            DrainLock::shared(folder)?;
            // The relay makes the tables beside sqloutbox's.
            if litepost::schema::version(&found)? == SchemaState::Absent {
                return Ok(());
            }
        }
        litepost::schema::require_known(&found)
    })
}

/// Fails unless the relay can deliver from the outbox, or may wait for it.
fn usable(
    location: &OutboxLocation,
    looked: Result<(), StoreError>,
    waits: bool,
    scope: &HintScope,
) -> Result<(), CommandError> {
    match looked {
        Err(StoreError::Missing { .. } | StoreError::NotMigrated | StoreError::OutboxInOtherSchema { .. }) if waits => {
            Ok(())
        }
        // The other outboxes are served meanwhile, and a supervised application may be the one to migrate.
        Err(error @ StoreError::SchemaOlder { .. }) if waits => {
            let database = location.to_string();
            let hint = error.hint().about(&database).render(scope);
            tracing::warn!(database, hint, "waiting for the outbox to be migrated");
            Ok(())
        }
        // A lock or a full disk passes; the relay tries again by itself.
        Err(error) if !error.is_transient() => Err(CommandError::from(error).about(location)),
        _ => Ok(()),
    }
}

/// SIGUSR1 has the files verified, as with sqloutbox's daemon; the answer is in the log, and delivery goes on.
async fn verify_when_asked(files: ServedFiles) {
    let Ok(mut asked) = platform::listen_for_requests(ControlRequest::Verify) else { return };
    while asked.recv().await.is_some() {
        let files = files.get();
        let _ = tokio::task::spawn_blocking(move || files.iter().for_each(verify)).await;
    }
}

fn verify(file: &OutboxLocation) {
    if !file.exists() {
        return;
    }
    if let Ok((namespaces, _)) = super::verify::old(file) {
        let mut findings = namespaces.iter().flat_map(|namespace| &namespace.findings);
        if let Some(lost) = findings.find(|finding| finding.kind == ChainBreakKind::Missing) {
            return tracing::error!(%file, "verified: {lost}");
        }
    }
    let reader = file.store().reader();
    match reader.and_then(|mut reader| litepost_store::verify::verify_snapshot(&*reader.inspect()?)) {
        Ok(found) if found.problems.is_empty() => tracing::info!(%file, events = found.events, "verified: no problems"),
        Ok(found) => {
            for problem in &found.problems {
                tracing::error!(%file, "verified: {problem}");
            }
        }
        Err(error) => tracing::error!(%file, %error, "cannot be verified"),
    }
}

fn print_report(done: &RunReport, command: &RunCommand, scope: &HintScope) -> Result<(), CommandError> {
    if command.json {
        let mut lanes = done.lanes.clone();
        for lane in &mut lanes {
            if let DrainOutcome::Unavailable { error } | DrainOutcome::Failed { error } = &mut lane.drained {
                let scope = lane.file.as_ref().map_or_else(|| scope.clone(), |file| scope.about(file.display()));
                *error = litepost_store::LaneError::new(error.render(&scope));
            }
        }
        output::json(&RunReport { lanes })?;
    } else {
        // Not on stdout, which may belong to a destination of type `stdout`.
        // The counts of a final drain would omit what was delivered before it.
        for lane in done.lanes.iter().filter(|lane| !command.supervised || lane.drained != DrainOutcome::Everything) {
            let is_split = done.lanes.iter().any(|other| other.destination == lane.destination && other.lane > 0);
            let mut summary = line(lane, is_split);
            if let Some(file) = lane.file.as_ref().map(|file| file.to_string_lossy()) {
                summary = hint!("{file}: {}", summary.about(&file));
            }
            report::say(&output::harmless(&summary.render(scope)));
        }
    }
    if done.drained_everything() { Ok(()) } else { Err(CommandError::Finding) }
}

fn line(lane: &LaneReport, is_split: bool) -> Hint {
    let LaneReport { left_out, left_for_next_run, .. } = *lane;
    let name = if is_split { format!("{} lane {}", lane.destination, lane.lane) } else { lane.destination.clone() };
    let left_out = if left_out > 0 { format!(", {left_out} left out") } else { String::new() };
    let waiting = match left_for_next_run {
        None => String::new(),
        Some(count) => format!(", {count} left for the next run to wait for an earlier table"),
    };
    let delivered = format!("{name}: {} delivered, {} dead{left_out}{waiting}", lane.delivered, lane.dead);
    match &lane.drained {
        DrainOutcome::Everything => delivered.into(),
        DrainOutcome::Blocked { lines } => hint!(
            "{delivered}; {} blocked or held; see `litepost blocked`",
            output::agreeing(lines, "key is", "keys are")
        ),
        DrainOutcome::Unavailable { error } => {
            let state = if error.stop.is_some() { "stopped" } else { "unavailable" };
            hint!("{delivered}; {state}: {}", error.describe())
        }
        DrainOutcome::Stalled { expected, found } => hint!(
            "{delivered}; stopped: event {expected} is missing from the log (the next one is {found}); see `litepost status`"
        ),
        DrainOutcome::Paused => hint!("{delivered}; paused by an operator"),
        DrainOutcome::HeldElsewhere { by } => {
            let place = HolderInfo::of(by).map(|holder| format!("process {} on {}", holder.pid, holder.host));
            hint!("{delivered}; another relay has the lane: {}", output::harmless(place.as_ref().unwrap_or(by)))
        }
        DrainOutcome::Failed { error } => hint!("{delivered}; failed: {}", error.describe()),
        _ => hint!("{delivered}; stopped before everything was delivered"),
    }
}
