//! `litepost import`: takes over what sqloutbox left in its files, offline, with a report; or a status-column outbox ([`table`]).
//!
//! Invariant: every batch is one transaction, so an import can be interrupted and repeated at will; a dry run changes
//! nothing; nothing is touched while a daemon drains the folder.

mod table;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost::lanes::LaneStore;
use litepost::sqloutbox::{
    ChainBreak, ChainBreakKind, DrainLock, NamespaceRoute, NamespaceSurvey, SqloutboxBridge, SqloutboxSurvey, survey,
};
use litepost_core::{HintScope, TopicFilter};
use litepost_relay::config::{self, LoadPurpose, OutboxFile};
use litepost_store::lanes::StartPosition;
use serde::Serialize;

use crate::clock;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places;
use crate::table_import::mapping::MappingArgs;

const EXAMPLES: &str = "\
Examples:
  litepost import --from data/shop --dry-run               show what would be imported
  litepost import --from data/shop --config litepost.toml  import configured tables, with dead letters
  litepost import --from data/shop --all-namespaces        import every table
  litepost import --from shop.db                           take over a status-column outbox
  litepost import --from shop.db --table jobs --topic orders --column payload=body --published sent

A status-column outbox is a table of your own. Its unpublished rows become events or dead letters
and are marked as published. Triggers then stop its publisher and forward new rows. The fields of
--column are id, topic, key, type, payload, headers, version, created_at, deliver_after, status,
published_at, failed_at, attempts and error.

Without --config, only rows whose namespace matches the file name are imported, as in sqloutbox, and
dead letters are not. Rows are moved in batches within the same file. A running relay does this
automatically. Exits with status 1 if rows were not imported, or are missing without --accept-missing.";

/// Take over the rows of sqloutbox or of a status-column outbox.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[allow(clippy::struct_excessive_bools, reason = "flags of a command line are independent of each other")]
pub(crate) struct ImportCommand {
    /// A sqloutbox directory or file, or a SQLite file with an outbox table
    #[arg(long, value_name = "DIR", value_parser = crate::args::DatabaseNameParser)]
    from: PathBuf,
    /// Configuration whose destinations select the namespaces and receive the dead letters
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    /// Import this namespace regardless of the file name; repeatable
    #[arg(long, short = 'n', value_name = "NAME")]
    namespace: Vec<String>,
    /// Import every namespace
    #[arg(long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Continue after missing rows
    #[arg(long)]
    accept_missing: bool,
    /// Report what would be imported, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The outbox that receives a table's rows; by default the configured one, or the table's own file
    #[arg(long, value_name = "FILE", value_parser = crate::args::DatabaseNameParser)]
    database: Option<PathBuf>,
    #[command(flatten)]
    mapping: MappingArgs,
}

#[derive(Serialize)]
struct ImportReport {
    dry_run: bool,
    files: Vec<FileReport>,
}

