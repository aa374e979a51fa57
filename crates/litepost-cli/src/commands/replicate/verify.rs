//! `--verify` and `--repair`: compares every row of the target with the source.

use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::catalog::SkippedTable;
use litepost_replicate::{ReplicaComparison, TableComparison};
use serde::Serialize;

use super::follow::print_note;
use super::{ReplicateCommand, operations, totals};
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
pub(super) fn diverged(replica: &ConfiguredReplica) -> Result<Vec<TableComparison>, CommandError> {
    if !litepost_replicate::is_fenced(&replica.database, &replica.name)? {
        return Ok(Vec::new());
    }
    Ok(operations(replica)?.verify()?.tables.into_iter().filter(|table| !table.is_equal()).collect())
}

fn differing(table: &TableComparison) -> u64 {
    table.missing + table.changed + table.extra
}

/// Whether a row differs, or a table that no copy will correct.
fn has_differences(comparison: &ReplicaComparison) -> bool {
    comparison.tables.iter().any(|table| differing(table) > 0) || !comparison.is_repairable()
}

pub(super) fn run(command: &ReplicateCommand, replicas: &[ConfiguredReplica]) -> Result<(), CommandError> {
    let repairs = command.repair && !command.dry_run;
    let compare = |replica: &ConfiguredReplica| {
        operations(replica)?.print_notes(print_note);
        let comparison = if repairs { operations(replica)?.repair() } else { operations(replica)?.verify() }?;

        // As notes, they are printed once for all files of a pattern.
        let ignored = operations(replica)?.ignored_tables()?;
        for SkippedTable { name, reason } in &ignored {
            operations(replica)?.note(&format!("table {name} is not compared, because {reason}"));
        }

        Ok(ComparisonReport {
            equal: comparison.is_verified(),
            repaired: repairs && !comparison.is_equal(),
            ignored,
            comparison,
        })
    };
    let results = totals::each(command, replicas, compare, show, ("no differences", |found| found.equal))?;
    if results.iter().all(|named| !has_differences(&named.result.comparison) || named.result.repaired) {
        let is_behind =
            |found: &ComparisonReport| found.comparison.is_stalled || !(found.comparison.is_equal() || found.repaired);
        let hint = if results.iter().any(|named| is_behind(&named.result)) {
            "the replica is copying, stopped, paused or failing; catch up with --until-idle, or see `litepost status`"
        } else if results.iter().any(|named| !named.result.comparison.skipped.is_empty()) {
            "to go on without a table, replicate with --exclude TABLE"
        } else {
            return Ok(());
        };
        report::error("not every row was verified", hint);
        return Err(CommandError::Finding);
    }
    let hint = if results.iter().all(|named| named.result.comparison.is_repairable()) {
        "run the command with --repair to correct it"
    } else {
        "the application owns the target's tables since the cutover, so its writes are differences"
    };
    report::error("the target differs from the source", hint);
    Err(CommandError::Finding)
}

fn show(out: &mut BufferedStdout, name: &str, compared: &ComparisonReport) -> Result<(), CommandError> {
    let tables = &compared.comparison.tables;
    for table in tables.iter().filter(|table| differing(table) > 0) {
        let (missing, changed, extra) = (table.missing, table.changed, table.extra);
        out.line(format_args!("{}: {missing} missing, {changed} changed, {extra} extra", harmless(&table.name)))?;
        table.examples.iter().try_for_each(|example| out.line(format_args!("  {}", harmless(example))))?;
    }
    for table in tables.iter().filter(|table| table.needs_copy) {
        let state = match (compared.repaired, table.is_cut_over) {
            (true, _) => "copied again",
            (false, true) => "not compared, because its definition has changed since the cutover",
            (false, false) => "not compared, because it must be copied first, as after a migration or VACUUM",
        };
        out.line(format_args!("{}: {state}", harmless(&table.name)))?;
    }
    for table in &compared.comparison.skipped {
        out.line(format_args!("{}: not compared, because {}", harmless(&table.name), table.reason))?;
    }
    let pending: u64 = tables.iter().map(|table| table.pending).sum();
    if pending > 0 {
        let state = if compared.comparison.is_stalled { "are not being applied" } else { "were applied meanwhile" };
        out.line(format_args!("{} not compared, because of changes that {state}", count(pending, "row")))?;
    }
    let differences: u64 = tables.iter().map(differing).sum();
    let different = count(differences, "difference");
    let verdict = match (compared.equal, compared.repaired) {
        (true, _) => "no differences".to_owned(),
        (false, false) if differences == 0 => "incomplete comparison".to_owned(),
        (false, true) => format!("repaired {different}"),
        (false, false) => different,
    };
    let rows = count(tables.iter().map(|table| table.rows).sum::<u64>(), "row");
    let uncopied = tables.iter().filter(|table| table.needs_copy).count();
    let scope = format!(" in {} with {rows}", count(tables.len() - uncopied, "table"));
    if uncopied == 0 {
        return out.line(format_args!("{name}: {verdict}{scope}"));
    }
    let scope = if uncopied < tables.len() { &scope } else { "" };
    let state = if compared.repaired { "copied again" } else { "not compared" };
    out.line(format_args!("{name}: {verdict}{scope}; {} {state}", count(uncopied, "table")))
}
