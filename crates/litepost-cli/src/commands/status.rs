//! `litepost status`: how far delivery is, for every destination, and the next step for each problem.
//!
//! Invariant: opens read-only, works beside a running relay, changes nothing.

mod patterns;
pub(super) mod stuck;
mod target;

use std::collections::HashSet;
use std::path::Path;

use clap::Args;
use litepost::sqloutbox::StuckReason;
use litepost_relay::config::Purpose;
use litepost_relay::stores::Location;
use litepost_replicate::changes::Lack;
use litepost_store::status::{Condition, Growth};

use self::patterns::Unread;
use self::stuck::StuckRow;
use super::import::unimported::{self, Unimported};
use crate::args::{Secret, Where, accept_pattern};
use crate::capture::{self, Incomplete};
use crate::failure::Failure;
use crate::output::{self, Out};
use crate::report;
use crate::standing::{self, OutboxRow, Row, Unserved};
use crate::unrouted::{self, SetAside};

const EXAMPLES: &str = "\
Examples:
  litepost status                          all configured destinations
  litepost status --config litepost.toml --json
  litepost status --database shop.db       all destinations registered in the file
  litepost status --database 'tenants/*.db'
  litepost status --target postgres://host/db

States: delivering, retrying (a rejected event will be retried), unavailable (the relay cannot use
the destination or the outbox), no relay running, paused, partly paused (a topic or key), stopped
(needs an operator).

In JSON, `condition` holds this value. `state` holds the circuit breaker's: new, closed, open,
half_open or stalled. `problems` lists each problem with its cause and next step.";