/// One file: what was there, what was done, what is left.
#[derive(Default, Serialize)]
struct FileReport {
    file: String,
    before: Vec<NamespaceSurvey>,
    moved: u64,
    leftovers: u64,
    dead: u64,
    receipts: u64,
    findings: Vec<ChainBreak>,
    left: Vec<NamespaceSurvey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Imports, or says what an import would do.
pub(crate) fn run(command: &ImportCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    if is_for_table(command)? {
        return table::run(command, scope);
    }
    let outboxes = match &command.config {
        Some(path) => places::config(Some(path), LoadPurpose::Look, scope)?.files(),
        None => Vec::new(),
    };
    let (folder, files) = files(&command.from)?;
    let _alone = if command.dry_run { None } else { Some(DrainLock::exclusive(&folder)?) };
    let mut report = ImportReport { dry_run: command.dry_run, files: Vec::new() };
    for path in files {
        match one(command, &path, &outboxes) {
            Ok(None) => {}
            Ok(Some(done)) => report.files.push(done),
            // The other files are none of this one's business.
            Err(error) => report.files.push(FileReport {
                file: path.display().to_string(),
                error: Some(error.to_string()),
                ..FileReport::default()
            }),
        }
    }
    if command.json {
        output::json(&report)?;
    } else {
        print_report(&report)?;
    }
    if report.files.is_empty() {
        return Err(CommandError::user(
            format!("no sqloutbox queue was found in {}", command.from.display()),
            "give sqloutbox's db_dir, or the SQLite file that has your outbox table",
        ));
    }
    let wrong = |file: &FileReport| {
        file.error.is_some()
            || (!command.accept_missing && file.findings.iter().any(|finding| finding.kind == ChainBreakKind::Missing))
            || (!command.dry_run && !file.left.is_empty())
    };
    if report.files.iter().any(wrong) { Err(CommandError::Finding) } else { Ok(()) }
}

/// Whether the flags describe a table, or name a database without a sqloutbox queue.
fn is_for_table(command: &ImportCommand) -> Result<bool, CommandError> {
    let for_sqloutbox = command.all_namespaces || command.accept_missing || !command.namespace.is_empty();
    let for_table = command.database.is_some() || command.mapping != MappingArgs::default();
    if for_sqloutbox && for_table {
        return Err(CommandError::user(
            "--namespace, --all-namespaces and --accept-missing apply only to sqloutbox",
            "leave them out to import a table",
        ));
    }
    let has_queue = || litepost::sqloutbox::is_present(&connection::open(&command.from, AccessMode::ReadOnly)?);
    Ok(for_table || !for_sqloutbox && command.from.is_file() && matches!(has_queue(), Ok(false)))
}

/// The folder, and its databases.
fn files(from: &Path) -> Result<(PathBuf, Vec<PathBuf>), CommandError> {
    if from.is_file() {
        let folder = litepost::location::directory(from);
        return Ok((folder.to_path_buf(), vec![from.to_path_buf()]));
    }
    let listed = std::fs::read_dir(from).map_err(|error| {
        CommandError::user(format!("{} cannot be read: {error}", from.display()), "give sqloutbox's db_dir")
    })?;
    let mut files: Vec<PathBuf> = listed
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|end| end == "db") && path.is_file())
        .collect();
    files.sort();
    Ok((from.to_path_buf(), files))
}

fn one(
    command: &ImportCommand,
    path: &Path,
    outboxes: &[OutboxFile],
) -> Result<Option<FileReport>, litepost::StoreError> {
    let Some(before) = survey(&connection::open(path, AccessMode::ReadOnly)?)? else { return Ok(None) };
    let mut done = FileReport { file: path.display().to_string(), ..FileReport::default() };
    if command.dry_run {
        done.findings = before.namespaces.iter().flat_map(|namespace| namespace.findings.clone()).collect();
        done.left = predict_left(&before.namespaces, routes(command, path, outboxes));
        done.before = before.namespaces;
        return Ok(Some(done));
    }
    done.before = before.namespaces;
    let mut connection = connection::open(path, AccessMode::ReadWrite)?;
    litepost::schema::install(&mut connection)?;
    register(path, outboxes)?;
    let mut bridge = SqloutboxBridge::new(routes(command, path, outboxes)).accept_missing(command.accept_missing);
    loop {
        const ROWS: u32 = 500;
        let began = clock::start();
        let step = bridge.step(&mut connection, ROWS)?;
        let held = began.elapsed();
        done.moved += step.moved;
        done.leftovers += step.leftovers;
        done.dead += step.dead;
        done.receipts += step.receipts;
        done.findings.extend(step.findings);
        if step.full {
            done.error = Some("the log has reached max_pending; deliver some events, then import again".into());
        }
        if step.full || !step.more {
            break;
        }
        // Producers may write meanwhile.
        std::thread::sleep(held);
    }
    let left = survey(&connection)?.unwrap_or(SqloutboxSurvey::default());
    done.left = left.namespaces.into_iter().filter(|n| n.pending + n.leftovers + n.dead > 0).collect();
    Ok(Some(done))
}

/// What an import would leave: the namespaces that are not selected, and dead letters that no destination takes.
fn predict_left(
    namespaces: &[NamespaceSurvey],
    route_of: impl Fn(&str) -> Option<NamespaceRoute>,
) -> Vec<NamespaceSurvey> {
    let rest_of = |survey: &NamespaceSurvey| match route_of(&survey.namespace) {
        None => survey.clone(),
        Some(route) => {
            let dead = if route.dead_to.is_empty() { survey.dead } else { 0 };
            NamespaceSurvey { pending: 0, leftovers: 0, dead, ..survey.clone() }
        }
    };
    namespaces.iter().map(rest_of).filter(|rest| rest.pending + rest.leftovers + rest.dead > 0).collect()
}

