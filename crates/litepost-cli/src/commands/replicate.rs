//! `litepost replicate`: keeps a copy of a SQLite database's tables in another database.
//!
//! Invariants: the source is never created; a target's URL that may hold a secret is never printed.

mod cutover;
mod discovery;
mod follow;
#[cfg(feature = "postgres")]
mod inbox;
mod interruption;
mod names;
#[cfg(feature = "postgres")]
mod outbox;
mod plan;
mod progress;
mod remove;
mod select;
mod stored;
mod totals;
mod verify;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args};
use litepost_core::{HintScope, UnavailableKind, hint};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::{Error, Replication, TimeZones};
use serde::Serialize;

use super::run_admin::AdminArgs;
use crate::args::{SQLITE_ONLY, SecretArg, SourceOrTarget, SourceOrTargetParser, ValueError};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::report;

const EXAMPLES: &str = "\
Examples:
  litepost replicate app.db postgres://host/db        copy every table, then follow changes
  litepost replicate app.db copy.db --tables a,b --until-idle
  litepost replicate app.db mysql://host/db --dry-run
  LITEPOST_TARGET=postgres://… litepost replicate app.db --verify
  litepost replicate --config litepost.toml --cutover
  litepost replicate app.db --remove
  litepost replicate 'tenants/*.db' postgres://host/db --source-column tenant
  litepost replicate postgres://host/db --remove-source acme.db

Running the command again resumes, with the --tables, --exclude and --type given before. Without SOURCE,
the command acts on the replicas of the configuration. --verify, --repair, --cutover and --remove also
work while another process replicates.

The exit status is 1 if --verify finds differences or cannot check every row, or if --until-idle cannot
bring the target up to date: it is unreachable, or a value does not fit its column.";

/// The heading of the flags that say what is replicated.
const SELECTION: &str = "Tables and columns";
/// The heading of the flags that do something other than replicate.
const ACTIONS: &str = "Actions";
/// The heading of the flags for tables that many files share.
const MANY: &str = "Many sources";

/// Replicate tables.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("action").conflicts_with("until_idle"))]
#[allow(clippy::struct_excessive_bools, reason = "independent command-line flags")]
pub(crate) struct ReplicateCommand {
    /// The SQLite database to replicate, or with --source-column a quoted pattern such as 'tenants/*.db'
    #[arg(id = "database", value_name = "SOURCE", value_parser = SourceOrTargetParser)]
    first: Option<SourceOrTarget>,
    /// A postgres://, mysql:// or libsql:// URL, or a SQLite file [default: the variable LITEPOST_TARGET]
    #[arg(value_name = "TARGET")]
    target: Option<SecretArg>,
    /// Caught here, because clap's error would repeat a misplaced URL.
    #[arg(hide = true)]
    surplus: Vec<SecretArg>,
    /// Configuration file that declares the replicas [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE", conflicts_with = "database")]
    config: Option<PathBuf>,
    /// The replica's name, as NAME or APP.NAME [default: derived from the target's host and database]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Exit when the target is up to date
    #[arg(long)]
    until_idle: bool,
    /// With --until-idle: stop after this many seconds at the latest
    #[arg(long, value_name = "SECONDS", requires = "until_idle", value_parser = crate::flags::parse_seconds)]
    timeout: Option<Duration>,
    /// Print what would be done and which values would not fit, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Allow a network file system, where SQLite's locks are unreliable; safe only if no other machine opens the file
    #[arg(long)]
    any_file_system: bool,
    /// During an outage, keep at most this much log, or all with `never`; beyond it the tables are copied again [default: three times their size, at least 8MiB]
    #[arg(long, value_name = "SIZE", requires = "database", conflicts_with = "config")]
    max_backlog: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Replicate only these tables [default: all, including those created later]
    #[arg(long, value_name = "TABLE,…", value_delimiter = ',', requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    tables: Vec<String>,
    /// Leave out these tables or columns; repeatable
    #[arg(long, value_name = "TABLE[.COLUMN],…", value_delimiter = ',', requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    exclude: Vec<String>,
    /// Give a column this type in the target; repeatable
    #[arg(long = "type", value_name = "TABLE.COLUMN=TYPE", value_parser = parse_column_type, requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    types: Vec<(String, String)>,
    /// Round values as the target would round the application's own writes, such as nanoseconds and decimal places
    #[arg(long, requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    round: bool,
    /// Read times without an offset in this zone, in all columns or in one; repeatable [default: UTC]
    #[arg(long, value_name = "[TABLE.COLUMN=]ZONE", value_parser = parse_time_zone, requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    time_zone: Vec<(Option<String>, String)>,
    /// Discard the --tables, --exclude, --type, --round, --time-zone and --max-backlog of earlier runs, and use only those given now
    #[arg(long, requires = "database", conflicts_with_all = ["action", "repair", "config"], help_heading = SELECTION)]
    new_selection: bool,
    /// Replace the rows of target tables that litepost did not create; after a cutover, let --type and --repair do so
    #[arg(long, help_heading = SELECTION)]
    overwrite: bool,
    /// Drop the tables and columns that the source has dropped, unless the application created the target's table
    #[arg(long, requires = "database", conflicts_with = "config", help_heading = SELECTION)]
    drop_removed: bool,
    /// Compare the target with the source
    #[arg(long, group = "action", help_heading = ACTIONS)]
    verify: bool,
    /// Compare, and correct the rows that differ
    #[arg(long, conflicts_with_all = ["cutover", "remove", "until_idle"], help_heading = ACTIONS)]
    repair: bool,
    /// Make the source's tables read-only, catch up, compare, and add indexes, foreign keys and sequences; stop the application first
    #[arg(long, group = "action", help_heading = ACTIONS)]
    cutover: bool,
    /// With --cutover: finish an interrupted cutover although the target differs, and keep what the application has written there
    #[arg(long, requires = "cutover", conflicts_with_all = ["verify", "repair", "remove", "remove_source", "take_over", "until_idle", "new_selection"], help_heading = ACTIONS)]
    keep_target: bool,
    /// With --cutover: continue a sequence that no column uses after TABLE.COLUMN or a number, or `keep` it; NAME may be * for all others; repeatable
    #[arg(long, value_name = "NAME=AFTER", value_parser = parse_sequence, requires = "cutover", help_heading = ACTIONS)]
    sequence: Vec<(String, String)>,
    /// Stop replicating, lift a cutover's fence, and remove what the replica added to the source; the target keeps its tables
    #[arg(long, group = "action", help_heading = ACTIONS)]
    remove: bool,
    /// With --remove: drop litepost's unused tables even if the replica is not known to have created them
    #[arg(long, requires = "remove", help_heading = ACTIONS)]
    purge: bool,
    /// Share the tables of a PostgreSQL target with other files, and keep the name of each row's source in this column
    #[arg(long, value_name = "COLUMN", requires = "database", conflicts_with = "config", help_heading = MANY)]
    source_column: Option<String>,
    /// The name of a single SOURCE; with a pattern or a configuration, the one source that an action applies to
    #[arg(long, value_name = "NAME", overrides_with = "source", help_heading = MANY)]
    source: Option<String>,
    /// Give the source's name to this file although another had it or it was removed, and exit; replication, or --until-idle, then replaces its rows
    #[arg(long, conflicts_with_all = ["action", "repair", "dry_run", "timeout"], help_heading = MANY)]
    take_over: bool,
    /// Delete this source's rows from the target, or those of all with '*', and stop it from writing; needs no SOURCE; repeatable
    #[arg(long, value_name = "NAME", group = "action", conflicts_with_all = ["repair", "source"], help_heading = MANY)]
    remove_source: Vec<String>,
}

