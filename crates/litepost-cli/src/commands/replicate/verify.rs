//! `--verify` and `--repair`: compares every row of the target with the source.

use litepost_core::{HintScope, hint};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::catalog::SkippedTable;
use litepost_replicate::{ReplicaComparison, TableComparison};
use serde::Serialize;

use super::follow::{print_note, print_warning};
use super::{ReplicateCommand, replication_of, totals};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, count, harmless};
use crate::report;

#[derive(Serialize)]
struct ComparisonReport {
    /// Whether every row was verified, before any repair.
    equal: bool,
    repaired: bool,
    /// The tables that are left out on purpose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ignored: Vec<SkippedTable>,
    #[serde(flatten)]
    comparison: ReplicaComparison,
}

/// The tables that differ from a source which a cutover has made read-only. Catching up does not correct them.
pub(super) fn find_diverged_tables(replica: &ConfiguredReplica) -> Result<Vec<TableComparison>, CommandError> {
    if !litepost_replicate::is_fenced(&replica.database, &replica.name)? {
        return Ok(Vec::new());
    }
    Ok(replication_of(replica)?.verify()?.tables.into_iter().filter(|table| !table.is_equal()).collect())
}

fn count_differing_rows(table: &TableComparison) -> u64 {
    table.missing + table.changed + table.extra
}

/// Whether a row differs, or a table that no copy will correct.
fn has_differences(comparison: &ReplicaComparison) -> bool {
    comparison.tables.iter().any(|table| count_differing_rows(table) > 0) || !comparison.is_repairable()
}

