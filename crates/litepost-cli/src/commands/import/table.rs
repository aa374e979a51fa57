//! Takes over a status-column outbox: a table that an application fills and its own publisher drains.
//!
//! Invariant: nothing is changed until every unpublished row has been checked, and no row is deleted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_core::HintScope;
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

/// Copies the table's unpublished rows into the outbox, and prints a report. If both are in one file, triggers forward
/// new rows from then on.
pub(super) fn run(command: &ImportCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let access = if command.dry_run { AccessMode::ReadOnly } else { AccessMode::ReadWrite };
    let open_database = |path: &Path| -> Result<Connection, CommandError> {
        let connection = connection::open(path, access)?;
        connection.pragma_update(None, "synchronous", "FULL")?;
        Ok(connection)
    };

    let mut source = open_database(&command.from)?;
    let mapping = TableMapping::resolve(&source, &command.mapping).map_err(|failure| failure.about(&command.from))?;
    let (outbox_path, destinations) = choose_outbox(command, scope)?;

    let mut separate_outbox = None;
    if canonical_path(&outbox_path) != canonical_path(&command.from) {
        // The journal lets an import into another file complete an interrupted batch.
        let journal_setting =
            meta::import_journal(&canonical_path(&command.from).display().to_string(), &mapping.table);
        let connection = open_database(&outbox_path)?;
        separate_outbox = Some(SeparateOutbox { connection, journal_setting, source: canonical_path(&command.from) });
    }

    let was_forwarding = triggers::is_forwarding(&source, &mapping)?;
    if was_forwarding && separate_outbox.is_some() {
        let message = format!("{} is already forwarded to the outbox in its own file", mapping.table);
        return Err(CommandError::user(message, "pass that file as --database"));
    }

    let mut plan = read_plan(&source, separate_outbox.as_ref(), &mapping, &destinations, scope)?;
    let outbox = separate_outbox.as_ref().map_or(&source, |outbox| &outbox.connection);
    if schema::version(outbox)? != SchemaState::Absent {
        limits::require_room(outbox, plan.pending, plan.pending_bytes)?;
    }

    let plan::ImportPlan { pending, failed, published, .. } = plan;
    let mut imported_count = 0;
    let mut dead_letter_count = 0;
    if !command.dry_run {
        schema::install(separate_outbox.as_mut().map_or(&mut source, |outbox| &mut outbox.connection))?;
        // Dead letters belong to a destination, which the relay may not have registered yet.
        let ImportDestinations(configured_outboxes) = &destinations;
        super::register(&outbox_path, configured_outboxes)?;

        let mut transfer = RowTransfer::new(&source, separate_outbox.as_ref(), &mapping, &destinations);
        transfer.prepare()?;
        // Without rows, this only completes an interrupted batch.
        transfer.copy_rows(&[])?;

        // Rows may have been inserted before `prepare` stopped the old publisher and began to track new rows.
        plan = read_plan(&source, separate_outbox.as_ref(), &mapping, &destinations, scope)?;
        transfer.copy_rows(&plan.rows)?;
        // Later rows get a suffix on their integer ids, which SQLite may reuse.
        transfer.stop_keeping_ids()?;
        // Each key's next version must follow its highest one in the table.
        transfer.raise_versions(plan.versions)?;
        if separate_outbox.is_none() {
            // Imports the rows that were inserted meanwhile, and starts the forwarding.
            transfer.catch_up()?;
        }

        imported_count = transfer.event_count;
        dead_letter_count = transfer.dead_letter_count;
    }

    warn_of_unknown_default_status(&source, &mapping)?;

    let report = TableImportReport {
        file: command.from.display().to_string(),
        outbox: outbox_path.display().to_string(),
        forwarding: was_forwarding || (separate_outbox.is_none() && !command.dry_run),
        name: mapping.table,
        columns: mapping.columns,
        unused_columns: mapping.unused_columns,
        pending,
        failed,
        published,
        imported: imported_count,
        dead: dead_letter_count,
    };
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.dry_run, "files": [], "table": report }));
    }
    print_report(&report, command.dry_run)
}