impl ReplicateCommand {
    /// Whether the action compares the target with the source: `--verify`, `--repair` or `--cutover`.
    fn compares_target(&self) -> bool {
        self.verify || self.repair || self.cutover
    }

    /// SOURCE: a file or a pattern.
    fn source_path(&self) -> Option<&Path> {
        if let Some(SourceOrTarget::Source(path)) = &self.first { Some(path) } else { None }
    }
}

fn parse_column_type(text: &str) -> Result<(String, String), ValueError> {
    match text.rsplit_once('=') {
        Some((column, sql_type)) if column.contains('.') && !sql_type.trim().is_empty() => {
            Ok((column.into(), sql_type.into()))
        }
        _ => Err(ValueError::Expected("TABLE.COLUMN=TYPE, such as 'orders.total=numeric(12,2)'")),
    }
}

/// Parses `[TABLE.COLUMN=]ZONE` into the column, if there is one, and the zone.
fn parse_time_zone(text: &str) -> Result<(Option<String>, String), ValueError> {
    let (column, zone) = text.rsplit_once('=').map_or((None, text), |(column, zone)| (Some(column), zone));
    if column.is_some_and(|column| !column.trim_matches('.').contains('.')) {
        return Err(ValueError::Expected("ZONE or TABLE.COLUMN=ZONE, such as orders.created_at=UTC"));
    }
    TimeZones::check(zone).map_err(|error| ValueError::Shared(error.to_string()))?;
    Ok((column.map(str::to_owned), zone.to_owned()))
}

/// Parses `--sequence` into the sequence's name and what it continues after.
fn parse_sequence(text: &str) -> Result<(String, String), ValueError> {
    match text.split_once('=') {
        Some((name, after)) if after == "keep" || after.contains('.') || after.parse::<i64>().is_ok() => {
            Ok((name.into(), after.into()))
        }
        _ => Err(ValueError::Expected("NAME=TABLE.COLUMN, NAME=NUMBER or NAME=keep")),
    }
}

