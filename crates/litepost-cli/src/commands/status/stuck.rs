//! The stuck tables in `litepost status`, with the numbers that `skip --namespace --seq` takes.

use std::path::{Path, PathBuf};

use litepost::sqloutbox::{self, StuckReason, StuckSqloutboxRow};
use litepost_relay::config::OutboxFile;
use serde::Serialize;

use crate::failure::CommandError;
use crate::hints::{complete, quoted};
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
    let rows = sqloutbox::stuck(connection, &stem.to_string_lossy()).map_err(|error| file.failure(error))?;
    Ok(rows.into_iter().map(|row| StuckRow { database: database.to_owned(), row }).collect())
}

/// Prints each row, and how to continue.
pub(super) fn print(rows: &[StuckRow], out: &mut BufferedStdout) -> Result<(), CommandError> {
    for StuckRow { database, row } in rows {
        let file = database.display().to_string();
        let attempts = match row.attempts {
            0 => String::new(),
            attempts => format!(" after {}", output::count(attempts, "attempt")),
        };
        let error = row.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        let place = row.destination.as_ref().unwrap_or(&file);
        let line = format!("{place}: table {} is stuck at row {}{attempts}{error}", row.namespace, row.seq);
        out.line(format_args!("\n{}", harmless(&line)))?;
        let hint = match row.reason {
            StuckReason::Rejected => complete(&format!(
                "fix the cause, or make it a dead letter with `litepost skip --namespace={} --seq={}`",
                quoted(&row.namespace),
                row.seq
            )),
            StuckReason::Lost => complete("see `litepost verify`"),
            _ => continue,
        };
        out.line(format_args!("  hint: {}", harmless(&hint)))?;
    }
    Ok(())
}
