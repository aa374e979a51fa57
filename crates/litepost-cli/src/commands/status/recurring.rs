//! The configured recurring events, and when each occurs next.

use litepost_relay::config::OutboxFile;
use litepost_relay::recurring::{RecurringStatus, rfc_3339};
use litepost_store::clock;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::places::OutboxSelection;
use crate::store::ReadOnlyStore;

/// Those of the app that `outbox` belongs to.
pub(super) fn of(
    place: &OutboxSelection,
    file: &ReadOnlyStore,
    outbox: Option<&OutboxFile>,
) -> Result<Vec<RecurringStatus>, CommandError> {
    let (OutboxSelection::Config(config), Some(outbox)) = (place, outbox) else { return Ok(Vec::new()) };
    let (now, mut rows) = (clock::wall(), Vec::new());
    for recurring in config.apps.iter().filter(|app| app.name == outbox.app).flat_map(|app| &app.recurring) {
        let outlook = match file.location.exists().then(|| file.read(|snapshot| recurring.outlook(Some(snapshot), now)))
        {
            None | Some(Err(litepost::StoreError::NotMigrated)) => recurring.outlook(None, now),
            Some(outlook) => outlook,
        };
        rows.push(outlook.map_err(|error| file.failure(error))?);
    }
    Ok(rows)
}

pub(super) fn print(rows: &[RecurringStatus], out: &mut BufferedStdout) -> Result<(), CommandError> {
    if rows.is_empty() {
        return Ok(());
    }
    let (mut table, now) = (output::table(["RECURRING", "CRON", "TIME ZONE", "NEXT"]), clock::wall());
    for RecurringStatus { app, name, cron, time_zone, enabled, next_at, .. } in rows {
        let next = next_at.map(|at| rfc_3339(at) + if at <= now { " (due)" } else { "" });
        let next = if *enabled { next } else { Some("disabled".into()) };
        table.add_row([format!("{app}.{name}"), cron.clone(), time_zone.clone(), next.unwrap_or_else(|| "-".into())]);
    }
    out.line(format_args!("\n{}", output::trimmed(&table)))?;
    let mut notes = String::new();
    for RecurringStatus { app, name, last_at, waiting_for, warning, .. } in rows {
        let last = last_at.map(|at| format!("the last occurrence was {}", rfc_3339(at)));
        let wait =
            waiting_for.as_ref().map(|last| format!("waits until {} has settled event {}", last.destination, last.seq));
        notes.extend(last.iter().chain(&wait).chain(warning).map(|note| format!("\n{app}.{name}: {note}")));
    }
    if notes.is_empty() { Ok(()) } else { out.line(format_args!("{notes}")) }
}
