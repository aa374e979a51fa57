//! `--dry-run`: prints what a start would do on both sides, and every problem that it would meet. Changes nothing.

use std::cell::Cell;

use litepost::connection::{self, AccessMode};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::destination::CompatibilityProblem;
use litepost_replicate::{Error, ReplicationPlan};
use serde::Serialize;

use super::follow::warn_of_locks;
use super::{ReplicateCommand, operations, statements, totals};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, count, harmless};
use crate::report;

#[derive(Serialize)]
struct DryRunReport {
    /// `None` if the problems prevent a start.
    #[serde(flatten)]
    plan: Option<ReplicationPlan>,
    problems: Vec<CompatibilityProblem>,
}

pub(super) fn run(command: &ReplicateCommand, replicas: &[ConfiguredReplica]) -> Result<(), CommandError> {
    // Of many sources, the first shows the plan.
    let has_shown = Cell::new(false);
    let is_plain = |found: &DryRunReport| has_shown.replace(true) && found.problems.is_empty();
    let results = totals::each(command, replicas, examine, show, ("no problems", is_plain))?;

    // One warning stands for all files of a pattern.
    for files in replicas.chunk_by(|one, next| one.name == next.name) {
        warn_of_locks(&files.iter().find(|file| lacks_wal(file)).unwrap_or(&files[0]).database)?;
    }

    let problems = results.iter().flat_map(|named| &named.result.problems);
    match problems.filter(|problem| problem.stops_replication).count() {
        0 => Ok(()),
        stops => {
            report::error(
                &format!("{} would stop replication", count(stops, "problem")),
                "use the option that a problem names, correct the rows, or give the column another type",
            );
            Err(CommandError::Finding)
        }
    }
}

fn lacks_wal(replica: &ConfiguredReplica) -> bool {
    connection::open(&replica.database, AccessMode::ReadOnly)
        .is_ok_and(|file| connection::journal_mode(&file).is_ok_and(|mode| mode != "wal"))
}

fn examine(replica: &ConfiguredReplica) -> Result<DryRunReport, CommandError> {
    let problems = operations(replica)?.scan()?;
    let plan = match operations(replica)?.plan() {
        Err(Error::Refused { message, .. }) if problems.iter().any(|known| known.reason.starts_with(&message)) => None,
        plan => Some(plan?),
    };
    Ok(DryRunReport { plan, problems })
}

fn show(out: &mut BufferedStdout, name: &str, found: &DryRunReport) -> Result<(), CommandError> {
    match &found.plan {
        Some(plan) => show_plan(out, name, plan)?,
        None => out.line(format_args!("{name} cannot start (nothing was changed):"))?,
    }
    for CompatibilityProblem { table, column, rows, reason, example, stops_replication, .. } in &found.problems {
        let label = if *stops_replication { "problem" } else { "warning" };
        let place = match (table.is_empty(), *rows) {
            (true, _) => String::new(),
            (false, 0) => format!("{table}: "),
            (false, _) => format!("{table}.{column}, {}: ", count(*rows, "row")),
        };
        out.line(format_args!("  {label}: {}", harmless(&format!("{place}{reason}"))))?;
        example.iter().try_for_each(|example| out.line(format_args!("    for example {}", harmless(example))))?;
    }
    Ok(())
}

fn show_plan(out: &mut BufferedStdout, name: &str, plan: &ReplicationPlan) -> Result<(), CommandError> {
    out.line(format_args!("{name} would replicate {} (nothing was changed):", count(plan.tables.len(), "table")))?;
    if plan.migrates_outbox {
        out.line("  create or upgrade litepost's tables in the source")?;
    }
    for table in &plan.tables {
        let (rows, triggers) = (count(table.rows, "row"), count(table.triggers, "trigger"));
        let copy = if table.copy { format!("copy {rows}") } else { "already copied".to_owned() };
        out.line(format_args!("  {}: {copy}, {triggers}", harmless(&table.name)))?;
    }
    for skipped in &plan.skipped {
        out.line(format_args!("  skip {}: {}", harmless(&skipped.name), skipped.reason))?;
    }
    if !plan.statements.is_empty() {
        out.line("  in the target:")?;
        statements(out, &plan.statements)?;
    }
    plan.notes.iter().try_for_each(|note| out.line(format_args!("  note: {}", harmless(note))))
}