/// Warns if the status column's default is not among the statuses that the flags list.
fn warn_of_unknown_default_status(source: &Connection, mapping: &TableMapping) -> Result<(), CommandError> {
    if let Some(status) = mapping.unknown_default_status(source)? {
        crate::report::say(&format!(
            "warning: new rows have the unknown status {status:?} by default, and are not forwarded with it; \
             if it means pending, repeat the import with it in --pending"
        ));
    }
    Ok(())
}

/// Checks the table's rows and plans their import. The journal of a separate outbox lists the rows that an interrupted
/// import has already copied.
fn read_plan(
    source: &Connection,
    separate_outbox: Option<&SeparateOutbox>,
    mapping: &TableMapping,
    destinations: &ImportDestinations,
    scope: &HintScope,
) -> Result<plan::ImportPlan, CommandError> {
    let outbox = separate_outbox.map_or(source, |outbox| &outbox.connection);
    if schema::version(outbox)? == SchemaState::Absent {
        let no_outbox = None;
        let copied_rows = [];
        return plan::read(source, no_outbox, mapping, destinations, &copied_rows, scope);
    }

    let journal = separate_outbox.map_or(Ok(Vec::new()), SeparateOutbox::read_journal)?;
    let copied_rows: Vec<_> = journal.into_iter().map(|entry| entry.locator).collect();
    plan::read(source, Some(outbox), mapping, destinations, &copied_rows, scope)
}

fn canonical_path(path: &Path) -> PathBuf {
    std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf())
}

/// The file that receives the rows, and its configured destinations. It is the table's own file, unless `--database` or
/// the configuration names only another one.
fn choose_outbox(
    command: &ImportCommand,
    scope: &mut HintScope,
) -> Result<(PathBuf, ImportDestinations), CommandError> {
    let has_config = command.config.is_some() || Config::find(Path::new(".")).is_ok();
    // `Look` loads the configuration without resolving its secrets.
    let mut outboxes = if has_config {
        places::config(command.config.as_deref(), LoadPurpose::Look, scope)?.files()
    } else {
        Vec::new()
    };

    let has_path = |outbox: &OutboxFile, path: &Path| {
        outbox.location.file().is_some_and(|file| canonical_path(file) == canonical_path(path))
    };
    let path = match (&command.database, outboxes.first()) {
        (Some(path), _) => path.clone(),
        (None, Some(first_outbox)) if !outboxes.iter().any(|outbox| has_path(outbox, &command.from)) => {
            // `table` is set in a `db_dir`, which has one file per table.
            let is_single_database =
                outboxes.iter().all(|outbox| outbox.location == first_outbox.location && outbox.table.is_none());
            if !is_single_database {
                let message = "the configuration does not say which outbox receives the rows";
                return Err(CommandError::user(message, "name its file with --database"));
            }
            first_outbox.location.file().ok_or_else(litepost::location::needs_sqlite)?.to_owned()
        }
        (None, _) => command.from.clone(),
    };

    outboxes.retain(|outbox| has_path(outbox, &path));
    Ok((path, ImportDestinations(outboxes)))
}

fn print_report(report: &TableImportReport, dry_run: bool) -> Result<(), CommandError> {
    let TableImportReport { file, name, outbox, pending, failed, published, .. } = report;
    let columns: Vec<String> =
        report.columns.iter().map(|(role, column)| format!("{}={column}", role.name())).collect();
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
        let events = output::count(report.imported, "event");
        let dead_letters = output::count(report.dead, "dead letter");
        lines.push(format!("  imported into {outbox}: {events}, {dead_letters}"));
        let new_row_handling =
            if report.forwarding { "become events as they are inserted" } else { "wait for the next import" };
        lines.push(format!("  new rows {new_row_handling}"));
    }

    let mut out = BufferedStdout::new();
    lines.iter().try_for_each(|line| out.line(harmless(line)))?;
    out.flush()
}
