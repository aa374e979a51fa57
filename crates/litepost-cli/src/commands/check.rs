//! `litepost check`: everything that is wrong with a configuration, in one run, without touching anything outside.
//!
//! Invariant: reads the configuration and, read-only, the outbox files; no writes, and no network without `--connect`.

mod connect;
mod notes;
mod obstacles;

use std::path::{Path, PathBuf};

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost::schema::SchemaState;
use litepost_core::{HintScope, hint};
use litepost_relay::config::{
    Config, ConfigError, ConfigProblem, ConfigSource, LoadPurpose, OnCopy, OutboxFile, Severity,
};
use litepost_relay::inspect::FindingKind;
use litepost_relay::stores::OutboxLocation;
use serde::Serialize;

use self::connect::ConnectionReport;
pub(super) use self::connect::context;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::{older, places, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost check                        litepost.toml or outbox.toml in the working directory
  litepost check --config prod.toml --json
  litepost check --connect              also connect to each destination and report planned changes, missing objects
                                        and weakened guarantees; changes nothing
  litepost check --strict               also exit with status 1 on warnings and weakened guarantees";

/// Check the configuration, offline unless told to connect.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[allow(clippy::struct_excessive_bools, reason = "independent command-line flags")]
pub(crate) struct CheckCommand {
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    /// Connect to every destination and print what a relay would do; changes nothing
    #[arg(long)]
    connect: bool,
    /// With --connect: accept a network file system, as `litepost run --any-file-system` does
    #[arg(long, requires = "connect")]
    any_file_system: bool,
    /// Treat warnings as errors
    #[arg(long)]
    strict: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct CheckReport {
    config: String,
    ok: bool,
    problems: Vec<ProblemRow>,
    outboxes: Vec<OutboxRow>,
    destinations: Vec<DestinationRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<Vec<ConnectionReport<String>>>,
}

#[derive(Serialize)]
struct ProblemRow {
    severity: &'static str,
    key: String,
    message: String,
    hint: Option<String>,
    line: Option<usize>,
    column: Option<usize>,
}

#[derive(Serialize)]
struct OutboxRow {
    app: String,
    database: String,
    state: String,
    journal_mode: Option<String>,
}

#[derive(Serialize)]
struct DestinationRow {
    name: String,
    #[serde(rename = "type")]
    kind: &'static str,
    takes: Vec<String>,
    ordering: &'static str,
    lanes: u32,
}

/// Checks it.
pub(crate) fn run(command: &CheckCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let config = match places::config(command.config.as_deref(), LoadPurpose::Deliver, scope) {
        Ok(config) => config,
        Err(CommandError::Config(mut error)) => {
            if let ConfigError::Invalid { problems, valid_part, .. } = &mut *error
                && command.connect
            {
                problems.extend(connect::find_problems(valid_part, command.any_file_system)?);
            }
            return if command.json { invalid(&error, scope) } else { Err(CommandError::Config(error)) };
        }
        Err(failure) => return Err(failure),
    };
    let (outboxes, mut problems) = outboxes(&config, command.connect);
    problems.splice(0..0, config.warnings.iter().cloned());
    problems.extend(foreign_wildcards(&config));
    let plan =
        if command.connect { Some(connect::inspect_all(&config, command.any_file_system, scope)?) } else { None };
    let strict = command.strict;
    let unsound = |place: &ConnectionReport<String>| {
        place.count(FindingKind::Broken) > 0 || strict && place.count(FindingKind::Weaker) > 0
    };
    let ok = problems.iter().all(|problem| problem.severity == Severity::Warning && (!strict || problem.is_advice()))
        && !plan.iter().flatten().any(unsound);
    // After the verdict, because a new sink may want history.
    problems.extend(older::count_older_events(&config, command.connect).iter().map(older::OlderEventTotals::warning));
    problems.extend(config.files().iter().filter_map(instance_folder_warning));
    if command.json {
        output::json(&CheckReport {
            config: config.source.name(),
            ok,
            problems: problems.iter().map(|problem| found(&config.source, problem, scope)).collect(),
            destinations: destinations(&config),
            notes: notes::collect_notes(&config),
            outboxes,
            plan,
        })?;
    } else {
        report::findings(&config.source, &problems, scope);
        print_report(
            &config,
            &outboxes,
            &verdict(&problems, plan.as_deref().unwrap_or_default(), ok),
            plan.as_deref(),
        )?;
    }
    if ok { Ok(()) } else { Err(CommandError::Finding) }
}

/// Warns of the wildcards of MQTT, AMQP and NATS in `topics`, where they are ordinary characters.
fn foreign_wildcards(config: &Config) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    for app in &config.apps {
        for destination in &app.destinations {
            let family = if destination.kind.statements { "db" } else { "sink" };
            let key = format!("app.{}.{family}.{}.topics", app.name, destination.short);
            for topic in &destination.topics {
                if let Some(wildcard) = topic.split(['.', '/']).find(|part| ["#", "+", ">"].contains(part)) {
                    let message = format!("{wildcard:?} in {topic:?} is not a wildcard and matches only itself");
                    let hint = format!("use \"*\", which matches any characters: {:?}", topic.replace(wildcard, "*"));
                    problems.push(ConfigProblem::warning(&key, message).hint(hint));
                }
            }
        }
    }
    problems
}

fn invalid(error: &ConfigError, scope: &HintScope) -> Result<(), CommandError> {
    let (name, problems) = match error {
        ConfigError::Invalid { source_file, problems, .. } => {
            (source_file.name(), problems.iter().map(|problem| found(source_file, problem, scope)).collect())
        }
        other => {
            let problem = ProblemRow {
                severity: "error",
                key: String::new(),
                message: other.to_string(),
                hint: other.hint().map(|hint| hint.render(scope)),
                line: None,
                column: None,
            };
            (String::new(), vec![problem])
        }
    };
    let answer = CheckReport {
        config: name,
        ok: false,
        problems,
        outboxes: Vec::new(),
        destinations: Vec::new(),
        notes: Vec::new(),
        plan: None,
    };
    output::json(&answer)?;
    Err(CommandError::Finding)
}

fn found(source: &ConfigSource, problem: &ConfigProblem, scope: &HintScope) -> ProblemRow {
    let place = problem.span.as_ref().map(|span| source.line_column(span.start));
    ProblemRow {
        severity: match problem.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        },
        key: problem.key.clone(),
        message: problem.message.clone(),
        hint: problem.hint.as_ref().map(|hint| hint.render(scope)),
        line: place.map(|(line, _)| line),
        column: place.map(|(_, column)| column),
    }
}