/// Dead letters belong to a destination, which the relay may not have seen yet.
fn register(path: &Path, outboxes: &[OutboxFile]) -> Result<(), litepost::StoreError> {
    let mut store = LaneStore::open(path)?;
    for (destination, policy) in takers(path, outboxes).flat_map(|outbox| &outbox.routes) {
        let start = match policy.start {
            config::StartSetting::Earliest => StartPosition::Earliest,
            config::StartSetting::Now => StartPosition::Now,
            config::StartSetting::At(ms) => StartPosition::At(litepost_core::Millis(ms)),
        };
        if let StartPosition::At(time) = start {
            let state = litepost_store::LaneWrite::stored(&store);
            let is_new = state.lane_positions()?.iter().all(|lane| *lane.destination != *destination.name);
            litepost_store::future_start::record(state, &destination.name, time, is_new)?;
        }
        store.register(&destination.name, policy.split(), start)?;
    }
    Ok(())
}

/// What the configuration says of a file.
fn takers<'a>(path: &Path, outboxes: &'a [OutboxFile]) -> impl Iterator<Item = &'a OutboxFile> {
    let real = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let this = real(path);
    outboxes.iter().filter(move |outbox| outbox.location.file().is_some_and(|path| real(path) == this))
}

/// Which namespaces of a file are taken, and by whom.
fn routes(
    command: &ImportCommand,
    path: &Path,
    outboxes: &[OutboxFile],
) -> impl Fn(&str) -> Option<NamespaceRoute> + Send + 'static + use<> {
    let own = path.file_stem().map_or_default(|stem| stem.to_string_lossy().into_owned());
    let named: BTreeSet<String> = command.namespace.iter().cloned().collect();
    let (all, configured) = (command.all_namespaces, command.config.is_some());
    let takers: Vec<(String, TopicFilter, bool)> = takers(path, outboxes)
        .flat_map(|outbox| {
            // As in the relay: a table's file holds that table's events and no others.
            let own = outbox.table.as_ref().map(|table| TopicFilter::exact([table]));
            // Nor have sqloutbox's rows headers that anybody could ask for.
            outbox.routes.iter().filter(|(destination, _)| destination.header_filter().matches(None)).map(
                move |(destination, _)| {
                    let topics = own.clone().unwrap_or_else(|| destination.filter());
                    (destination.name.to_string(), topics, destination.takes_statements())
                },
            )
        })
        .collect();
    move |namespace| {
        let takes = || takers.iter().filter(|(_, topics, _)| topics.matches(namespace));
        let dead_to: Vec<String> = takes().map(|(name, ..)| name.clone()).collect();
        let taken = all
            || named.contains(namespace)
            || !dead_to.is_empty()
            || (!configured && named.is_empty() && own == namespace);
        taken.then_some(NamespaceRoute { dead_to, statements: takes().any(|(.., statements)| *statements) })
    }
}

fn print_report(report: &ImportReport) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    for file in &report.files {
        out.line(harmless(&file.file))?;
        for n in &file.before {
            let name = harmless(&n.namespace);
            out.line(format_args!(
                "  {name}: {} pending, {} delivered but not deleted, {} dead, {} receipts",
                n.pending, n.leftovers, n.dead, n.receipts
            ))?;
        }
        if !report.dry_run {
            out.line(format_args!(
                "  imported: {}, {}, {}, {}",
                output::count(file.moved, "row"),
                output::count(file.leftovers, "leftover"),
                output::count(file.dead, "dead letter"),
                output::count(file.receipts, "receipt")
            ))?;
        }
        for finding in &file.findings {
            out.line(format_args!("  found: {}", harmless(&finding.to_string())))?;
        }
        for n in &file.left {
            let name = harmless(&n.namespace);
            out.line(format_args!(
                "  {}: {name}: {} pending, {} dead{}",
                if report.dry_run { "would be left" } else { "left" },
                n.pending,
                n.dead,
                if n.pending > 0 {
                    "; see --namespace, --config and --accept-missing"
                } else {
                    "; give --config to assign them to a destination"
                }
            ))?;
        }
        if let Some(error) = &file.error {
            out.line(format_args!("  failed: {}", harmless(error)))?;
        }
    }
    out.flush()
}
