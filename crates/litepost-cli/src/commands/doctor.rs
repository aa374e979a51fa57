//! `litepost doctor`: what threatens durability or progress around the outbox files, each with what to do about it.
//!
//! Invariant: reads only. Its findings about destinations are those of `litepost status`.

mod engines;
#[cfg(feature = "postgres")]
mod postgres;
mod versions;

use std::path::Path;

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost::schema;
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::{App, LoadPurpose};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::changes::IncompleteReason;
use litepost_store::health::{HealthFinding, HealthProblem, Severity};
use litepost_store::lanes::DestinationFilter;
use litepost_store::search::{SearchQuery, search};
use litepost_store::{Snapshot, aside};
use litepost_web::readers;
use serde::Serialize;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::filesystem::{self, FileSystemSafety};
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::table_import::unimported;
use crate::{clock, platform, status_rows};

const EXAMPLES: &str = "\
Examples:
  litepost doctor                          check the configured outbox files
  litepost doctor --database shop.db --json

Exit codes: 0 no problems, 1 warnings or errors.";

/// Bytes that should be free.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// A WAL beyond this has not been checkpointed for long: the relay's own bound is a fraction of it.
const WAL_BYTES_MAX: u64 = 128 << 20;
/// A clock may be so far ahead of another one.
const SKEW_MS_MAX: i64 = 60_000;
/// 2025-01-01: no clock that is right shows less.
const CLOCK_MS_MIN: i64 = 1_735_689_600_000;

/// Look for what threatens durability or progress.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// How long a transaction must last to be reported, in milliseconds
    #[arg(long, value_name = "MS", default_value = "1000", value_parser = |text: &str| crate::flags::duration_within(text, 1, 100, 60_000))]
    watch: std::time::Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum CheckLevel {
    Fine,
    Warning,
    Error,
}

#[derive(Clone, Debug, Serialize)]
#[allow(clippy::struct_field_names, reason = "the names are those of the JSON")]
struct CheckResult {
    about: String,
    check: &'static str,
    level: CheckLevel,
    found: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    hint: String,
}

/// The checks so far.
struct DoctorReport {
    about: String,
    scope: HintScope,
    checks: Vec<CheckResult>,
    /// The configured filters of the outbox that is being examined.
    configured: Vec<DestinationFilter>,
}

impl DoctorReport {
    fn add(&mut self, check: &'static str, level: CheckLevel, found: impl Into<Hint>, hint: impl Into<Hint>) {
        let hint = if level == CheckLevel::Fine { String::new() } else { hint.into().render(&self.scope) };
        let found = found.into().render(&self.scope);
        self.checks.push(CheckResult { about: self.about.clone(), check, level, found, hint });
    }
}

/// Examines everything.
pub(crate) fn run(command: &DoctorCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let place = command.place.load(LoadPurpose::Look, scope)?;
    // A script that reads the JSON knows which outboxes it has selected.
    let report_scope = HintScope { omits_selection: command.json, ..place.scope.clone() };
    let mut chart = DoctorReport {
        scope: report_scope.clone(),
        about: "this machine".into(),
        checks: Vec::new(),
        configured: Vec::new(),
    };
    clock_of(&mut chart);
    if !platform::has_procfs() {
        let found = "long readers and duplicate SQLite libraries are not checked: that needs Linux's /proc";
        chart.add("processes", CheckLevel::Fine, found, "");
    }
    if let Some(config) = place.config() {
        chart.about = "the configuration".into();
        for warning in &config.warnings {
            chart.add(
                "configuration",
                CheckLevel::Warning,
                warning.message.clone(),
                hint!("run `litepost check` to see the location"),
            );
        }
    }
    let mut files = place.files();
    files.extend(place.unreadable_files());
    let outboxes = place.outboxes();
    for location in &files {
        chart.about = location.to_string();
        chart.configured = super::locate::routing_at(&outboxes, location);
        chart.scope = report_scope.about(location);
        examine(&mut chart, location);

        replicas(&mut chart, location, &place);
        let file = crate::store::ReadOnlyStore::new(location.clone());
        for table in crate::capture::find_incomplete_tables(&file, scope) {
            let level = if table.lack == (IncompleteReason::Snapshot { after_gap: false }) {
                CheckLevel::Fine
            } else {
                CheckLevel::Warning
            };
            chart.add("change events", level, table.summary, &table.next_step);
        }
        for table in unimported::find(&file) {
            chart.add("import", CheckLevel::Error, table.describe_problem(), table.hint());
        }
    }
    destinations(&mut chart, &place);
    let there: Vec<_> =
        files.iter().filter_map(OutboxLocation::file).filter(|path| path.exists()).map(Path::to_path_buf).collect();
    for (path, held, engines) in engines::several(&there) {
        chart.about = path.display().to_string();
        let names: Vec<String> = engines.iter().map(|engine| harmless(&engine.display().to_string())).collect();
        let found = format!("process {} ({}) holds {}", held.pid, harmless(&held.name), names.join(" and "));
        chart.add(
            "SQLite",
            CheckLevel::Error,
            found,
            "two SQLite libraries in one process release each other's locks on a file; use only one",
        );
    }
    for (path, held) in readers::long(&there, command.watch) {
        chart.about = path.display().to_string();
        long_transaction(&mut chart, &path, &held);
    }
    let ill = chart.checks.iter().any(|check| check.level != CheckLevel::Fine);
    print_checks(&chart.checks, command.json)?;
    if ill { Err(CommandError::Finding) } else { Ok(()) }
}