fn destinations(config: &Config) -> Vec<DestinationRow> {
    config
        .apps
        .iter()
        .flat_map(|app| app.destinations.iter().map(move |destination| (app, destination)))
        .map(|(app, destination)| DestinationRow {
            name: destination.name.to_string(),
            kind: destination.kind.name,
            takes: if let Some(replica) = app.replicas().iter().find(|replica| replica.name == destination.name) {
                let tables =
                    replica.options.tables.as_ref().map_or_else(|| "all tables".into(), |names| names.join(", "));
                vec![format!("replica of {tables}")]
            } else if destination.takes_statements() {
                destination.tables.iter().map(|table| table.name.clone()).collect()
            } else {
                destination.topics.clone()
            },
            ordering: match destination.policy.ordering {
                litepost_core::Ordering::Strict => "strict",
                litepost_core::Ordering::Key if destination.settings.is_keyed => "keyed",
                litepost_core::Ordering::Key => "key",
                litepost_core::Ordering::None => "none",
            },
            lanes: destination.policy.lanes,
        })
        .collect()
}

/// The outbox files as they are, and what is wrong with them.
fn outboxes(config: &Config, connects: bool) -> (Vec<OutboxRow>, Vec<ConfigProblem>) {
    let mut problems = Vec::new();
    let rows = config
        .files()
        .into_iter()
        .map(|file| {
            let key = format!("app.{}", file.app);
            let outbox = file.location.clone();
            if outbox.file().is_none() && !connects {
                let (database, state) = (file.location.to_string(), "not checked without --connect".into());
                return OutboxRow { app: file.app, database, state, journal_mode: None };
            }
            let (state, journal_mode) = inspect_outbox(&file, file.on_copy, &key, &mut problems);
            too_many_dead(&file, &mut problems);
            OutboxRow { app: file.app, database: file.location.to_string(), state, journal_mode }
        })
        .collect();
    for app in config.apps.iter().filter(|app| app.is_pattern() && app.candidates().is_empty()) {
        let key = format!("app.{}.database", app.name);
        problems.push(ConfigProblem::warning(&key, format!("{key} matches no file yet")).hint("check the pattern"));
    }
    (rows, problems)
}

