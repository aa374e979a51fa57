//! `litepost blocked` and `litepost scheduled`: list the events that a relay has read and not delivered.

use clap::Args;
use litepost_relay::stores::Location;
use litepost_store::browse::{self, Position, Wait, Waiting};

use super::locate::time;
use crate::args::Where;
use crate::failure::Failure;
use crate::output::{self, Out, harmless};
use crate::{hands, report, store};

pub(crate) const BLOCKED: &str = "\
Examples:
  litepost blocked
  litepost blocked --destination shop.webhook --json

Lists the first event of each key that is failing, held or paused, in log order. EVENTS counts the
events that wait in that key. Pass SEQ to `where` or `skip`.";

pub(crate) const SCHEDULED: &str = "\
Examples:
  litepost scheduled
  litepost scheduled --destination shop.webhook --limit 10 --json

Lists events by their due time, once for each destination. An event appears when a relay has read
it. Pass SEQ to `where` or `cancel`.";

/// The arguments of both commands.
#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    place: Where,
    /// Filter by destination
    #[arg(long, value_name = "APP.NAME")]
    destination: Option<String>,
    /// Maximum number of results per outbox
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Lists the events that wait for this reason.
pub(crate) fn run(command: &List, wait: Wait) -> Result<(), Failure> {
    let destination = command.destination.as_deref();
    let files =
        destination.map_or_else(|| hands::files(&command.place), |name| hands::files_of(&command.place, name))?;
    let (mut rows, mut total) = (Vec::new(), 0);
    for location in &files {
        let first = Position::default();
        let page =
            store::read(location, |snapshot| browse::waiting(snapshot, wait, destination, &first, command.limit))?;
        total += page.total;
        rows.extend(page.rows.into_iter().map(|row| (location, row)));
    }
    if command.json {
        let document = |(location, row): &(&Location, Waiting)| {
            let mut document = serde_json::json!(row);
            document["database"] = location.to_string().into();
            document
        };
        return output::json(
            &serde_json::json!({ "events": rows.iter().map(document).collect::<Vec<_>>(), "total": total }),
        );
    }
    let mut out = Out::new();
    if rows.is_empty() {
        out.line(if wait == Wait::Blocked {
            "no blocked events"
        } else {
            "no scheduled events that a relay has read"
        })?;
    } else {
        out.line(table(&rows, wait, files.len() > 1))?;
    }
    out.flush()?;
    if usize::try_from(total).is_ok_and(|total| total > rows.len()) {
        report::say(&format!("showing {} of {total}; raise --limit to see more", rows.len()));
    }
    Ok(())
}

fn table(rows: &[(&Location, Waiting)], wait: Wait, names_outbox: bool) -> String {
    let mut table = match wait {
        Wait::Blocked => output::table(["SEQ", "DESTINATION", "TOPIC", "KEY", "STATE", "EVENTS", "TRIES", "ERROR"]),
        Wait::Scheduled => output::table(["SEQ", "DESTINATION", "TOPIC", "KEY", "DUE"]),
    };
    let optional = |text: Option<&str>| text.map_or_else(|| "-".into(), harmless);
    for (location, row) in rows {
        let seq = if names_outbox { format!("{location} {}", row.seq) } else { row.seq.to_string() };
        let mut cells = vec![seq, harmless(&row.destination), harmless(&row.topic), optional(row.key.as_deref())];
        if wait == Wait::Blocked {
            let error = optional(row.error.as_deref().or(row.error_code.as_deref()));
            cells.extend([row.state.clone(), row.events.to_string(), row.attempts.to_string(), error]);
        } else {
            cells.extend(row.next_attempt.map(|due| time(due.0)));
        }
        table.add_row(cells);
    }
    output::trimmed(&table)
}
