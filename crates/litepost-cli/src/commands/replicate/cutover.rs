//! `--cutover`: makes the target ready for the application, which must have stopped writing to the source.

use litepost_relay::config::Replica;
use serde::Serialize;

use super::{Replicate, each, operations, statements};
use crate::failure::Failure;
use crate::output::{Out, harmless};

/// What a cutover did, or would do.
#[derive(Serialize)]
struct CutOver {
    statements: Vec<String>,
    /// The parts of the source's schema that the target does not get.
    untranslated: Vec<String>,
}

pub(super) fn run(command: &Replicate, replicas: &[Replica]) -> Result<(), Failure> {
    let dry_run = command.dry_run;
    each(command, replicas, |replica| cut_over(replica, dry_run), |out, name, done| show(out, name, done, dry_run))
        .map(drop)
}

/// All steps of one cutover, in order. Each can be repeated, so an interrupted cutover is simply run again.
fn cut_over(replica: &Replica, dry_run: bool) -> Result<CutOver, Failure> {
    let done = operations(replica)?.cutover(dry_run)?;
    Ok(CutOver { statements: done.statements, untranslated: done.untranslated })
}

fn show(out: &mut Out, name: &str, done: &CutOver, dry_run: bool) -> Result<(), Failure> {
    if dry_run {
        out.line(format_args!("{name} would catch up, and then run (nothing was changed):"))?;
        statements(out, &done.statements)?;
    }
    done.untranslated.iter().try_for_each(|part| out.line(format_args!("{name}: left out: {}", harmless(part))))?;
    if dry_run {
        return Ok(());
    }
    out.line(format_args!("{name}: cut over; start the application on the target, then end replication with --remove"))
}