/// An alarm for each destination with more dead letters than `max_dead`.
fn too_many_dead(file: &OutboxFile, problems: &mut Vec<ConfigProblem>) {
    if file.routes.iter().all(|(_, policy)| policy.max_dead.is_none()) {
        return;
    }
    let Ok(status) = store::status(&file.location) else { return };
    for (destination, policy) in &file.routes {
        let found = status.destinations.iter().find(|found| *found.destination == *destination.name);
        if let (Some(most), Some(dead)) = (policy.max_dead, found.map(|found| found.dead))
            && dead > most
        {
            let name = &destination.name;
            let family = if destination.kind.statements { "db" } else { "sink" };
            let key = format!("app.{}.{family}.{}", file.app, destination.short);
            let message =
                format!("{name} has {} in {}, max_dead is {most}", output::count(dead, "dead letter"), file.location);
            problems.push(ConfigProblem::warning(key, message).hint(hint!(
                "run `litepost dead list --destination {name}`, then replay or discard them; delivery \
                 continues"
            )));
        }
    }
}

/// The schema's state, whether sqloutbox's tables are present, and the journal mode.
fn read_schema(path: &Path) -> Result<(SchemaState, bool, String), litepost::StoreError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    let has_sqloutbox = litepost::sqloutbox::is_present(&connection)?;
    Ok((litepost::schema::version(&connection)?, has_sqloutbox, connection::journal_mode(&connection)?))
}

fn unreadable(path: &Path, key: &str, error: &litepost::StoreError) -> ConfigProblem {
    let (name, message) = (path.display().to_string(), error.to_string());
    let message = if message.contains(&name) { message } else { format!("{name}: {message}") };
    ConfigProblem::error(key, message).hint(error.hint().about(name))
}

/// Flask reads `sqlite:///shop.db` as `instance/shop.db`, so with the same URL a relay watches another file.
fn instance_folder_warning(file: &OutboxFile) -> Option<ConfigProblem> {
    let location = file.location.clone();
    let path = location.file()?;
    let flask_path = path.with_file_name("instance").join(path.file_name()?);
    let is_another_file = flask_path.canonicalize().ok()? != path.canonicalize().unwrap_or_default();
    let has_outbox = || matches!(read_schema(&flask_path), Ok((SchemaState::Current(_) | SchemaState::Older(_), ..)));

    (is_another_file && has_outbox()).then(|| {
        let message = format!("{} has an outbox, but `database` names {}", flask_path.display(), path.display());
        ConfigProblem::warning(format!("app.{}", file.app), message)
            .hint("Flask keeps a relative SQLite file in its instance folder; if the application does, name that file")
    })
}

fn inspect_outbox(
    file: &OutboxFile,
    on_copy: OnCopy,
    key: &str,
    problems: &mut Vec<ConfigProblem>,
) -> (String, Option<String>) {
    let (outbox, own_file) = (&file.location, file.table.is_some());
    let Some(path) = outbox.file() else { return (server_state(outbox).into(), None) };
    let name = path.display();
    if !path.exists() {
        if !own_file {
            problems.push(
                ConfigProblem::warning(key, format!("{name} does not exist yet"))
                    .hint(hint!("start the application, or run `litepost migrate` to create it")),
            );
        }
        return ("missing".into(), None);
    }
    let (state, old, journal_mode) = match read_schema(path) {
        Ok(found) => found,
        Err(error) => {
            problems.push(unreadable(path, key, &error));
            return ("unreadable".into(), None);
        }
    };
    let word = match state {
        SchemaState::Current(_) if is_copy(outbox) => {
            let error = litepost::StoreError::CopiedFile { path: path.to_owned() };
            if on_copy == OnCopy::Stop {
                problems.push(ConfigProblem::error(key, error.to_string()).hint(error.hint().about(path.display())));
            }
            "copied".into()
        }
        // The relay makes its tables beside sqloutbox's.
        SchemaState::Absent if old => "sqloutbox's".into(),
        state => describe_schema(state, path, key, problems),
    };
    problems.extend(without_wal(path, key, &journal_mode));
    (word, Some(journal_mode))
}

