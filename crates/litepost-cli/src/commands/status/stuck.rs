//! The stuck tables in `litepost status`, with the numbers that `skip --namespace --seq` takes.

use std::path::{Path, PathBuf};

use litepost::sqloutbox::{self, StuckReason, StuckSqloutboxRow};
use litepost_relay::config::OutboxFile;
use serde::Serialize;

use super::patterns;
use crate::failure::CommandError;
use crate::hints::{complete, for_outbox, has_several_outboxes, quoted};
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::store::ReadOnlyStore;

/// A stuck row and its file.
#[derive(Debug, Serialize)]
pub(crate) struct StuckRow {
    #[serde(serialize_with = "lossy")]
    pub(crate) database: PathBuf,
    #[serde(flatten)]
    pub(crate) row: StuckSqloutboxRow,
    /// Whether another destination takes the table too.
    #[serde(skip)]
    is_shared: bool,
}

fn lossy<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

/// The stuck rows of the `wanted` SQLite files of `place`.
pub(crate) fn find(place: &OutboxSelection, wanted: impl Fn(&PathBuf) -> bool) -> Result<Vec<StuckRow>, CommandError> {
    let mut found = Vec::new();
    for (location, configured) in place.each_outbox() {
        if location.file().is_some_and(|path| wanted(&path.to_path_buf()) && path.exists()) {
            found.extend(of(&ReadOnlyStore::new(location), configured.as_ref())?);
        }
    }
    Ok(found)
}

/// The stuck rows of one outbox.
pub(super) fn of(file: &ReadOnlyStore, configured: Option<&OutboxFile>) -> Result<Vec<StuckRow>, CommandError> {
    let Some(connection) = file.connection().map_err(|error| file.failure(error))? else { return Ok(Vec::new()) };
    let (database, is_table) = (file.location.name(), configured.is_none_or(|outbox| outbox.table.is_some()));
    let stem = database.file_stem().filter(|_| is_table).unwrap_or_default();
    let mut rows = sqloutbox::stuck(connection, &stem.to_string_lossy()).map_err(|error| file.failure(error))?;

    // The error of a stopped destination includes its remedy.
    for row in rows.iter_mut().filter(|row| row.reason == StuckReason::Destination) {
        row.error = row.error.as_ref().map(|error| complete(&for_outbox(error, &file.location.to_string())));
    }

    let is_shared = |row: &StuckSqloutboxRow| {
        let mut routes = configured.iter().flat_map(|outbox| &outbox.routes);
        routes.any(|(other, _)| other.takes(&row.namespace) && row.destination.as_deref() != Some(&*other.name))
    };
    Ok(rows
        .into_iter()
        .map(|row| StuckRow { database: database.to_owned(), is_shared: is_shared(&row), row })
        .collect())
}

/// Prints each row, and how to continue. With `is_bounded`, it prints the first ones and counts the rest.
pub(super) fn print(rows: &[StuckRow], is_bounded: bool, out: &mut BufferedStdout) -> Result<(), CommandError> {
    let entries = rows.iter().map(describe);
    let entries = if is_bounded { patterns::bounded(entries, patterns::JSON) } else { entries.collect() };
    entries.iter().try_for_each(|entry| out.line(entry))
}

fn describe(StuckRow { database, row, is_shared }: &StuckRow) -> String {
    let file = database.display().to_string();
    let state = match (row.reason, row.attempts) {
        // The attempts and the error are the dead letter's. The row itself has not failed.
        (StuckReason::Held, _) => "held behind a dead letter".to_owned(),
        (_, 0) => format!("stuck at row {}", row.seq),
        (_, attempts) => format!("stuck at row {} after {}", row.seq, output::count(attempts, "attempt")),
    };
    let error = row.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    let subject = match &row.destination {
        Some(destination) => output::outbox_prefix(&file, has_several_outboxes()) + destination,
        None => file.clone(),
    };
    let line = harmless(&format!("{subject}: table {} is {state}{error}", row.namespace));

    // `--namespace` skips the row at every destination of its table.
    let selection = match (&row.destination, row.position) {
        (Some(destination), Some(position)) if *is_shared => format!("{} {position}", quoted(destination)),
        _ => format!("--namespace={} --seq={}", quoted(&row.namespace), row.seq),
    };
    let hint = match row.reason {
        StuckReason::Rejected => format!("fix the cause, or make it a dead letter with `litepost skip {selection}`"),
        StuckReason::Lost => "see `litepost verify`".to_owned(),
        _ => return format!("\n{line}"),
    };
    format!("\n{line}\n  hint: {}", harmless(&complete(&for_outbox(&hint, &file))))
}