/// Replicates, or does what a flag asks for.
pub(crate) fn run(command: &ReplicateCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    if !command.surplus.is_empty() {
        return Err(CommandError::user(
            "too many arguments",
            "give SOURCE and TARGET; separate table names with commas, and quote a pattern",
        ));
    }
    // Only `--remove-source` accepts a target without a SOURCE.
    let starts_with_target = matches!(command.first, Some(SourceOrTarget::Target(_)));
    if starts_with_target && (command.remove_source.is_empty() || command.target.is_some()) {
        let message = "a postgres: URL does not name a SQLite file, which SOURCE must be";
        return Err(CommandError::user(message, format!("give the file first, and then the target; {SQLITE_ONLY}")));
    }

    report::unused_options("--until-idle", &[("--timeout", command.timeout.is_some() && !command.until_idle)]);
    report::unused_options("--cutover", &[("--sequence", !command.sequence.is_empty() && !command.cutover)]);
    report::unused_options("--remove", &[("--purge", command.purge && !command.remove)]);

    if !command.remove_source.is_empty() {
        return names::remove_sources(command, scope);
    }
    if command.remove {
        return remove::run(command, scope);
    }

    let config = select::load_config(command, scope)?;
    let mut replicas = select::active_replicas(&config);
    if command.overwrite {
        select::apply_overwrite(command, &mut replicas)?;
    }
    for first_file in replicas.iter().filter_map(|replica| replica.sources().into_iter().next()) {
        select::require_source(&first_file.database, command.any_file_system)?;
    }

    let has_action = command.compares_target() || command.take_over || command.dry_run;
    if !has_action {
        return follow::run(command, &config, &replicas, scope);
    }

    let sources = select::source_files(command, &replicas)?;
    if command.verify || command.repair {
        names::note_sources_without_file(command, &replicas)?;
        verify::run(command, &sources, scope)
    } else if command.cutover {
        cutover::run(command, &sources, scope)
    } else if command.take_over {
        names::take_over(command, &sources, scope)
    } else {
        plan::run(command, &sources, scope)
    }
}

/// The operations on a replica whose connection was loaded.
fn replication_of(replica: &ConfiguredReplica) -> Result<&Replication, CommandError> {
    replica
        .replication
        .as_ref()
        .ok_or_else(|| CommandError::unexpected("the replica has no connection", CommandError::OURS))
}

/// The result of an action on one replica.
#[derive(Serialize)]
struct ReplicaResult<T> {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
    #[serde(flatten)]
    result: T,
}

impl<T> ReplicaResult<T> {
    fn new(replica: &ConfiguredReplica, result: T) -> Self {
        Self { name: replica.name.to_string(), source: replica.source.clone(), result }
    }
}

/// The replica's name in messages, with that of its source if it is one of many.
fn display_name(replica: &ConfiguredReplica) -> String {
    replica
        .source
        .as_ref()
        .map_or_else(|| replica.name.to_string(), |source| harmless(&format!("{} ({source})", replica.name)))
}

/// Runs `action` on each replica and prints the results, as JSON or through `print_result`. If one of many sources
/// fails, the others still run, and the command fails at the end.
fn run_on_each<T: Serialize>(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    action: impl Fn(&ConfiguredReplica) -> Result<T, CommandError>,
    print_result: impl Fn(&mut BufferedStdout, &str, &T) -> Result<(), CommandError>,
    scope: &HintScope,
) -> Result<Vec<ReplicaResult<T>>, CommandError> {
    let mut results = Vec::new();
    let mut failures = Vec::new();
    for replica in replicas {
        match action(replica) {
            Ok(result) => {
                if !command.json {
                    let mut out = BufferedStdout::new();
                    print_result(&mut out, &display_name(replica), &result)?;
                    out.flush()?;
                }
                results.push(ReplicaResult::new(replica, result));
            }
            Err(error) => {
                let failure = totals::tolerate_source_failure(replica, replicas, error, scope)?;
                failures.push(ReplicaResult::new(replica, failure));
            }
        }
    }

    if command.json {
        let mut document = serde_json::json!({ "dry_run": command.dry_run, "replicas": results });
        if !failures.is_empty() {
            document["failed"] = serde_json::json!(failures);
        }
        output::json(&document)?;
    }
    if failures.is_empty() { Ok(results) } else { Err(CommandError::Finding) }
}

const OBSTACLES_HINT: &str = "correct what is listed above, and repeat the command";

fn report_obstacle(obstacle: &litepost_replicate::destination::Obstacle) {
    report::error(&harmless(&obstacle.message), &harmless(&obstacle.hint));
}

/// Prints SQL, indented and with its line breaks.
fn print_statements(out: &mut BufferedStdout, statements: &[String]) -> Result<(), CommandError> {
    for statement in statements {
        for line in format!("{statement};").lines() {
            out.line(format_args!("    {}", harmless(line)))?;
        }
    }
    Ok(())
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        let message = harmless(&error.to_string());
        let hint = error.hint();
        match error {
            Error::Store(error) => error.into(),
            Error::Target(outage) if outage.kind == UnavailableKind::Busy => Self::user(
                message,
                "repeat the command; if that fails too, stop the other process that uses the target",
            ),
            Error::Target(_) if hint.is_empty() => Self::user(message, "check the target's address, login and state"),
            Error::Source(_) => Self::unexpected(message, hint!("run `litepost doctor` to check the database")),
            _ => Self::user(message, hint),
        }
    }
}