fn long_transaction(report: &mut DoctorReport, path: &Path, process: &readers::ReaderProcess) {
    let (check, lock, hint) = if readers::holds_write_lock(path, process.pid) {
        ("write lock", "the write lock", "commit or end its transaction; the relay and other writers wait for it")
    } else {
        ("readers", "a long read transaction", "end or shorten the read transaction; the WAL grows while it is open")
    };

    let message = format!("process {} ({}) holds {lock}", process.pid, harmless(&process.name));
    report.add(check, CheckLevel::Warning, message, hint);
}

fn print_checks(checks: &[CheckResult], json: bool) -> Result<(), CommandError> {
    if json {
        return output::json(&serde_json::json!({ "sqlite": rusqlite::version(), "checks": checks }));
    }
    let mut out = BufferedStdout::new();
    let mut about = "";
    for check in checks {
        if check.about != about {
            about = &check.about;
            out.line(harmless(about))?;
        }
        let mark = match check.level {
            CheckLevel::Fine => "ok",
            CheckLevel::Warning => "warning",
            CheckLevel::Error => "ERROR",
        };
        out.line(format_args!("  {mark:<8} {:<14} {}", check.check, harmless(&check.found)))?;
        if !check.hint.is_empty() {
            out.line(format_args!("  {:<8} {:<14} hint: {}", "", "", check.hint))?;
        }
    }
    out.flush()
}

fn clock_of(chart: &mut DoctorReport) {
    let now = clock::wall_ms();
    let shown = jiff::Timestamp::from_millisecond(now).map_or_else(|_| now.to_string(), |at| at.to_string());
    let level = if now < CLOCK_MS_MIN { CheckLevel::Error } else { CheckLevel::Fine };
    chart.add("clock", level, shown, "set the clock; deliver_after, expires_at and retention depend on it");
}

fn examine(chart: &mut DoctorReport, location: &OutboxLocation) {
    let path = match location {
        OutboxLocation::File(path) => path,
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => return postgres::examine_store(chart, &outbox.store()),
    };
    file_system(chart, path);
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            chart.add("file", CheckLevel::Warning, "does not exist yet", hint!("run `litepost migrate` to create it"));
            return;
        }
        Err(error) => {
            return chart.add("file", CheckLevel::Error, error.to_string(), "check the permissions of its directory");
        }
    };
    permissions(chart, path, &metadata);
    wal(chart, path, metadata.len());
    if let Err(error) = inside(chart, path) {
        chart.add("database", CheckLevel::Error, error.to_string(), error.hint());
    }
}

