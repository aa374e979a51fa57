//! The stuck tables in `litepost status`, with the numbers that `skip --namespace --seq` takes.

use std::path::{Path, PathBuf};

use litepost::sqloutbox::{self, StuckReason, StuckSqloutboxRow};
use litepost_core::{HintScope, hint};
use litepost_relay::config::OutboxFile;
use serde::Serialize;

use super::patterns;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::SelectedOutbox;
use crate::store::ReadOnlyStore;

/// A stuck row and its file.
#[derive(Debug, Serialize)]
pub(crate) struct StuckRow {
    #[serde(serialize_with = "lossy")]
    pub(crate) database: PathBuf,
    #[serde(flatten)]
    pub(crate) row: StuckSqloutboxRow,
    /// The row's error, with the flags that select this outbox in its commands.
    error: Option<String>,
    /// Whether another destination takes the table too.
    #[serde(skip)]
    is_shared: bool,
}

/// Serialises a path as text, with a replacement character for invalid UTF-8.
fn lossy<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

/// The stuck rows of those of `outboxes` that are SQLite files.
pub(crate) fn find_rows<'a>(
    outboxes: impl Iterator<Item = &'a SelectedOutbox>,
    scope: &HintScope,
) -> Result<Vec<StuckRow>, CommandError> {
    let mut stuck_rows = Vec::new();
    for outbox in outboxes.filter(|outbox| outbox.location.file().is_some_and(Path::exists)) {
        stuck_rows.extend(read_rows(&ReadOnlyStore::new(outbox.location.clone()), outbox.configured.as_ref(), scope)?);
    }
    Ok(stuck_rows)
}

/// The rows at which the sqloutbox tables of one outbox are stuck. Empty for an outbox in PostgreSQL.
pub(super) fn read_rows(
    file: &ReadOnlyStore,
    outbox_config: Option<&OutboxFile>,
    scope: &HintScope,
) -> Result<Vec<StuckRow>, CommandError> {
    let Some(connection) = file.connection().map_err(|error| file.failure(error))? else { return Ok(Vec::new()) };

    // In a `db_dir`, each file is named after its table.
    let Some(database) = file.location.file() else { return Ok(Vec::new()) };
    let is_table_file = outbox_config.is_none_or(|outbox| outbox.table.is_some());
    let table = database.file_stem().filter(|_| is_table_file).unwrap_or_default();
    let rows = sqloutbox::stuck(connection, &table.to_string_lossy()).map_err(|error| file.failure(error))?;

    // Whether another destination takes the row's table too.
    let is_shared = |row: &StuckSqloutboxRow| {
        let mut routes = outbox_config.iter().flat_map(|outbox| &outbox.routes);
        routes.any(|(other, _)| other.takes(&row.namespace) && row.destination.as_deref() != Some(&*other.name))
    };
    Ok(rows
        .into_iter()
        .map(|row| {
            let error = row.error.as_ref().map(|error| error.render(&scope.about(&file.location)));
            StuckRow { database: database.to_owned(), error, is_shared: is_shared(&row), row }
        })
        .collect())
}

/// Prints each row that stops its whole table, and how to continue. The destination's findings summarise the blocked
/// keys. With `is_bounded`, it prints the first rows and counts the rest.
pub(super) fn print_rows(
    rows: &[StuckRow],
    is_bounded: bool,
    out: &mut BufferedStdout,
    scope: &HintScope,
) -> Result<(), CommandError> {
    let entries = rows.iter().filter(|stuck| !stuck.row.is_isolated).map(|stuck| describe_row(stuck, scope));
    let entries = if is_bounded {
        patterns::truncate_list(entries, &patterns::json_status_command(), scope)
    } else {
        entries.collect()
    };
    entries.iter().try_for_each(|entry| out.line(entry))
}

/// A line that says where the table is stuck and why, and a hint if an operator can act.
fn describe_row(StuckRow { database, row, error, is_shared }: &StuckRow, scope: &HintScope) -> String {
    let file = database.display().to_string();
    let state = match (row.reason, row.attempts) {
        // The attempts and the error are the dead letter's. The row itself has not failed.
        (StuckReason::Held, _) => "held behind a dead letter".to_owned(),
        (_, 0) => format!("stuck at row {}", row.seq),
        (_, attempts) => format!("stuck at row {} after {}", row.seq, output::count(attempts, "attempt")),
    };
    let error = error.as_ref().map_or_default(|error| format!(": {error}"));
    let subject = match &row.destination {
        Some(destination) => output::outbox_prefix(&file, scope.has_several_outboxes) + destination,
        None => file.clone(),
    };
    let line = harmless(&format!("{subject}: table {} is {state}{error}", row.namespace));

    // `--namespace` skips the row at every destination of its table. If there are several, the hint names one, with
    // the row's position in litepost's log.
    let skip_command = match (&row.destination, row.position) {
        (Some(destination), Some(position)) if *is_shared => hint!("`litepost skip {destination} --seq {position}`"),
        _ => hint!("`litepost skip --namespace={} --seq={}`", row.namespace, row.seq),
    };
    let hint = match row.reason {
        StuckReason::Rejected => {
            hint!("fix the cause, or make it a dead letter with {skip_command}")
        }
        StuckReason::Lost => hint!("see `litepost verify`"),
        _ => return format!("\n{line}"),
    };
    format!("\n{line}\n  hint: {}", harmless(&hint.about(&file).render(scope)))
}