/// The schema's state in a few words. What is wrong with it goes to `problems`.
fn describe_schema(state: SchemaState, path: &Path, key: &str, problems: &mut Vec<ConfigProblem>) -> String {
    let name = path.display();
    match state {
        SchemaState::Current(version) => format!("ready, schema version {version}"),
        SchemaState::Older(found) => {
            let error = litepost::StoreError::SchemaOlder { found, known: litepost::schema::VERSION };
            problems.push(ConfigProblem::error(key, format!("{name}: {error}")).hint(error.hint()));
            "needs migrate".into()
        }
        SchemaState::Absent => {
            problems.push(
                ConfigProblem::warning(key, format!("{name} has no current litepost tables"))
                    .hint(hint!("run `litepost migrate`")),
            );
            "needs migrate".into()
        }
        SchemaState::Newer(version) => {
            problems.push(
                ConfigProblem::error(key, format!("{name} was written by a newer litepost (schema version {version})"))
                    .hint("use the litepost that wrote it, or a newer one"),
            );
            format!("schema version {version}")
        }
        SchemaState::Foreign { object } => {
            problems.push(
                ConfigProblem::error(key, format!("{name} has an object named {object} that litepost did not create"))
                    .hint("rename that object, or give litepost a database file of its own"),
            );
            "foreign".into()
        }
        SchemaState::Damaged { missing } => {
            problems.push(
                ConfigProblem::error(key, format!("{name}: the litepost schema is incomplete: {missing} is missing"))
                    .hint(hint!("run `litepost migrate` to repair it, or restore a backup")),
            );
            "damaged".into()
        }
        _ => "unknown".into(),
    }
}

/// The plan of `--connect` reports what is wrong in full.
fn server_state(outbox: &OutboxLocation) -> &'static str {
    match outbox.store().read(|snapshot| Ok(snapshot.is_copy())) {
        Ok(false) => "ready",
        Ok(true) => "copied",
        Err(error) if error.is_not_migrated() || matches!(error, litepost::StoreError::SchemaOlder { .. }) => {
            "needs migrate"
        }
        Err(_) => "unreadable",
    }
}

fn is_copy(outbox: &OutboxLocation) -> bool {
    store::read(outbox, |snapshot| Ok(snapshot.is_copy())).unwrap_or(false)
}

fn without_wal(path: &Path, key: &str, journal_mode: &str) -> Option<ConfigProblem> {
    let name = path.display();
    (journal_mode != "wal").then(|| {
        ConfigProblem::warning(
            key,
            format!("{name} is in journal mode {journal_mode}: the relay's reads block writers"),
        )
        .hint("run `PRAGMA journal_mode = WAL` once, if the application supports it")
    })
}

/// Sums up the configuration's problems and the findings of `--connect`. It says "good" only if the command succeeds.
fn verdict(problems: &[ConfigProblem], plan: &[ConnectionReport<String>], ok: bool) -> String {
    let found = |kind| plan.iter().map(|place| place.count(kind)).sum::<usize>();
    let errors = problems.iter().filter(|problem| problem.severity == Severity::Error).count();
    match (errors + found(FindingKind::Broken), problems.len() - errors) {
        (0, warnings) if !ok => {
            format!("{}, refused by --strict", output::count(warnings + found(FindingKind::Weaker), "warning"))
        }
        (0, 0) => "good".to_owned(),
        (0, warnings) => format!("good, {}", output::count(warnings, "warning")),
        (errors, _) => output::count(errors, "error"),
    }
}

fn print_report(
    config: &Config,
    outboxes: &[OutboxRow],
    verdict: &str,
    plan: Option<&[ConnectionReport<String>]>,
) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    out.line(format_args!("{}: {verdict}\n", config.source.name()))?;
    let mut table = output::table(["APP", "OUTBOX", "STATE", "JOURNAL"]);
    for row in outboxes {
        let journal = row.journal_mode.as_deref().unwrap_or("-");
        table.add_row([row.app.as_str(), &row.database, &row.state, journal]);
    }
    out.line(output::trimmed(&table))?;
    let rows = destinations(config);
    if !rows.is_empty() {
        let mut table = output::table(["DESTINATION", "TYPE", "TAKES", "ORDER", "LANES"]);
        for row in rows {
            table.add_row([
                row.name,
                row.kind.into(),
                row.takes.join(", "),
                row.ordering.into(),
                row.lanes.to_string(),
            ]);
        }
        out.line("")?;
        out.line(output::trimmed(&table))?;
    }
    if let Some(plan) = plan {
        connect::print_reports(&mut out, plan)?;
    }
    notes::collect_notes(config).iter().try_for_each(|note| out.line(format_args!("\nnote: {note}")))?;
    out.flush()
}
