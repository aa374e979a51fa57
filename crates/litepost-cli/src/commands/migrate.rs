//! `litepost migrate`: makes databases ready to hold events, or brings them up to date.
//!
//! Invariant: an existing file keeps its journal mode and everything else the application has set.

#[cfg(feature = "postgres")]
mod postgres;

use std::collections::HashMap;
use std::path::Path;

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost::lanes::LaneStore;
use litepost::limits::ByteLimit;
use litepost::schema::RepairReport;
use litepost_core::{HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::changes::{self, CaptureDeclaration, CaptureReport};
use rusqlite::Connection;
use serde::Serialize;

use crate::args::{OutboxArgs, ValueError};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::report;

const EXAMPLES: &str = "\
Examples:
  litepost migrate --database shop.db           create the file if needed
  litepost migrate --config litepost.toml       every outbox that the configuration names
  litepost migrate --database shop.db --max-pending 1000000
  litepost migrate --database shop.db --views   also create the OutboxEvents status view

It also repairs litepost tables that a schema tool has copied, emptied or dropped, and reports what was lost.

Exit codes: 0 every file is up to date, 1 one could not be migrated, 2 the configuration or the directory is invalid.";

/// Make a database ready to hold events.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
#[allow(clippy::struct_excessive_bools, reason = "flags of a command line are independent of each other")]
pub(crate) struct MigrateCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Fail if the file does not exist
    #[arg(long, conflicts_with = "create")]
    no_create: bool,
    /// Create the file if it does not exist (the default)
    #[arg(long)]
    create: bool,
    /// Maximum number of pending events, above which the producer's INSERT fails; "never" removes the limit
    #[arg(long, value_name = "N|never", value_parser = limit)]
    max_pending: Option<PendingLimit>,
    /// Also create the OutboxEvents view (pending, published, failed) for monitoring queries
    #[arg(long)]
    views: bool,
    /// Remove the triggers for change events, instead of installing those that the configuration declares
    #[arg(long)]
    remove_changes: bool,
    /// Have the relay send every row of this table as a change event; may be repeated
    #[arg(long, value_name = "TABLE", conflicts_with = "remove_changes")]
    snapshot: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug)]
struct PendingLimit(Option<i64>);

fn limit(text: &str) -> Result<PendingLimit, ValueError> {
    match text.parse::<i64>() {
        _ if text == "never" => Ok(PendingLimit(None)),
        Ok(number) if number >= 1 => Ok(PendingLimit(Some(number))),
        _ => Err(ValueError::Expected("a positive integer or \"never\"")),
    }
}

#[derive(Serialize)]
struct MigrateOutput {
    database: String,
    created: bool,
    from: Option<u32>,
    to: u32,
    /// Whether an existing outbox got the objects for tracked jobs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    added_job_objects: bool,
    /// `None` for PostgreSQL.
    journal_mode: Option<String>,
    max_pending: Option<i64>,
    #[serde(skip_serializing_if = "RepairReport::is_empty")]
    repair: RepairReport,
    #[serde(skip_serializing_if = "CaptureReport::is_empty")]
    changes: CaptureReport<String>,
    /// The tables of which a snapshot was requested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<String>,
    /// False saves opening the outbox again.
    #[serde(skip)]
    may_be_copy: bool,
}

