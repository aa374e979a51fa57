//! Takes over a status-column outbox: a table that an application fills and its own publisher drains.
//!
//! Invariant: nothing is changed until every unpublished row has been checked, and no row is deleted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_relay::config::{Config, LoadPurpose, OutboxFile};
use litepost_store::meta;
use rusqlite::Connection;
use serde::Serialize;

use super::ImportCommand;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places;
use crate::table_import::mapping::{ColumnRole, TableMapping};
use crate::table_import::transfer::{RowTransfer, SeparateOutbox};
use crate::table_import::{ImportDestinations, limits, plan, triggers};

#[derive(Serialize)]
struct TableImportReport {
    file: String,
    name: String,
    outbox: String,
    columns: BTreeMap<ColumnRole, String>,
    unused_columns: Vec<String>,
    pending: u64,
    failed: u64,
    published: u64,
    imported: u64,
    dead: u64,
    /// Whether new rows become events without another import.
    forwarding: bool,
}

pub(super) fn run(command: &ImportCommand) -> Result<(), CommandError> {
    let access = if command.dry_run { AccessMode::ReadOnly } else { AccessMode::ReadWrite };
    let open = |path: &Path| -> Result<Connection, CommandError> {
        let connection = connection::open(path, access)?;
        connection.pragma_update(None, "synchronous", "FULL")?;
        Ok(connection)
    };
    let mut source = open(&command.from)?;
    let mapping = TableMapping::resolve(&source, &command.mapping).map_err(|failure| failure.about(&command.from))?;
    let (path, destinations) = choose_outbox(command)?;
    let mut other = None;
    if real(&path) != real(&command.from) {
        let journal = meta::import_journal(&real(&command.from).display().to_string(), &mapping.table);
        other = Some(SeparateOutbox { connection: open(&path)?, journal, source: real(&command.from) });
    }
    let was_forwarding = triggers::is_forwarding(&source, &mapping)?;
    if was_forwarding && other.is_some() {
        let message = format!("{} is already forwarded to the outbox in its own file", mapping.table);
        return Err(CommandError::user(message, "pass that file as --database"));
    }
    let mut plan = read_plan(&source, other.as_ref(), &mapping, &destinations)?;
    let outbox = other.as_ref().map_or(&source, |other| &other.connection);
    if schema::version(outbox)? != SchemaState::Absent {
        limits::require_room(outbox, plan.pending, plan.pending_bytes)?;
    }
    let (pending, failed, published) = (plan.pending, plan.failed, plan.published);
    let (mut imported, mut dead) = (0, 0);
    if !command.dry_run {
        schema::install(other.as_mut().map_or(&mut source, |other| &mut other.connection))?;
        super::register(&path, &destinations.0)?;
        let mut transfer = RowTransfer::new(&source, other.as_ref(), &mapping, &destinations);
        transfer.prepare()?;
        transfer.copy(&[])?;
        // Rows may have come before the fence and the queue did.
        plan = read_plan(&source, other.as_ref(), &mapping, &destinations)?;
        transfer.copy(&plan.rows)?;
        transfer.stop_keeping_ids()?;
        transfer.raise_versions(plan.versions)?;
        if other.is_none() {
            transfer.catch_up()?;
        }
        (imported, dead) = (transfer.events, transfer.dead);
    }
    if let Some(status) = mapping.unknown_default(&source)? {
        crate::report::say(&format!(
            "warning: new rows have the unknown status {status:?} by default, and are not forwarded with it; \
             if it means pending, repeat the import with it in --pending"
        ));
    }
    let report = TableImportReport {
        file: command.from.display().to_string(),
        outbox: path.display().to_string(),
        forwarding: was_forwarding || other.is_none() && !command.dry_run,
        name: mapping.table,
        columns: mapping.columns,
        unused_columns: mapping.unused,
        pending,
        failed,
        published,
        imported,
        dead,
    };
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.dry_run, "files": [], "table": report }));
    }
    print(&report, command.dry_run)
}

fn read_plan(
    source: &Connection,
    other: Option<&SeparateOutbox>,
    mapping: &TableMapping,
    destinations: &ImportDestinations,
) -> Result<plan::ImportPlan, CommandError> {
    let outbox = other.map_or(source, |other| &other.connection);
    if schema::version(outbox)? == SchemaState::Absent {
        return plan::read(source, None, mapping, destinations, &[]);
    }
    let journal = other.map_or(Ok(Vec::new()), SeparateOutbox::read_journal)?;
    let copied: Vec<_> = journal.into_iter().map(|copied| copied.locator).collect();
    plan::read(source, Some(outbox), mapping, destinations, &copied)
}

fn real(path: &Path) -> PathBuf {
    std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf())
}

/// The table's own file, unless `--database` or the configuration names only another one.
fn choose_outbox(command: &ImportCommand) -> Result<(PathBuf, ImportDestinations), CommandError> {
    let has_config = command.config.is_some() || Config::find(Path::new(".")).is_ok();
    let mut outboxes =
        if has_config { places::config(command.config.as_deref(), LoadPurpose::Look)?.files() } else { Vec::new() };
    let is_at = |outbox: &OutboxFile, path: &Path| real(&outbox.path) == real(path);
    let path = match (&command.database, outboxes.first()) {
        (Some(path), _) => path.clone(),
        (None, Some(first)) if !outboxes.iter().any(|outbox| is_at(outbox, &command.from)) => {
            if !outboxes.iter().all(|outbox| is_at(outbox, &first.path) && outbox.table.is_none()) {
                let message = "the configuration does not say which outbox receives the rows";
                return Err(CommandError::user(message, "name its file with --database"));
            }
            first.path.clone()
        }
        (None, _) => command.from.clone(),
    };
    outboxes.retain(|outbox| is_at(outbox, &path));
    Ok((path, ImportDestinations(outboxes)))
}

fn print(report: &TableImportReport, dry_run: bool) -> Result<(), CommandError> {
    let TableImportReport { file, name, outbox, pending, failed, published, .. } = report;
    let columns: Vec<String> =
        report.columns.iter().map(|(field, column)| format!("{}={column}", field.name())).collect();
    let mut lines = vec![
        format!("{file}: {name} has {pending} pending, {failed} failed and {published} published rows"),
        format!("  columns: {}", columns.join(",")),
    ];
    if !report.unused_columns.is_empty() {
        lines.push(format!("  not imported: {}", report.unused_columns.join(", ")));
    }
    if dry_run {
        lines.push(format!("  would import into {outbox}"));
    } else {
        let (events, dead) = (output::count(report.imported, "event"), output::count(report.dead, "dead letter"));
        lines.push(format!("  imported into {outbox}: {events}, {dead}"));
        let next = if report.forwarding { "become events as they are inserted" } else { "wait for the next import" };
        lines.push(format!("  new rows {next}"));
    }
    let mut out = BufferedStdout::new();
    lines.iter().try_for_each(|line| out.line(harmless(line)))?;
    out.flush()
}