/// Compares each replica with its source, and repairs it if asked. Fails if a difference remains, or if some rows could
/// not be compared.
pub(super) fn run(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<(), CommandError> {
    let should_repair = command.repair && !command.dry_run;
    let compare = |replica: &ConfiguredReplica| {
        replication_of(replica)?.print_notes(print_note);
        replication_of(replica)?.print_warnings(print_warning);
        let comparison =
            if should_repair { replication_of(replica)?.repair() } else { replication_of(replica)?.verify() }?;

        // As notes, they are printed once for all files of a pattern.
        let ignored = replication_of(replica)?.ignored_tables()?;
        for SkippedTable { name, reason } in &ignored {
            replication_of(replica)?.note(&format!("table {name} is not compared, because {reason}"));
        }

        Ok(ComparisonReport {
            // Stricter than `is_equal`: no table was skipped, and no pending change is stalled.
            equal: comparison.is_verified(),
            repaired: should_repair && !comparison.is_equal(),
            ignored,
            comparison,
        })
    };

    // Among many sources, routine results are not printed but counted under the label.
    let is_routine = |report: &ComparisonReport| report.equal;
    let results =
        totals::run_and_summarise(command, replicas, compare, print_comparison, ("no differences", is_routine), scope)?;

    let no_difference_remains =
        results.iter().all(|replica| !has_differences(&replica.result.comparison) || replica.result.repaired);
    if no_difference_remains {
        let is_behind = |report: &ComparisonReport| {
            report.comparison.is_stalled || !(report.comparison.is_equal() || report.repaired)
        };
        let is_any_behind = results.iter().any(|replica| is_behind(&replica.result));
        let hint = if is_any_behind && is_any_fenced(replicas)? {
            // Catching up could copy a table again, over the application's writes.
            hint!("a cutover has begun; repeat it with --cutover")
        } else if is_any_behind {
            hint!(
                "the replica is copying, stopped, paused or failing; catch up with --until-idle, or see `litepost status`"
            )
        } else if results.iter().any(|replica| !replica.result.comparison.skipped.is_empty()) {
            hint!("to go on without a table, replicate with --exclude TABLE")
        } else {
            return Ok(());
        };
        report::error("not every row was verified", &hint.render(scope));
        return Err(CommandError::Finding);
    }

    let hint = if !results.iter().all(|replica| replica.result.comparison.is_repairable()) {
        "the application owns the target's tables since the cutover, so its writes are differences; if the cutover is \
         unfinished, --cutover --keep-target finishes it"
    } else if is_any_fenced(replicas)? {
        litepost_replicate::FENCED_DIFFERENCE_HINT
    } else {
        "run the command with --repair to correct it"
    };
    report::error("the target differs from the source", hint);
    Err(CommandError::Finding)
}

/// Whether a cutover has begun, so that the application may have written to a target.
fn is_any_fenced(replicas: &[ConfiguredReplica]) -> Result<bool, CommandError> {
    // Tables that many sources share have no cutover.
    for replica in replicas.iter().filter(|replica| replica.source.is_none()) {
        if litepost_replicate::is_fenced(&replica.database, &replica.name)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Prints the differences that `--keep-target` accepts.
pub(super) fn print_kept_differences(
    out: &mut BufferedStdout,
    name: &str,
    comparison: &ReplicaComparison,
) -> Result<(), CommandError> {
    let was_repaired = false;
    print_tables(out, comparison, was_repaired)?;

    let sum = |count_of: fn(&TableComparison) -> u64| comparison.tables.iter().map(count_of).sum::<u64>();
    out.line(format_args!(
        "{name}: the target keeps its rows: {} missing, {} changed, {} extra",
        sum(|table| table.missing),
        sum(|table| table.changed),
        sum(|table| table.extra)
    ))
}

/// Prints the tables that differ or were not compared.
fn print_tables(
    out: &mut BufferedStdout,
    comparison: &ReplicaComparison,
    was_repaired: bool,
) -> Result<(), CommandError> {
    let tables = &comparison.tables;
    for table in tables.iter().filter(|table| count_differing_rows(table) > 0) {
        let TableComparison { missing, changed, extra, .. } = table;
        out.line(format_args!("{}: {missing} missing, {changed} changed, {extra} extra", harmless(&table.name)))?;
        table.examples.iter().try_for_each(|example| out.line(format_args!("  {}", harmless(example))))?;
    }

    for table in tables.iter().filter(|table| table.needs_copy) {
        let state = match (was_repaired, table.is_cut_over) {
            (true, _) => "copied again",
            (false, true) => "not compared, because its definition has changed since the cutover",
            (false, false) => "not compared, because it must be copied first, as after a migration or VACUUM",
        };
        out.line(format_args!("{}: {state}", harmless(&table.name)))?;
    }
    for table in &comparison.skipped {
        out.line(format_args!("{}: not compared, because {}", harmless(&table.name), table.reason))?;
    }

    let pending_rows: u64 = tables.iter().map(|table| table.pending).sum();
    if pending_rows > 0 {
        let state = if comparison.is_stalled { "are not being applied" } else { "were applied meanwhile" };
        out.line(format_args!("{} not compared, because of changes that {state}", count(pending_rows, "row")))?;
    }
    Ok(())
}

/// Prints the tables that differ or were not compared, and then a line with the verdict.
fn print_comparison(out: &mut BufferedStdout, name: &str, report: &ComparisonReport) -> Result<(), CommandError> {
    print_tables(out, &report.comparison, report.repaired)?;

    let tables = &report.comparison.tables;
    let difference_count: u64 = tables.iter().map(count_differing_rows).sum();
    let differences_text = count(difference_count, "difference");
    let verdict = match (report.equal, report.repaired) {
        (true, _) => "no differences".to_owned(),
        (false, false) if difference_count == 0 => "incomplete comparison".to_owned(),
        (false, true) => format!("repaired {differences_text}"),
        (false, false) => differences_text,
    };

    let rows_text = count(tables.iter().map(|table| table.rows).sum::<u64>(), "row");
    let uncopied_count = tables.iter().filter(|table| table.needs_copy).count();
    let scope = format!(" in {} with {rows_text}", count(tables.len() - uncopied_count, "table"));
    if uncopied_count == 0 {
        return out.line(format_args!("{name}: {verdict}{scope}"));
    }
    let scope = if uncopied_count < tables.len() { &scope } else { "" };
    let state = if report.repaired { "copied again" } else { "not compared" };
    out.line(format_args!("{name}: {verdict}{scope}; {} {state}", count(uncopied_count, "table")))
}