/// Migrates everything that was named; what cannot be is told, and the others are migrated all the same.
pub(crate) fn run(command: &MigrateCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let place = command.place.load_as_sqloutbox(LoadPurpose::Look, scope).map_err(CommandError::of_deployment)?;
    if let (Some(folder), []) = (&command.place.database, place.files().as_slice()) {
        return Err(CommandError::user(
            format!("{folder} contains no outbox file"),
            "give the db_dir of an app, or a database file",
        ));
    }
    let (mut all, mut failed) = (Vec::new(), false);
    for path in place.unreadable_files() {
        report::error(
            &format!("{path} cannot be read"),
            &hint!("run `litepost preflight` for details; the file was not changed").render(scope),
        );
        failed = true;
    }
    let outboxes = place.outboxes();
    let policies: HashMap<_, _> = outboxes.iter().rev().map(|outbox| (&outbox.location, outbox.policy)).collect();
    let byte_limits = if let Some(config) = place.config() { config.byte_limits() } else { Vec::new() };
    let declared = if let Some(config) = place.config() { config.changes() } else { HashMap::new() };
    let is_database = place.config().is_none();
    if let Some(table) =
        command.snapshot.iter().find(|table| !is_database && !declared.values().any(|all| declares(all, table)))
    {
        return Err(CommandError::user(
            format!("no app captures the table {table}"),
            "name a table that is listed in `changes`",
        ));
    }
    for location in place.files() {
        let policy = policies.get(&location).copied();
        // A configuration without the key leaves the limit of the file as it is.
        let configured = policy.filter(|policy| policy.max_pending.is_some() || policy.unlimited);
        let limit = command.max_pending.or(configured.map(|policy| PendingLimit(policy.max_pending)));
        let bytes: Vec<_> =
            byte_limits.iter().filter(|of| of.0 == location).map(|(_, limit, bytes)| (*limit, *bytes)).collect();
        let declaration = location.file().and_then(|path| declared.get(path));
        let result = one(command, &location, limit, &bytes, declaration, is_database, scope);
        match result.map_err(|failure| failure.about(&location)) {
            Ok(done) => {
                if done.may_be_copy {
                    crate::copies::warn_if_copy(&location, || {
                        crate::places::on_copy_of(&location, command.place.config.as_deref())
                    });
                }
                all.push(done);
            }
            Err(failure) if place.database().is_some() => return Err(failure),
            // The other files are none of this one's business.
            Err(failure) => {
                report::failure(&failure, scope);
                failed = true;
            }
        }
    }
    if command.json || !all.is_empty() || !failed {
        print_results(command, &all, scope)?;
    }
    for done in &all {
        for warning in &done.changes.warnings {
            report::say(&format!("warning: {}: {warning}", done.database));
        }
        for error in &done.changes.errors {
            report::error(&format!("{}: {error}", done.database), "correct `changes` in the configuration");
            failed = true;
        }
    }
    if failed { Err(CommandError::Finding) } else { Ok(()) }
}

fn one(
    command: &MigrateCommand,
    location: &OutboxLocation,
    limit: Option<PendingLimit>,
    bytes: &[(ByteLimit, Option<i64>)],
    declaration: Option<&CaptureDeclaration>,
    is_database: bool,
    scope: &HintScope,
) -> Result<MigrateOutput, CommandError> {
    if command.views {
        crate::store::require_sqlite(location, "--views")?;
    }
    if command.remove_changes {
        crate::store::require_sqlite(location, "--remove-changes")?;
    }
    // In a configuration with several apps, a table belongs to those that declare it.
    let is_meant = |table: &&String| is_database || declaration.is_some_and(|declaration| declares(declaration, table));
    let snapshots: Vec<String> = command.snapshot.iter().filter(is_meant).cloned().collect();
    if !snapshots.is_empty() {
        crate::store::require_sqlite(location, "--snapshot")?;
    }
    let path = match location {
        OutboxLocation::File(path) => path,
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => return Ok(postgres::migrate(outbox, limit, bytes)?),
    };
    // One connection serves every step, because opening the file costs more than any of them.
    let (mut connection, done) = migrate(path, !command.no_create, limit, command.views)?;
    for (limit, bytes) in bytes {
        litepost::limits::set(&mut connection, *limit, *bytes)?;
    }
    let changes = capture(&mut connection, declaration, command.remove_changes)?.render(scope);
    for table in &snapshots {
        changes::snapshot::request(&mut connection, table)
            .map_err(|error| CommandError::user(error.to_string(), error.hint()))?;
    }
    drop(connection);

    // The disk may fill before a relay first runs. The migration has succeeded without a reserve too.
    let _ = LaneStore::keep_reserve_of(path);
    Ok(MigrateOutput { changes, snapshots, ..done })
}

fn declares(declaration: &CaptureDeclaration, table: &str) -> bool {
    declaration.tables.iter().any(|captured| captured.name.eq_ignore_ascii_case(table))
}

fn capture(
    connection: &mut Connection,
    declaration: Option<&CaptureDeclaration>,
    remove: bool,
) -> Result<CaptureReport, CommandError> {
    let done = match declaration {
        _ if remove => changes::remove(connection).map(|removed| CaptureReport { removed, ..CaptureReport::default() }),
        Some(declaration) => changes::apply(connection, declaration),
        None => Ok(CaptureReport::default()),
    };
    done.map_err(|error| CommandError::user(error.to_string(), error.hint()))
}

