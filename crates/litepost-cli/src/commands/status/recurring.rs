//! The configured recurring events, and when each occurs next.

use litepost_relay::config::OutboxFile;
use litepost_relay::recurring::{Outlook, rfc_3339};
use litepost_store::clock;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::{self, Out};
use crate::places::Place;
use crate::store::ReadOnly;

#[derive(Serialize)]
pub(super) struct RecurringRow {
    app: String,
    #[serde(flatten)]
    outlook: Outlook,
}

/// Those of the app that `outbox` belongs to.
pub(super) fn of(place: &Place, file: &ReadOnly, outbox: Option<&OutboxFile>) -> Result<Vec<RecurringRow>, Failure> {
    let (Place::Config(config), Some(outbox)) = (place, outbox) else { return Ok(Vec::new()) };
    let (now, mut rows) = (clock::wall(), Vec::new());
    for recurring in config.apps.iter().filter(|app| app.name == outbox.app).flat_map(|app| &app.recurring) {
        let outlook = match file.location.exists().then(|| file.read(|snapshot| recurring.outlook(Some(snapshot), now)))
        {
            None | Some(Err(litepost::StoreError::NotMigrated)) => recurring.outlook(None, now),
            Some(outlook) => outlook,
        };
        rows.push(RecurringRow { app: outbox.app.clone(), outlook: outlook.map_err(|error| file.failure(error))? });
    }
    Ok(rows)
}

pub(super) fn print(rows: &[RecurringRow], out: &mut Out) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let (mut table, now) = (output::table(["RECURRING", "CRON", "TIME ZONE", "NEXT"]), clock::wall());
    for RecurringRow { app, outlook: Outlook { name, cron, time_zone, next_at, .. } } in rows {
        let next = next_at.map(|at| rfc_3339(at) + if at <= now { " (due)" } else { "" });
        table.add_row([format!("{app}.{name}"), cron.clone(), time_zone.clone(), next.unwrap_or_else(|| "-".into())]);
    }
    out.line(format_args!("\n{}", output::trimmed(&table)))?;
    let mut warnings = rows.iter().filter_map(|row| Some((&row.app, &row.outlook.name, row.outlook.warning.as_ref()?)));
    warnings.try_for_each(|(app, name, warning)| out.line(format_args!("\n{app}.{name}: {warning}")))
}
