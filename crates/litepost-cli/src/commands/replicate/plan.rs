//! `--dry-run`: prints what a start would do on both sides. Changes nothing.

use litepost_relay::config::Replica;
use litepost_replicate::Plan;

use super::{Replicate, each, operations, statements};
use crate::failure::Failure;
use crate::output::{Out, count, harmless};

pub(super) fn run(command: &Replicate, replicas: &[Replica]) -> Result<(), Failure> {
    each(command, replicas, |replica| Ok(operations(replica)?.plan()?), show).map(drop)
}

fn show(out: &mut Out, name: &str, plan: &Plan) -> Result<(), Failure> {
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
