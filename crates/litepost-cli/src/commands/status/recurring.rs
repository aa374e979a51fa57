//! The configured recurring events, and when each occurs next.

use litepost_relay::config::OutboxFile;
use litepost_relay::recurring::{RecurringStatus, rfc_3339};
use litepost_store::clock;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::places::OutboxSelection;
use crate::store::ReadOnlyStore;

/// The status of each recurring event of the app that `outbox` belongs to. Empty without a configuration.
pub(super) fn read_statuses(
    selection: &OutboxSelection,
    file: &ReadOnlyStore,
    outbox: Option<&OutboxFile>,
) -> Result<Vec<RecurringStatus>, CommandError> {
    let (Some(config), Some(outbox)) = (selection.config(), outbox) else { return Ok(Vec::new()) };

    let now = clock::wall();
    let mut statuses = Vec::new();
    for recurring in config.apps.iter().filter(|app| app.name == outbox.app).flat_map(|app| &app.recurring) {
        let stored_status =
            file.location.exists().then(|| file.read(|snapshot| recurring.outlook(Some(snapshot), now)));
        let status = match stored_status {
            // Without an outbox, the next occurrence follows from the schedule alone.
            None => recurring.outlook(None, now),
            Some(Err(error)) if error.is_not_migrated() => recurring.outlook(None, now),
            Some(status) => status,
        };
        statuses.push(status.map_err(|error| file.failure(error))?);
    }
    Ok(statuses)
}

/// Prints a table of the next occurrences, followed by notes on each event. Prints nothing if there are none.
pub(super) fn print_statuses(statuses: &[RecurringStatus], out: &mut BufferedStdout) -> Result<(), CommandError> {
    if statuses.is_empty() {
        return Ok(());
    }

    let mut table = output::table(["RECURRING", "CRON", "TIME ZONE", "NEXT"]);
    let now = clock::wall();
    for RecurringStatus { app, name, cron, time_zone, enabled, next_at, .. } in statuses {
        let next_cell = next_at.map(|time| rfc_3339(time) + if time <= now { " (due)" } else { "" });
        let next_cell = if *enabled { next_cell } else { Some("disabled".into()) };
        table.add_row([
            format!("{app}.{name}"),
            cron.clone(),
            time_zone.clone(),
            next_cell.unwrap_or_else(|| "-".into()),
        ]);
    }
    out.line(format_args!("\n{}", output::trimmed(&table)))?;

    let mut notes = String::new();
    for RecurringStatus { app, name, last_at, waiting_for, warning, .. } in statuses {
        let last_note = last_at.map(|time| format!("the last occurrence was {}", rfc_3339(time)));
        let wait_note = waiting_for
            .as_ref()
            .map(|event| format!("waits until {} has settled event {}", event.destination, event.seq));
        notes.extend(last_note.iter().chain(&wait_note).chain(warning).map(|note| format!("\n{app}.{name}: {note}")));
    }
    if notes.is_empty() { Ok(()) } else { out.line(format_args!("{notes}")) }
}
