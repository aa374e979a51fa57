//! `--cutover`: makes the target ready for the application, which must have stopped writing to the source.

use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::destination::CutoverReport;
use serde::Serialize;

use super::{ReplicateCommand, each, operations, statements, verify};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, harmless};
use crate::report;

const COPY_BY_HAND: &str =
    "copy its rows to an inbox in the target, or a consumer repeats messages that it has handled";

/// What a cutover did, or would do.
#[derive(Default, Serialize)]
struct CutoverOutput {
    statements: Vec<String>,
    /// The parts of the source's schema that the target does not get.
    untranslated: Vec<String>,
    /// What to check before the application starts on the target.
    notes: Vec<String>,
    /// The sequences that need `--sequence`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unset_sequences: Vec<String>,
    /// The inboxes whose markers are copied.
    inboxes: Vec<String>,
    /// Whether the application's outbox moves with the tables.
    moves_outbox: bool,
    /// The tables that have changed in the target since an earlier cutover. They keep their rows.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    diverged: Vec<String>,
}

pub(super) fn run(command: &ReplicateCommand, replicas: &[ConfiguredReplica]) -> Result<(), CommandError> {
    let dry_run = command.dry_run;
    let action = |replica: &ConfiguredReplica| {
        let is_repeated = litepost_replicate::is_fenced(&replica.database, &replica.name)?;
        let done = cut_over(command, replica)?;
        // The cutover itself does not compare the tables that are already the application's.
        let tables = if is_repeated { verify::diverged(replica)? } else { Vec::new() };
        let diverged = tables.into_iter().filter(|table| table.is_cut_over).map(|table| table.name).collect();
        Ok(CutoverOutput { diverged, ..done })
    };
    let results = each(command, replicas, action, |out, name, done| show(out, name, done, dry_run))?;
    let unset_sequences = results.iter().flat_map(|named| named.result.unset_sequences.clone()).collect();
    CutoverReport { unset_sequences, ..CutoverReport::default() }.require_sequences()?;
    let diverged: Vec<&str> = results.iter().flat_map(|named| &named.result.diverged).map(String::as_str).collect();
    if diverged.is_empty() {
        return Ok(());
    }
    report::error(
        &format!(
            "these tables have changed in the target since an earlier cutover: {}",
            harmless(&diverged.join(", "))
        ),
        "they keep their rows, which is right if the application runs on the target; --verify shows the differences",
    );
    Err(CommandError::Finding)
}

/// All steps of one cutover, in order. Each can be repeated, so an interrupted cutover is simply run again.
fn cut_over(command: &ReplicateCommand, replica: &ConfiguredReplica) -> Result<CutoverOutput, CommandError> {
    let (replication, dry_run) =
        (operations(replica)?.clone().with_sequences(command.sequence.clone()), command.dry_run);
    let tables = || -> Result<CutoverOutput, CommandError> {
        let done = replication.cutover(dry_run)?;
        let (mut untranslated, mut inboxes) = (done.untranslated, done.inboxes);
        if replication.target().kind() != "postgres" {
            untranslated.extend(inboxes.drain(..).map(|inbox| format!("the inbox {inbox}: {COPY_BY_HAND}")));
        }
        #[cfg(feature = "postgres")]
        for inbox in inboxes.iter().filter(|_| !dry_run) {
            super::inbox::copy(&replica.database, inbox, replication.target())?;
        }
        let CutoverReport { statements, notes, unset_sequences, .. } = done;
        Ok(CutoverOutput { statements, untranslated, notes, unset_sequences, inboxes, ..CutoverOutput::default() })
    };
    #[cfg(feature = "postgres")]
    if let Some(outbox) = super::outbox::OutboxMove::plan(&replica.database, replication.target())? {
        let done = if outbox.is_closed { CutoverOutput::default() } else { tables()? };
        if !dry_run {
            outbox.run(&super::select::installed(&replica.database)?)?;
        }
        return Ok(CutoverOutput { moves_outbox: true, ..done });
    }
    tables()
}

fn show(out: &mut BufferedStdout, name: &str, done: &CutoverOutput, dry_run: bool) -> Result<(), CommandError> {
    if dry_run {
        out.line(format_args!("{name} would catch up, and then run (nothing was changed):"))?;
        statements(out, &done.statements)?;
    }
    done.untranslated.iter().try_for_each(|part| out.line(format_args!("{name}: left out: {}", harmless(part))))?;
    done.notes.iter().try_for_each(|note| out.line(format_args!("{name}: note: {}", harmless(note))))?;
    for inbox in &done.inboxes {
        let verb = if dry_run { "would copy" } else { "copied" };
        out.line(format_args!("{name}: {verb} the inbox {}", harmless(inbox)))?;
    }
    if done.moves_outbox {
        let verb = if dry_run { "would move" } else { "moved" };
        out.line(format_args!("{name}: {verb} the outbox; the app's `database` must then be the target's URL"))?;
    }
    if dry_run {
        return Ok(());
    }
    if !done.diverged.is_empty() {
        return out.line(format_args!("{name}: finished the cutover's remaining steps"));
    }
    out.line(format_args!(
        "{name}: cut over; start the application on the target; the source's tables are read-only until --remove"
    ))
}