fn print_results(command: &MigrateCommand, all: &[MigrateOutput], scope: &HintScope) -> Result<(), CommandError> {
    if command.json {
        let mut document = serde_json::json!({ "databases": all });
        for (done, entry) in all.iter().zip(document["databases"].as_array_mut().into_iter().flatten()) {
            for (index, loss) in done.repair.lost.iter().enumerate() {
                entry["repair"]["lost"][index]["message"] = loss.message.render(&scope.about(&done.database)).into();
            }
        }
        return output::json(&document);
    }
    let mut out = BufferedStdout::new();
    if all.is_empty() {
        out.line("there is no outbox file yet")?;
    }
    for done in all {
        let what = match (done.created, done.from) {
            (true, _) => format!("created, schema version {}", done.to),
            _ if !done.repair.is_empty() => format!("repaired, schema version {}", done.to),
            (false, None) => format!("ready, schema version {}", done.to),
            (false, Some(from)) if from == done.to && done.added_job_objects => {
                format!("added the objects for tracked jobs, schema version {from}")
            }
            (false, Some(from)) if from == done.to => format!("already up to date, schema version {from}"),
            (false, Some(from)) => format!("upgraded from schema version {from} to {}", done.to),
        };
        let limit = done.max_pending.map_or_else(String::new, |limit| format!(", max_pending {limit}"));
        let mode = done.journal_mode.as_ref().map_or_else(String::new, |mode| format!(", journal mode {mode}"));
        out.line(format_args!("{}: {what}{mode}{limit}", done.database))?;
        if !done.repair.recreated.is_empty() {
            out.line(format_args!("  recreated: {}", done.repair.recreated.join(", ")))?;
        }
        for (what, tables) in [("capturing", &done.changes.installed), ("no longer capturing", &done.changes.removed)] {
            if !tables.is_empty() {
                out.line(format_args!("  {what} changes of: {}", tables.join(", ")))?;
            }
        }
        if !done.snapshots.is_empty() {
            out.line(format_args!("  the relay will send a snapshot of: {}", done.snapshots.join(", ")))?;
        }
        for loss in &done.repair.lost {
            out.line(format_args!("  lost: {}", loss.message.render(&scope.about(&done.database))))?;
        }
    }
    out.flush()
}

fn migrate(
    path: &Path,
    create: bool,
    limit: Option<PendingLimit>,
    views: bool,
) -> Result<(Connection, MigrateOutput), CommandError> {
    let created = create && !path.exists();
    if created && let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        litepost::ownership::create_directories(folder).map_err(|error| {
            CommandError::user(
                format!("cannot create the directory {}: {error}", folder.display()),
                "check the path and the permissions",
            )
        })?;
    }
    let mut connection = connection::ConnectionOptions::new(AccessMode::ReadWrite).create(create).open(path)?;
    let journal_mode = if created {
        // Nobody has chosen for this file yet. WAL is what lets a relay read beside its writers.
        connection::found_file(&connection)?;
        connection::enable_wal(&connection)?
    } else {
        connection::journal_mode(&connection)?
    };
    let had_job_objects = litepost::schema::has_job_objects(&connection)?;
    let (migrated, repair) = litepost::schema::repair(&mut connection)?;
    if let Some(PendingLimit(limit)) = limit {
        litepost::schema::set_max_pending(&mut connection, limit)?;
    }
    // The view of an older format would miss the events that are set aside.
    if views || (migrated.from != Some(migrated.to) && litepost::views::exists(&connection)?) {
        litepost::views::create(&mut connection)?;
    }
    let output = MigrateOutput {
        database: path.display().to_string(),
        created,
        from: migrated.from,
        to: migrated.to,
        added_job_objects: migrated.from.is_some() && !had_job_objects,
        journal_mode: Some(journal_mode),
        max_pending: litepost::schema::max_pending(&connection)?,
        repair,
        changes: CaptureReport::default(),
        snapshots: Vec::new(),
        may_be_copy: litepost::SqliteStore::read_through(&connection, |snapshot| Ok(snapshot.is_copy()))
            .unwrap_or(true),
    };
    Ok((connection, output))
}
