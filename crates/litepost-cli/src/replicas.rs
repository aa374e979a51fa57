//! Reports the replicas of an outbox file. Called by `status`, `doctor` and `replicate`. Invariant: only reads.

use std::path::Path;

use litepost::connection::{self, AccessMode};
use litepost::incarnation::{self, CopyStatus};
use litepost_core::{Hint, hint};
use litepost_relay::replica::{self, ReplicaProgress};
use litepost_relay::stores::OutboxLocation;
use litepost_store::status::DestinationCondition;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::status_rows::{StatusRow, sources};
use crate::store;

/// What to do about one of many sources that is a copy of another file.
pub(crate) fn adopt_source_hint() -> Hint {
    hint!(
        "run `litepost adopt`; the file's rows then replace any that the target has under its source name, \
         so a clone needs a name of its own"
    )
}

/// Whether a file is a copy that has not been adopted.
pub(crate) fn is_copy(file: &Path) -> bool {
    connection::open(file, AccessMode::ReadOnly)
        .and_then(|connection| incarnation::marked(&connection, file))
        .is_ok_and(|status| status == CopyStatus::Copy)
}

/// The replicas whose triggers write to the log while no relay reads it for them.
pub(crate) fn find_unconsumed(database: &OutboxLocation) -> Vec<ReplicaProgress> {
    let mut replicas = database.file().and_then(|path| replica::progress(path).ok()).unwrap_or_default();
    replicas.retain(|replica| !is_cut_over(database, replica));

    if !replicas.is_empty()
        && let Ok(file_status) = store::status(database)
    {
        let served_destinations =
            file_status.destinations.iter().filter(|status| status.condition != DestinationCondition::NoRelayRunning);
        replicas.retain(|replica| served_destinations.clone().all(|status| status.destination != replica.destination));
    }
    replicas
}

/// Whether a cutover has made the replica's tables read-only, so that its triggers log nothing.
pub(crate) fn is_cut_over(database: &OutboxLocation, replica: &ReplicaProgress) -> bool {
    database.file().is_some_and(|path| litepost_replicate::is_fenced(path, &replica.destination).unwrap_or(false))
}

/// Warns that removing a replica that was cut over leaves the target unprotected.
pub(crate) fn warn_of_lifted_fence(name: &str) {
    let name = harmless(name);
    crate::report::say(&format!(
        "warning: without {name}, only litepost's tables in the target keep --overwrite from deleting what was written there since the cutover; \
         delete any service or configuration that has that option"
    ));
}

/// What to do about a replica that is not running.
pub(crate) fn restart_or_remove_hint(database: &Path, name: &str) -> Hint {
    hint!("start it again, or end it with {}", remove_command(database, name))
}

/// The command that removes a replica.
fn remove_command(database: &Path, name: &str) -> Hint {
    hint!("`litepost replicate {} --name {name} --remove`", database.display())
}

/// The first few of `names`, and how many more there are.
pub(crate) fn abbreviate_list(names: &[impl AsRef<str>]) -> String {
    const MAX_LISTED: usize = 5;
    let listed_names = harmless(&names.iter().take(MAX_LISTED).map(AsRef::as_ref).collect::<Vec<_>>().join(", "));
    if names.len() > MAX_LISTED {
        format!("{listed_names} and {} more", names.len() - MAX_LISTED)
    } else {
        listed_names
    }
}

/// Prints a table of the rows that are replicas, if there are any, then their sources' totals and skipped tables.
pub(crate) fn print_table(rows: &[StatusRow], out: &mut BufferedStdout) -> Result<(), CommandError> {
    let mut table = output::table(["REPLICA", "PHASE", "TABLES", "ROWS COPIED", "LAG"]);
    for (row, replica) in rows.iter().filter_map(|row| Some((row, row.replica.as_ref()?))) {
        let format_progress =
            |done: String, total: String| if replica.copying { format!("{done} of {total}") } else { total };
        table.add_row([
            harmless(&replica.destination),
            row.phase.to_owned(),
            format_progress(replica.tables_copied.to_string(), replica.tables.to_string()),
            format_progress(replica.rows_copied.to_string(), replica.rows_total.to_string()),
            output::age(replica.lag_ms),
        ]);
    }
    if !table.is_empty() {
        out.line(format_args!("\n{}", output::trimmed(&table)))?;
    }

    for row in rows.iter().filter(|row| !row.sources.is_empty()) {
        out.line(harmless(&format!("{}: {}", row.full_name(), sources::describe_totals(&row.sources))))?;
    }

    for replica in rows.iter().filter_map(|row| row.replica.as_ref()) {
        for table in &replica.skipped {
            let line = format!("{} does not follow table {}: {}", replica.destination, table.name, table.reason);
            out.line(harmless(&line))?;
        }
    }
    Ok(())
}
