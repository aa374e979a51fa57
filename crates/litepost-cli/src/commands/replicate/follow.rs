//! Copies the tables and follows their changes, with a relay that has no other destination.
//!
//! Invariant: a first start that cannot use the target leaves the source unchanged. A later start waits for the target.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::{Config, ConfiguredReplica};
use litepost_relay::relay::{DrainOutcome, Relay, RelayConfig, RunReport};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::catalog::SkippedTable;
use serde::Serialize;

use super::progress::ProgressReporter;
use super::stored::has_content;
use super::{ReplicateCommand, discovery, replication_of, select, totals, verify};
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
    /// Whether no cutover has handed one of those tables to the application yet.
    #[serde(skip)]
    is_repairable: bool,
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

/// Runs a relay for the replicas until it is stopped, they are all removed, or `--until-idle` has caught up.
pub(super) fn run(
    command: &ReplicateCommand,
    config: &Config,
    replicas: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<(), CommandError> {
    // Here `--source` can only give a single file its name in the target. It cannot select among files.
    if command.source.is_some() && replicas.iter().any(|replica| replica.source != command.source) {
        let hint = "leave it out, or add --verify, --repair, --take-over, --remove or --dry-run";
        return Err(CommandError::user(
            "with a pattern or a configuration, --source only selects a file for an action",
            hint,
        ));
    }
    // A copied file is refused here only without a configuration, whose `on_copy` may allow it.
    if command.source_path().is_some() {
        replicas.iter().try_for_each(require_original)?;
    }

    let telemetry = TelemetryGuard::start();
    let runtime = crate::operation_args::runtime(tokio::runtime::Builder::new_multi_thread(), "try again")?;
    let has_configuration = command.source_path().is_none();
    let relay_config = discovery::relay_config(config, has_configuration);
    let admin_listener =
        runtime.block_on(run_admin::start(&command.admin, config, &relay_config, telemetry.meter()))?;
    let prepared_tables: Vec<PreparedTables> = replicas
        .iter()
        .map(|replica| {
            if replica.is_pattern() {
                announce_pattern(command, replica)
            } else {
                prepare_replica(replica, replicas, scope)
            }
        })
        .collect::<Result<_, _>>()?;

    let lanes = list_lanes(&relay_config);
    let files = discovery::source_paths(&relay_config);
    // Raises the limit on file descriptors, for files that take turns.
    crate::commands::run::allow_warm_files(&relay_config);
    let mut relay = Relay::new(relay_config)
        .config_flag(scope.selection.clone())
        .enqueues_recurring(false)
        .when_ready(systemd::ready);
    if !command.until_idle && replicas.iter().any(ConfiguredReplica::is_pattern) {
        runtime.spawn(discovery::watch_patterns(
            config.clone(),
            has_configuration,
            files,
            relay.reloader(),
            admin_listener.monitoring(),
        ));
    }

    let lane_heartbeats = relay.pulse();
    runtime.spawn(systemd::watchdog(lane_heartbeats));

    let prints_json_progress = command.json && !command.until_idle;
    let mut reporter = ProgressReporter::new(replicas, prints_json_progress);
    let run_report = runtime.block_on(async {
        let stop_signal = async {
            tokio::select! {
                () = stopped(command.timeout) => {}
                () = reporter.report_until_removed() => {}
            }
        };
        if command.until_idle { relay.run_until_idle(stop_signal).await } else { relay.run(stop_signal).await }
    });

    drop((reporter, admin_listener));
    // A replica's thread may wait for a target that does not answer.
    runtime.shutdown_timeout(Duration::from_millis(500));
    drop(telemetry);
    if command.until_idle {
        report_outcomes(command, replicas, &prepared_tables, &lanes, &run_report, scope)
    } else {
        Ok(())
    }
}

/// The file and replica of each lane, in the order of the relay's reports.
fn list_lanes(relay: &RelayConfig) -> Vec<(PathBuf, Arc<str>)> {
    let files = relay.sources.iter();
    files
        .filter_map(|file| Some((file.outbox.location.file()?, &file.destinations)))
        .flat_map(|(path, replicas)| replicas.iter().map(|replica| (path.to_owned(), Arc::clone(&replica.name))))
        .collect()
}

/// Fails if `file` is one of many sources and is a copy of another file. The relay's own error would speak of events.
fn require_original(file: &ConfiguredReplica) -> Result<(), CommandError> {
    if file.source.is_some() && replicas::is_copy(&file.database) {
        let message = format!("{} is a copy of another file, or a restored backup", file.database.display());
        return Err(CommandError::user(message, replicas::adopt_source_hint()));
    }
    Ok(())
}

pub(super) fn print_note(name: &str, note: &str) {
    report::say(&format!("{name}: note: {}", harmless(note)));
}

pub(super) fn print_warning(name: &str, warning: &str) {
    report::say(&format!("{name}: warning: {}", harmless(warning)));
}

/// Reports how many files a pattern matches, and fails if none of them can be replicated. Returns no tables: the relay
/// prepares each file in its turn, so that none delays another.
fn announce_pattern(command: &ReplicateCommand, replica: &ConfiguredReplica) -> Result<PreparedTables, CommandError> {
    let name = &replica.name;
    let pattern = replica.database.display();
    // Send later notes to `print_note` instead of the log.
    replication_of(replica)?.print_notes(print_note);
    replication_of(replica)?.print_warnings(print_warning);

    let mut files = replica.sources();
    files.retain(|file| has_content(&file.database));

    let is_started = |file: &ConfiguredReplica| {
        select::installed_replica_names(&file.database)
            .is_ok_and(|names| names.iter().any(|installed_name| **installed_name == **name))
    };
    let is_first_start = !files.iter().any(is_started);
    if is_first_start {
        // Only tests the target. A first start fails if it is unusable, whereas a later one waits for it.
        replication_of(replica)?.target().sources()?;
    }

    let check_file = |file: &ConfiguredReplica| -> Result<(), CommandError> {
        // Fails if the options newly name a table or column that the file lacks.
        replication_of(file)?.check_names()?;
        if is_first_start {
            replication_of(file)?.plan()?;
        }
        warn_of_locks(&file.database)
    };
    // The iterator is lazy, so the checks end at the first file that passes.
    let mut check_results = files.iter().map(|file| check_file(file).map_err(|failure| failure.about(&file.database)));
    match check_results.next() {
        Some(Err(failure)) if !check_results.any(|result| result.is_ok()) => return Err(failure),
        Some(_) => report::say(&format!("{name}: replicating {} of {pattern}", output::count(files.len(), "file"))),
        None if command.until_idle => {}
        None => report::say(&format!("{name}: waiting for a file that matches {pattern}")),
    }
    Ok(PreparedTables::default())
}

/// Installs the triggers, and reports what is replicated and what is not.
fn prepare_replica(
    replica: &ConfiguredReplica,
    all_replicas: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<PreparedTables, CommandError> {
    let name = &replica.name;
    let source = replica.database.display();
    let is_installed =
        select::installed_replica_names(&replica.database)?.iter().any(|installed_name| **installed_name == **name);
    let plan = if is_installed { None } else { Some(replication_of(replica)?.plan()?) };
    let (notes, obstacles) = plan.map_or_default(|plan| (plan.notes, plan.obstacles));
    if !obstacles.is_empty() {
        obstacles.iter().for_each(super::report_obstacle);
        return Err(CommandError::user(format!("{name} was not started"), super::OBSTACLES_HINT));
    }

    // Send notes to `print_note` instead of the log, and emit those of the plan before the source is changed.
    replication_of(replica)?.print_notes(print_note);
    replication_of(replica)?.print_warnings(print_warning);
    for note in &notes {
        replication_of(replica)?.note(note);
    }

    let selection = replication_of(replica)?.prepare()?;
    report::say(&format!("{name}: replicating {} of {source}", output::count(selection.tables.len(), "table")));
    for SkippedTable { name: table, reason } in &selection.skipped {
        report::say(&format!("{name}: skipping table {}: {reason}", harmless(table)));
    }
    if !selection.skipped.is_empty() {
        report::say("  hint: --verify and --cutover fail until such a table is left out with --exclude TABLE");
    }

    let summaries = litepost_relay::replica::summaries(&replica.database)?;
    let summary = summaries.iter().find(|summary| *summary.progress.destination == **name);
    if summary.is_some_and(|summary| summary.is_cutover_unfinished) {
        let finding = litepost_replicate::ReplicaSummary::unfinished_cutover_finding(&source.to_string());
        report::warning(&finding.summary, &finding.next_step.render(scope));
    } else if summary.is_some_and(|summary| summary.is_cut_over) {
        report::say(&format!(
            "{name}: note: the replica was cut over; --overwrite copies only the tables with a new column or type, and \
             not those with only a new unit"
        ));
    }
    warn_of_locks(&replica.database)?;

    // These replicas have triggers in the file, but no relay reads their changes.
    let stopped_replicas = replicas::find_unconsumed(&OutboxLocation::File(replica.database.clone()));
    let starts_now = |name: &str| all_replicas.iter().any(|replica| *replica.name == *name);
    for other_name in stopped_replicas.iter().map(|progress| &progress.destination).filter(|name| !starts_now(name)) {
        report::say(&format!(
            "note: the replica {} is not running, so the log keeps its changes\n  hint: {}",
            harmless(other_name),
            replicas::restart_or_remove_hint(&replica.database, other_name).render(scope)
        ));
    }

    Ok(PreparedTables {
        tables: selection.tables.into_iter().map(|table| table.name).collect(),
        skipped: selection.skipped,
    })
}

/// Says how replication can delay or fail the application's transactions.
pub(super) fn warn_of_locks(database: &Path) -> Result<(), CommandError> {
    let source = database.display();
    let source_connection = connection::open(database, AccessMode::ReadOnly)?;
    if connection::journal_mode(&source_connection)? != "wal" {
        report::say(&format!(
            "warning: {source} is not in WAL mode, so the application waits for replication's reads and writes; \
             without a busy timeout, its own writes can fail with \"database is locked\"\n  \
             hint: give it a busy timeout; to avoid most waits, run `PRAGMA journal_mode = WAL` once, and start write \
             transactions with BEGIN IMMEDIATE"
        ));
    }

    let is_django_database = source_connection.table_exists(None, "django_migrations").unwrap_or(false);
    if is_django_database {
        report::say(
            "note: with Django's default settings, a transaction that reads and then writes can occasionally fail with \
             \"database is locked\" while litepost saves its progress\n  \
             hint: `\"transaction_mode\": \"IMMEDIATE\"` in the database's OPTIONS removes that risk (Django 5.1 or later)",
        );
    }
    Ok(())
}

/// Prints how `--until-idle` ended for each source file, and fails unless all are up to date. `prepared_tables`
/// parallels `replicas`, and `lanes` has each lane's file and replica in the order of the relay's reports.
fn report_outcomes(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    prepared_tables: &[PreparedTables],
    lanes: &[(PathBuf, Arc<str>)],
    run_report: &RunReport,
    scope: &HintScope,
) -> Result<(), CommandError> {
    // A report does not name its file, and a file that was stopped before its turn has none. So reports are matched by
    // position, and only if none is missing.
    let mut outcome_by_lane = HashMap::new();
    for replica in replicas {
        let replica_lanes: Vec<_> = lanes.iter().filter(|(_, name)| *name == replica.name).collect();
        let reports: Vec<_> = run_report.lanes.iter().filter(|lane| lane.destination == *replica.name).collect();
        let has_all_reports = reports.len() == replica_lanes.len();
        for (index, lane) in replica_lanes.iter().enumerate() {
            let outcome = if has_all_reports { &reports[index].drained } else { &DrainOutcome::Stopped };
            outcome_by_lane.insert(*lane, outcome);
        }
    }
    let outcome_of =
        |file: &ConfiguredReplica| outcome_by_lane.get(&(file.database.clone(), Arc::clone(&file.name))).copied();

    let mut files = select::source_files(command, replicas)?;
    // `source` is set for a file that shares the target's tables with others. If such a file has no outcome, it has
    // appeared meanwhile, and is left to the next run.
    files.retain(|file| file.source.is_none() || outcome_of(file).is_some());

    let build_report = |replica: &ConfiguredReplica| {
        let drained = outcome_of(replica).cloned().unwrap_or(DrainOutcome::Stopped);
        if matches!(drained, DrainOutcome::Failed { .. }) {
            // A copied file gets a clearer error than the relay's.
            require_original(replica)?;
        }
        let prepared = replicas
            .iter()
            .zip(prepared_tables)
            .find(|(other, _)| other.name == replica.name)
            .map_or_default(|(_, tables)| tables.clone());

        // After a cutover, the target can differ although every change was applied.
        let is_caught_up = drained == DrainOutcome::Everything;
        let diverged_tables =
            if is_caught_up && replica.source.is_none() { verify::find_diverged_tables(replica)? } else { Vec::new() };
        let up_to_date = is_caught_up && diverged_tables.is_empty();
        let is_repairable = diverged_tables.iter().all(|table| !table.is_cut_over);
        let diverged = diverged_tables.into_iter().map(|table| table.name).collect();
        let database = replica.database.display().to_string();
        Ok(ReplicaRunReport {
            replica: Arc::clone(&replica.name),
            database,
            up_to_date,
            diverged,
            is_repairable,
            drained,
            prepared,
        })
    };

    // Among many files, those that are up to date are only counted.
    let results = totals::run_and_summarise(
        command,
        &files,
        build_report,
        |out, name, report| print_outcome(out, name, report, scope),
        ("up to date", |report| report.up_to_date),
        scope,
    )?;
    if results.iter().all(|replica| replica.result.up_to_date) { Ok(()) } else { Err(CommandError::Finding) }
}

/// Prints that the replica is up to date, or else an error with the reason and a hint.
fn print_outcome(
    out: &mut BufferedStdout,
    name: &str,
    run_report: &ReplicaRunReport,
    scope: &HintScope,
) -> Result<(), CommandError> {
    let (reason, hint) = match &run_report.drained {
        DrainOutcome::Everything if run_report.up_to_date => return out.line(format_args!("{name}: up to date")),
        DrainOutcome::Everything => {
            let hint = if run_report.is_repairable {
                litepost_replicate::FENCED_DIFFERENCE_HINT
            } else {
                "they keep their rows, which is right if the application runs on the target; to discard its writes, use \
                 --repair --overwrite, or after an earlier --overwrite, --remove the replica and use an empty database"
            };
            let tables = harmless(&run_report.diverged.join(", "));
            (format!("these tables have changed in the target since the cutover: {tables}"), hint.into())
        }
        DrainOutcome::Unavailable { error } | DrainOutcome::Failed { error } => {
            (harmless(&error.render(&scope.about(&run_report.database))), Hint::default())
        }
        DrainOutcome::Paused => ("it is paused".to_owned(), hint!("run `litepost resume {}`", run_report.replica)),
        DrainOutcome::HeldElsewhere { by: holder } => (
            format!("another process replicates it: {}", harmless(holder)),
            hint!("wait with `litepost drain {}`", run_report.replica),
        ),
        DrainOutcome::Stopped => ("stopped early".to_owned(), hint!("run the same command to resume")),
        _ => ("it cannot continue".to_owned(), hint!("see `litepost status`")),
    };

    report::error(&format!("{name} is not up to date: {reason}"), &hint.about(&run_report.database).render(scope));
    Ok(())
}