/// Reports the problems of each destination. An outbox that cannot be read has been reported already.
fn destinations(chart: &mut DoctorReport, place: &OutboxSelection) {
    let (mut rows, _) = status_rows::read_available(place);
    // Without the details of a hold, its finding still stands.
    status_rows::find_holds(&mut rows, &place.scope).ok();
    for row in rows {
        chart.about = row.full_name();
        // Without a condition, its outbox cannot be read or has no cursor, which is reported for the outbox.
        if row.findings.is_empty() && row.condition.is_some() {
            chart.add("delivery", CheckLevel::Fine, row.label(), "");
        }
        for finding in &row.findings {
            let level = match finding.severity {
                Severity::Notice => CheckLevel::Fine,
                Severity::Warning => CheckLevel::Warning,
                Severity::Error => CheckLevel::Error,
            };
            chart.add("delivery", level, finding.statement(), harmless(&finding.next_step));
        }
    }
}

/// Reports triggers that fill the log for a replica that is neither running nor configured.
fn replicas(chart: &mut DoctorReport, location: &OutboxLocation, place: &OutboxSelection) {
    let is_configured = |name: &str| {
        let Some(config) = place.config() else { return false };
        config.apps.iter().flat_map(App::replicas).any(|replica| *replica.name == *name)
    };
    for replica in
        crate::replicas::find_unconsumed(location).iter().filter(|replica| !is_configured(&replica.destination))
    {
        let pending = output::agreeing(replica.pending_changes, "change is", "changes are");
        let found = format!("{} has triggers here and is not running; {pending} pending", replica.destination);
        let hint =
            hint!("start it again, or remove its triggers with `litepost replicate SOURCE --name NAME --remove`");
        chart.add("replica", CheckLevel::Warning, found, hint);
    }
}

fn file_system(chart: &mut DoctorReport, path: &Path) {
    match filesystem::of(path) {
        Some(found) => {
            let (level, hint) = match found.trust() {
                FileSystemSafety::Fine => (CheckLevel::Fine, ""),
                FileSystemSafety::Broken => (
                    CheckLevel::Error,
                    "move the file to a local disk; locks are unreliable here, which can corrupt it",
                ),
                FileSystemSafety::Forgets => (
                    CheckLevel::Warning,
                    "use a disk or a volume; events here are lost on reboot or with the container",
                ),
            };
            chart.add("file system", level, format!("{} at {}", found.kind, found.at.display()), hint);
        }
        None => chart.add("file system", CheckLevel::Fine, "unknown here", ""),
    }
    let folder = litepost::location::directory(path);
    if let Some(free) = litepost::platform::free_bytes(folder) {
        let level = if free < FREE_BYTES_MIN { CheckLevel::Warning } else { CheckLevel::Fine };
        chart.add(
            "free disk",
            level,
            format!("{} MiB", free >> 20),
            "free some space: on a full disk nothing can be enqueued",
        );
    }
}

fn permissions(chart: &mut DoctorReport, path: &Path, file: &std::fs::Metadata) {
    let hint = "make the application's and relay's user the owner of the database, -wal and -shm files, with mode 0600 \
         or 0660";
    let Some((mode, owner)) = platform::mode_and_owner(file) else {
        return chart.add("permissions", CheckLevel::Fine, "not checked on Windows", "");
    };
    if mode & 0o002 != 0 {
        chart.add("permissions", CheckLevel::Warning, format!("mode {mode:04o}: any user can write events"), hint);
        return;
    }
    for suffix in ["-wal", "-shm"] {
        let beside = litepost::location::beside(path, suffix);
        let Some((_, other)) = std::fs::metadata(&beside).ok().as_ref().and_then(platform::mode_and_owner) else {
            continue;
        };
        if other != owner {
            let text = format!("the {suffix} file belongs to user {other}, the database to user {owner}");
            chart.add("permissions", CheckLevel::Warning, text, hint);
            return;
        }
    }
    chart.add("permissions", CheckLevel::Fine, format!("mode {mode:04o}"), "");
}

fn wal(chart: &mut DoctorReport, path: &Path, database_bytes: u64) {
    let bytes = std::fs::metadata(litepost::location::beside(path, "-wal")).map_or(0, |found| found.len());
    let level = if bytes > WAL_BYTES_MAX.max(database_bytes / 2) { CheckLevel::Warning } else { CheckLevel::Fine };
    let found = format!("{} MiB, the database {} MiB", bytes >> 20, database_bytes >> 20);
    chart.add("WAL", level, found, "checkpoints are not completing: end long read transactions, and run a relay");
}

