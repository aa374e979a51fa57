//! `--dry-run`: prints what a start would do on both sides, and every problem that it would meet. Changes nothing.

use std::cell::Cell;

use litepost::connection::{self, AccessMode};
use litepost_core::HintScope;
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::destination::{CompatibilityProblem, TimeExample};
use litepost_replicate::{Error, ReplicationPlan};
use serde::Serialize;

use super::follow::warn_of_locks;
use super::{ReplicateCommand, print_statements, replication_of, totals};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, count, harmless};
use crate::report;

#[derive(Serialize)]
struct DryRunReport {
    /// `None` if the problems prevent a start.
    #[serde(flatten)]
    plan: Option<ReplicationPlan>,
    problems: Vec<CompatibilityProblem>,
    /// One for each column whose numbers become times.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    times: Vec<TimeExample>,
}

/// Prints each replica's plan and problems, and fails if a problem would stop replication.
pub(super) fn run(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<(), CommandError> {
    // Of many sources, the first shows the plan. The others are printed only if they have problems.
    let has_shown_plan = Cell::new(false);
    let is_only_counted = |dry_run: &DryRunReport| {
        let is_first = !has_shown_plan.replace(true);
        !is_first && dry_run.problems.is_empty()
    };
    let count_label = "no problems";
    let results = totals::run_and_summarise(
        command,
        replicas,
        plan_replica,
        print_dry_run,
        (count_label, is_only_counted),
        scope,
    )?;

    // Warn of lock conflicts once per replica. Among a pattern's files, prefer one without WAL, where they are worst.
    for files in replicas.chunk_by(|previous, next| previous.name == next.name) {
        let example_file = files.iter().find(|file| lacks_wal(file)).unwrap_or(&files[0]);
        warn_of_locks(&example_file.database)?;
    }

    let problems = results.iter().flat_map(|replica| &replica.result.problems);
    match problems.filter(|problem| problem.stops_replication).count() {
        0 => Ok(()),
        fatal_count => {
            report::error(
                &format!("{} would stop replication", count(fatal_count, "problem")),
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

/// Scans the source for problems and plans a start. A refusal that is among those problems only leaves the plan out.
fn plan_replica(replica: &ConfiguredReplica) -> Result<DryRunReport, CommandError> {
    let (problems, times) = replication_of(replica)?.scan_with_time_examples()?;
    let plan = match replication_of(replica)?.plan() {
        Err(Error::Refused { message, .. }) if problems.iter().any(|problem| problem.reason.starts_with(&message)) => {
            None
        }
        plan => Some(plan?),
    };
    Ok(DryRunReport { plan, problems, times })
}

fn print_dry_run(out: &mut BufferedStdout, name: &str, dry_run: &DryRunReport) -> Result<(), CommandError> {
    match &dry_run.plan {
        Some(plan) => print_plan(out, name, plan)?,
        None => out.line(format_args!("{name} cannot start (nothing was changed):"))?,
    }

    for TimeExample { table, column, unit, value, time, .. } in &dry_run.times {
        let example = format!("{table}.{column}: {value} becomes {time}, with the unit {unit}");
        out.line(format_args!("  time: {}", harmless(&example)))?;
    }

    for CompatibilityProblem { table, column, rows, reason, example, stops_replication, .. } in &dry_run.problems {
        let label = if *stops_replication { "problem" } else { "warning" };
        // A problem concerns the whole replica, one table, or a column's values in some rows.
        let location = match (table.is_empty(), *rows) {
            (true, _) => String::new(),
            (false, 0) => format!("{table}: "),
            (false, _) => format!("{table}.{column}, {}: ", count(*rows, "row")),
        };
        out.line(format_args!("  {label}: {}", harmless(&format!("{location}{reason}"))))?;
        example.iter().try_for_each(|example| out.line(format_args!("    for example {}", harmless(example))))?;
    }
    Ok(())
}

fn print_plan(out: &mut BufferedStdout, name: &str, plan: &ReplicationPlan) -> Result<(), CommandError> {
    out.line(format_args!("{name} would replicate {} (nothing was changed):", count(plan.tables.len(), "table")))?;
    if plan.migrates_outbox {
        out.line("  create litepost's tables in the source")?;
    }

    for table in &plan.tables {
        let rows = count(table.rows, "row");
        let triggers = count(table.triggers, "trigger");
        let copy_step = if table.copy { format!("copy {rows}") } else { "already copied".to_owned() };
        out.line(format_args!("  {}: {copy_step}, {triggers}", harmless(&table.name)))?;
    }
    for skipped in &plan.skipped {
        out.line(format_args!("  skip {}: {}", harmless(&skipped.name), skipped.reason))?;
    }

    if !plan.statements.is_empty() {
        out.line("  in the target:")?;
        print_statements(out, &plan.statements)?;
    }
    plan.notes.iter().try_for_each(|note| out.line(format_args!("  note: {}", harmless(note))))
}