/// Show how far delivery is.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
#[command(mut_args = accept_pattern)]
pub(crate) struct Status {
    #[command(flatten)]
    place: Where,
    /// List the sources that replicate into this PostgreSQL database, and when each last wrote to it
    #[arg(long, value_name = "URL", conflicts_with_all = ["database", "db_dir", "config"])]
    target: Option<Secret>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Shows it.
pub(crate) fn run(command: &Status) -> Result<(), Failure> {
    if let Some(url) = &command.target {
        return target::run(&url.0, command.json);
    }
    let mut place = command.place.load_as_sqloutbox(Purpose::Look)?;
    let unread = Unread::take(&mut place)?;
    let mut skipped = place.skip_unusable();
    let (mut rows, failures) = standing::look_at_readable(&place);
    skipped |= unread.add_to(&mut rows);
    let has_failed = |path: &Path| failures.iter().any(|(failed, _)| failed.name() == path);
    let mut files = place.files();
    files.retain(|location| !has_failed(location.name()));
    if files.is_empty() && !failures.is_empty() {
        return report_all(failures);
    }
    // Their zeros would be untrue.
    for outbox in place.outboxes().iter().filter(|outbox| has_failed(&outbox.path)) {
        rows.retain(|row| row.app != outbox.app || !row.outboxes.is_empty());
    }
    let (unserved, aside) = (standing::unserved_files(&place, &files)?, unrouted::look(&place, &files)?);
    let stuck = stuck::find(&place, |path| !has_failed(path))?;
    let unimported: Vec<Unimported> = files.iter().flat_map(unimported::find).collect();
    let capture: Vec<Incomplete> = files.iter().flat_map(capture::incomplete).collect();
    for lost in stuck.iter().filter(|stuck| stuck.row.reason == StuckReason::Lost) {
        let database = lost.database.display().to_string();
        for row in rows.iter_mut().filter(|row| row.outboxes.iter().any(|outbox| outbox.database == database)) {
            row.condition = Some(Condition::Stopped);
        }
    }
    if command.json {
        let mut all = serde_json::json!({ "destinations": rows });
        if !unserved.is_empty() {
            all["unserved"] = serde_json::json!(unserved);
        }
        if !aside.is_empty() {
            all["set_aside"] = serde_json::json!(aside);
        }
        if !stuck.is_empty() {
            all["stuck"] = serde_json::json!(stuck);
        }
        if !unimported.is_empty() {
            all["unimported"] = serde_json::json!(unimported);
        }
        let (gaps, unfinished): (Vec<_>, Vec<_>) = capture.iter().partition(|table| table.lack == Lack::Gap);
        for (key, tables) in [("unfinished_capture", unfinished), ("capture_gaps", gaps)] {
            if !tables.is_empty() {
                all[key] = serde_json::json!(tables);
            }
        }
        output::json(&all)?;
    } else {
        standing::find_holds(&mut rows)?;
        tell(&rows, &unserved, &aside, &stuck, &unimported, &capture)?;
    }
    for path in place.unreadable() {
        report::error(&format!("{} cannot be read", path.display()), "see `litepost verify`");
    }
    report_all(failures)?;
    if place.unreadable().is_empty() && !skipped { Ok(()) } else { Err(Failure::Finding) }
}

/// Returns the last failure, and shows the others.
fn report_all(mut failures: Vec<(Location, Failure)>) -> Result<(), Failure> {
    let last = failures.pop();
    for (_, failure) in &failures {
        report::failure(failure);
    }
    last.map_or(Ok(()), |(_, failure)| Err(failure))
}

fn tell(
    rows: &[Row],
    unserved: &[Unserved],
    aside: &[SetAside],
    stuck: &[StuckRow],
    unimported: &[Unimported],
    capture: &[Incomplete],
) -> Result<(), Failure> {
    let mut out = Out::new();
    if rows.is_empty() {
        out.line("no destinations: no relay has run on this outbox yet, or the configuration names none")?;
    } else {
        table(rows, &mut out)?;
    }
    stuck::print(stuck, &mut out)?;
    for Unserved { database, events } in unserved {
        out.line(format_args!(
            "{database}: {} no destination yet; configure one and start `litepost run`",
            output::agreeing(events, "event has", "events have")
        ))?;
    }
    for SetAside { database, summary, unrouted } in aside {
        if summary.cancelled > 0 {
            out.line(format_args!(
                "\n{database}: {} cancelled so far",
                output::count(summary.cancelled, "scheduled event")
            ))?;
        }
        for (found, hint) in unrouted {
            out.line(format_args!("\n{database}: {found}; {}", crate::hints::complete(hint)))?;
        }
    }
    for table in unimported {
        out.line(format_args!("\n{}", table.line()))?;
    }
    for Incomplete { database, summary, next_step, .. } in capture {
        out.line(format_args!("\n{database}: {}; {next_step}", output::harmless(summary)))?;
    }
    out.flush()
}

fn table(rows: &[Row], out: &mut Out) -> Result<(), Failure> {
    let mut table = output::table(["DESTINATION", "STATE", "PENDING", "OLDEST", "BLOCKED", "DEAD", "DELIVERED"]);
    for row in rows {
        table.add_row([
            format!("{}.{}", row.app, row.name),
            row.label().to_owned(),
            row.pending.to_string(),
            row.oldest_age_ms.map_or_else(|| "-".into(), output::age),
            row.blocked_keys.to_string(),
            row.dead.to_string(),
            row.delivered.to_string(),
        ]);
    }
    out.line(output::trimmed(&table))?;
    crate::replicas::table(rows, out)?;
    let mut files: Vec<&OutboxRow> = rows.iter().flat_map(|row| &row.outboxes).collect();
    files.sort_by_key(|file| &file.database);
    files.dedup_by_key(|file| &file.database);
    if !files.is_empty() {
        let has_file = files.iter().any(|file| file.location.file().is_some());
        let mut table = if has_file {
            output::table(["OUTBOX", "EVENTS KEPT", "FILE", "FREE PAGES", "WAL"])
        } else {
            output::table(["OUTBOX", "EVENTS KEPT", "SIZE"])
        };
        let many = rows.iter().filter(|row| row.sources.len() > 1);
        let sources: HashSet<&str> = many.flat_map(|row| &row.sources).map(|source| &*source.database).collect();
        let (sources, others): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| sources.contains(&*file.database));
        for group in others.chunks(1).chain(sources.chunks(usize::MAX)) {
            let name = if let [file] = group { file.database.clone() } else { output::count(group.len(), "source") };
            let sum = |of: fn(&Growth) -> i64| group.iter().map(|file| of(&file.growth)).sum::<i64>();
            let sizes = [sum(|file| file.file_bytes), sum(|file| file.free_bytes), sum(|file| file.wal_bytes)]
                .map(output::size);
            let sizes = sizes.into_iter().take(if has_file { 3 } else { 1 });
            table.add_row([name, sum(|file| file.log_rows).to_string()].into_iter().chain(sizes).collect::<Vec<_>>());
        }
        out.line(format_args!("\n{}", output::trimmed(&table)))?;
    }
    for row in rows {
        for (at, finding) in row.findings.iter().enumerate() {
            let line = output::harmless(&crate::hints::complete(&format!("{}: {finding}", row.full_name())));
            out.line(format_args!("{}{line}", if at == 0 { "\n" } else { "" }))?;
        }
    }
    Ok(())
}
