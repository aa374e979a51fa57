//! Copies the tables and follows their changes, with a relay that has no other destination.
//!
//! Invariant: a first start that cannot use the target leaves the source unchanged. A later start waits for the target.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost_relay::config::{Config, ConfiguredReplica};
use litepost_relay::relay::{DrainOutcome, Relay, RelayConfig, RunReport};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::catalog::SkippedTable;
use serde::Serialize;

use super::progress::ProgressReporter;
use super::stored::has_content;
use super::{ReplicateCommand, discovery, operations, select, totals, verify};
use crate::commands::run::{stopped, systemd};
use crate::commands::run_admin;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::telemetry::TelemetryGuard;
use crate::{replicas, report};

/// How a run with `--until-idle` ended for one replica.
#[derive(Serialize)]
struct ReplicaRunReport {
    #[serde(skip)]
    replica: Arc<str>,
    #[serde(skip)]
    database: String,
    up_to_date: bool,
    /// The tables that have changed in the target since a cutover.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    diverged: Vec<String>,
    #[serde(flatten)]
    drained: DrainOutcome,
    #[serde(flatten)]
    prepared: PreparedTables,
}

#[derive(Clone, Default, Serialize)]
struct PreparedTables {
    tables: Vec<String>,
    skipped: Vec<SkippedTable>,
}

pub(super) fn run(
    command: &ReplicateCommand,
    config: &Config,
    replicas: &[ConfiguredReplica],
) -> Result<(), CommandError> {
    if command.source.is_some() && replicas.iter().any(|replica| replica.source != command.source) {
        let hint = "leave it out, or add --verify, --repair, --take-over, --remove or --dry-run";
        return Err(CommandError::user(
            "with a pattern or a configuration, --source only selects a file for an action",
            hint,
        ));
    }
    // A configuration may have `on_copy`.
    if command.database().is_some() {
        replicas.iter().try_for_each(require_original)?;
    }
    let telemetry = TelemetryGuard::start();
    let runtime = crate::operation_args::runtime(tokio::runtime::Builder::new_multi_thread(), "try again")?;
    let sources = config.relay();
    let listening = runtime.block_on(run_admin::start(&command.admin, config, &sources, telemetry.meter()))?;
    let prepared: Vec<PreparedTables> = replicas
        .iter()
        .map(|replica| if replica.is_pattern() { announce(command, replica) } else { prepare(replica, replicas) })
        .collect::<Result<_, _>>()?;
    let (lanes, files) = (lanes(&sources), discovery::files(&sources));
    crate::commands::run::allow_warm_files(&sources);
    let mut relay = Relay::new(sources).enqueues_recurring(false).when_ready(systemd::ready);
    if !command.until_idle && replicas.iter().any(ConfiguredReplica::is_pattern) {
        runtime.spawn(discovery::follow(config.clone(), files, relay.reloader(), listening.monitoring()));
    }
    // Change events are left to `litepost run`.
    relay.unrouted_retention().set_changes(HashMap::new());
    // Without a configuration file, the retention and size limits stored in the source stay as they are.
    if command.database().is_none() {
        relay.unrouted_retention().set(config.retain_unrouted());
        relay.unrouted_retention().set_byte_limits(config.byte_limits());
    }
    runtime.spawn(systemd::watchdog(relay.pulse()));
    let mut reporter = ProgressReporter::new(replicas, command.json && !command.until_idle);
    let done = runtime.block_on(async {
        let stop = async {
            tokio::select! {
                () = stopped(command.timeout) => {}
                () = reporter.until_removed() => {}
            }
        };
        if command.until_idle { relay.run_until_idle(stop).await } else { relay.run(stop).await }
    });
    drop((reporter, listening));
    // A replica's thread may wait for a target that does not answer.
    runtime.shutdown_timeout(Duration::from_millis(500));
    drop(telemetry);
    if command.until_idle { conclude(command, replicas, &prepared, &lanes, &done) } else { Ok(()) }
}

/// The file and replica of each lane, in the order of the relay's reports.
fn lanes(relay: &RelayConfig) -> Vec<(PathBuf, Arc<str>)> {
    let files = relay.sources.iter();
    files
        .flat_map(|file| file.destinations.iter().map(|replica| (file.path.clone(), Arc::clone(&replica.name))))
        .collect()
}