fn inside(chart: &mut DoctorReport, path: &Path) -> Result<(), litepost::StoreError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    let mode = connection::journal_mode(&connection)?;
    let (level, hint) = match mode.as_str() {
        "wal" => (CheckLevel::Fine, ""),
        "off" | "memory" => (CheckLevel::Error, "a crash can damage the file; set PRAGMA journal_mode = WAL"),
        _ => (CheckLevel::Warning, "readers and writers block each other; set PRAGMA journal_mode = WAL"),
    };
    chart.add("journal mode", level, mode, hint);
    if litepost::wal_sharing::is_mounted_alone(&connection, path) {
        chart.add("mount", CheckLevel::Warning, litepost::wal_sharing::MOUNTED_ALONE, litepost::wal_sharing::HINT);
    }
    // What an application sets on its own connections cannot be seen from here.
    let synchronous = connection::synchronous(&connection).unwrap_or(-1);
    let level = if synchronous >= 1 { CheckLevel::Fine } else { CheckLevel::Warning };
    let found = format!("{synchronous} unless a connection sets its own");
    chart.add("synchronous", level, found, "set PRAGMA synchronous = NORMAL or FULL on every connection that enqueues");
    if litepost::sqloutbox::is_present(&connection)? && schema::version(&connection)? == schema::SchemaState::Absent {
        chart.add("schema", CheckLevel::Fine, "a sqloutbox queue, which the relay will import", "");
        return Ok(());
    }
    if let Err(error) = schema::require_known(&connection) {
        chart.add("schema", CheckLevel::Error, error.to_string(), error.hint());
        return Ok(());
    }
    chart.add("schema", CheckLevel::Fine, format!("version {}", schema::VERSION), "");
    if let Err(error) = litepost::export::require_open(&connection) {
        chart.add("identity", CheckLevel::Error, error.to_string(), error.hint());
    }
    OutboxLocation::File(path.into()).store().read(|snapshot| delivery(chart, snapshot))
}

/// The checks that apply to every store.
fn delivery(chart: &mut DoctorReport, snapshot: &dyn Snapshot) -> Result<(), litepost::StoreError> {
    for (found, hint) in crate::unrouted::describe_unrouted(snapshot, &aside::summary(snapshot)?, &chart.configured)? {
        chart.add("unrouted", CheckLevel::Warning, found, hint);
    }
    // Otherwise it is reported for the slowest destination.
    if chart.configured.is_empty()
        && let Some(reached) = snapshot.stored().reached_limit()?.filter(|reached| reached.slowest.is_empty())
    {
        let finding = HealthFinding::of(&HealthProblem::OutboxFull(reached), "");
        chart.add("delivery", CheckLevel::Warning, finding.summary, finding.next_step);
    }
    if snapshot.is_copy() {
        chart.add(
            "identity",
            CheckLevel::Error,
            "a copy of another outbox, so delivery is stopped",
            hint!(
                "run `litepost adopt` to deliver its pending events (duplicates are possible), or `litepost \
                 fast-forward` to mark them delivered without sending them"
            ),
        );
    }
    match versions::skews(snapshot) {
        Ok(skews) => {
            for skew in skews {
                chart.add("versions", CheckLevel::Warning, skew.found, skew.hint);
            }
        }
        Err(error) => {
            chart.add(
                "database",
                CheckLevel::Error,
                error.to_string(),
                hint!("run `litepost verify` for a full check"),
            );
        }
    }
    let newest = search(snapshot, &SearchQuery::newest(1)).ok().and_then(|mut found| found.events.pop());
    let ahead = newest.map_or(0, |event| event.created_at.0.saturating_sub(clock::wall_ms()));
    if ahead > SKEW_MS_MAX {
        let found = format!("the newest event was written {} s in the future", ahead / 1_000);
        chart.add(
            "clock",
            CheckLevel::Warning,
            found,
            "the clock was set back, or the application sets created_at: check both",
        );
    }
    Ok(())
}