/// Fails for one of many sources that is a copy. The relay's own error is about events.
fn require_original(file: &ConfiguredReplica) -> Result<(), CommandError> {
    if file.source.is_some() && replicas::is_copy(&file.database) {
        let message = format!("{} is a copy of another file, or a restored backup", file.database.display());
        return Err(CommandError::user(message, replicas::ADOPT_SOURCE));
    }
    Ok(())
}

pub(super) fn print_note(name: &str, note: &str) {
    report::say(&format!("{name}: note: {}", harmless(note)));
}

/// Fails if no file of a pattern can be replicated. The relay prepares each file in its turn, so that none delays another.
fn announce(command: &ReplicateCommand, replica: &ConfiguredReplica) -> Result<PreparedTables, CommandError> {
    let (name, pattern) = (&replica.name, replica.database.display());
    operations(replica)?.print_notes(print_note);
    let mut files = replica.sources();
    files.retain(|file| has_content(&file.database));
    let is_started = |file: &ConfiguredReplica| {
        select::installed(&file.database).is_ok_and(|names| names.iter().any(|own| **own == **name))
    };
    let is_first_start = !files.iter().any(is_started);
    if is_first_start {
        operations(replica)?.target().sources()?;
    }
    let check = |file: &ConfiguredReplica| -> Result<(), CommandError> {
        operations(file)?.check_names()?;
        if is_first_start {
            operations(file)?.plan()?;
        }
        warn_of_locks(&file.database)
    };
    let mut checked = files.iter().map(|file| check(file).map_err(|failure| failure.about(&file.database)));
    match checked.next() {
        Some(Err(failure)) if !checked.any(|other| other.is_ok()) => return Err(failure),
        Some(_) => report::say(&format!("{name}: replicating {} of {pattern}", output::count(files.len(), "file"))),
        None if command.until_idle => {}
        None => report::say(&format!("{name}: waiting for a file that matches {pattern}")),
    }
    Ok(PreparedTables::default())
}

/// Installs the triggers, and reports what is replicated and what is not.
fn prepare(replica: &ConfiguredReplica, all: &[ConfiguredReplica]) -> Result<PreparedTables, CommandError> {
    let (name, source) = (&replica.name, replica.database.display());
    let is_installed = select::installed(&replica.database)?.iter().any(|installed| **installed == **name);
    let notes = if is_installed { Vec::new() } else { operations(replica)?.plan()?.notes };
    operations(replica)?.print_notes(print_note);
    // Before the source is changed.
    for note in &notes {
        operations(replica)?.note(note);
    }
    let selection = operations(replica)?.prepare()?;
    report::say(&format!("{name}: replicating {} of {source}", output::count(selection.tables.len(), "table")));
    for SkippedTable { name: table, reason } in &selection.skipped {
        report::say(&format!("{name}: skipping table {}: {reason}", harmless(table)));
    }
    if !selection.skipped.is_empty() {
        report::say("  hint: --verify and --cutover fail until such a table is left out with --exclude TABLE");
    }
    if litepost_replicate::is_fenced(&replica.database, name)? {
        report::say(&format!(
            "{name}: note: the replica was cut over; --overwrite copies only the tables with a new column or type"
        ));
    }
    warn_of_locks(&replica.database)?;
    let unconsumed = replicas::unconsumed(&OutboxLocation::File(replica.database.clone()));
    for other in
        unconsumed.iter().map(|other| &other.destination).filter(|other| all.iter().all(|own| *own.name != **other))
    {
        report::say(&format!(
            "note: the replica {} is not running, so the log keeps its changes\n  hint: {}",
            harmless(other),
            replicas::restart_or_remove(&replica.database, other)
        ));
    }
    Ok(PreparedTables {
        tables: selection.tables.into_iter().map(|table| table.name).collect(),
        skipped: selection.skipped,
    })
}

/// Says how replication can delay or fail the application's transactions.
pub(super) fn warn_of_locks(database: &Path) -> Result<(), CommandError> {
    let (source, file) = (database.display(), connection::open(database, AccessMode::ReadOnly)?);
    if connection::journal_mode(&file)? != "wal" {
        report::say(&format!(
            "warning: {source} is not in WAL mode, so the application waits for replication's reads and writes; \
             without a busy timeout, its own writes can fail with \"database is locked\"\n  \
             hint: give it a busy timeout; to avoid most waits, run `PRAGMA journal_mode = WAL` once, and start write \
             transactions with BEGIN IMMEDIATE"
        ));
    }
    if file.table_exists(None, "django_migrations").unwrap_or(false) {
        report::say(
            "note: with Django's default settings, a transaction that reads and then writes can occasionally fail with \
             \"database is locked\" while litepost saves its progress\n  \
             hint: `\"transaction_mode\": \"IMMEDIATE\"` in the database's OPTIONS removes that risk (Django 5.1 or later)",
        );
    }
    Ok(())
}

fn conclude(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    prepared: &[PreparedTables],
    lanes: &[(PathBuf, Arc<str>)],
    done: &RunReport,
) -> Result<(), CommandError> {
    // A report does not name its file, and a file that was stopped before its turn has none.
    let mut results = HashMap::new();
    for replica in replicas {
        let own: Vec<_> = lanes.iter().filter(|(_, name)| *name == replica.name).collect();
        let reports: Vec<_> = done.lanes.iter().filter(|lane| lane.destination == *replica.name).collect();
        for (at, lane) in own.iter().enumerate() {
            results
                .insert(*lane, if reports.len() == own.len() { &reports[at].drained } else { &DrainOutcome::Stopped });
        }
    }
    let result = |file: &ConfiguredReplica| results.get(&(file.database.clone(), Arc::clone(&file.name))).copied();
    let mut files = select::sources(command, replicas)?;
    // A file that has appeared meanwhile is left to the next run.
    files.retain(|file| file.source.is_none() || result(file).is_some());
    let ended = |replica: &ConfiguredReplica| {
        let drained = result(replica).cloned().unwrap_or(DrainOutcome::Stopped);
        if matches!(drained, DrainOutcome::Failed { .. }) {
            require_original(replica)?;
        }
        let own = replicas.iter().zip(prepared).find(|(other, _)| other.name == replica.name);
        let prepared = own.map(|(_, prepared)| prepared.clone()).unwrap_or_default();
        let tables = if drained == DrainOutcome::Everything && replica.source.is_none() {
            verify::diverged(replica)?
        } else {
            Vec::new()
        };
        let up_to_date = drained == DrainOutcome::Everything && tables.is_empty();
        let diverged = tables.into_iter().map(|table| table.name).collect();
        let database = replica.database.display().to_string();
        Ok(ReplicaRunReport { replica: Arc::clone(&replica.name), database, up_to_date, diverged, drained, prepared })
    };
    let ended = totals::each(command, &files, ended, show, ("up to date", |ended| ended.up_to_date))?;
    if ended.iter().all(|named| named.result.up_to_date) { Ok(()) } else { Err(CommandError::Finding) }
}

fn show(out: &mut BufferedStdout, name: &str, ended: &ReplicaRunReport) -> Result<(), CommandError> {
    let (why, hint) = match &ended.drained {
        DrainOutcome::Everything if ended.up_to_date => return out.line(format_args!("{name}: up to date")),
        DrainOutcome::Everything => {
            let hint = "they keep their rows, which is right if the application runs on the target; to discard its writes, use \
                --repair --overwrite, or after an earlier --overwrite, --remove the replica and use an empty database";
            let tables = harmless(&ended.diverged.join(", "));
            (format!("these tables have changed in the target since the cutover: {tables}"), hint.to_owned())
        }
        DrainOutcome::Unavailable { error } | DrainOutcome::Failed { error } => (harmless(error), String::new()),
        DrainOutcome::Paused => ("it is paused".to_owned(), format!("run `litepost resume {}`", ended.replica)),
        DrainOutcome::HeldElsewhere { by } => (
            format!("another process replicates it: {}", harmless(by)),
            format!("wait with `litepost drain {}`", ended.replica),
        ),
        DrainOutcome::Stopped => ("stopped early".to_owned(), "run the same command to resume".to_owned()),
        _ => ("it cannot continue".to_owned(), "see `litepost status`".to_owned()),
    };
    report::error(&format!("{name} is not up to date: {why}"), &crate::hints::for_outbox(&hint, &ended.database));
    Ok(())
}
