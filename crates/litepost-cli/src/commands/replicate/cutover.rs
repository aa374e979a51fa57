//! `--cutover`: makes the target ready for the application, which must have stopped writing to the source.

use litepost::failpoint::{self, Failpoint};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::destination::CutoverReport;
use serde::Serialize;

use super::{ReplicateCommand, print_statements, replication_of, run_on_each, verify};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, harmless};
use crate::report;

const MANUAL_INBOX_COPY_HINT: &str =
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

/// Cuts each replica over. Fails afterwards if a sequence still needs `--sequence`, or if the target has changed since
/// an earlier cutover.
pub(super) fn run(command: &ReplicateCommand, replicas: &[ConfiguredReplica]) -> Result<(), CommandError> {
    let dry_run = command.dry_run;
    let action = |replica: &ConfiguredReplica| {
        let was_cut_over_before = litepost_replicate::is_fenced(&replica.database, &replica.name)?;
        let output = cut_over(command, replica)?;
        // The cutover itself does not compare the tables that are already the application's.
        let diverged_tables = if was_cut_over_before { verify::find_diverged_tables(replica)? } else { Vec::new() };
        let diverged = diverged_tables.into_iter().filter(|table| table.is_cut_over).map(|table| table.name).collect();
        Ok(CutoverOutput { diverged, ..output })
    };
    let results =
        run_on_each(command, replicas, action, |out, name, output| print_cutover(out, name, output, dry_run))?;

    // This report exists only to raise one error for the sequences of all replicas that still lack a value.
    let unset_sequences = results.iter().flat_map(|replica| replica.result.unset_sequences.clone()).collect();
    CutoverReport { unset_sequences, ..CutoverReport::default() }.require_sequences()?;

    let diverged: Vec<&str> = results.iter().flat_map(|replica| &replica.result.diverged).map(String::as_str).collect();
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
    let replication = replication_of(replica)?.clone().with_sequences(command.sequence.clone());
    let dry_run = command.dry_run;

    let cut_over_tables = || -> Result<CutoverOutput, CommandError> {
        let CutoverReport { statements, mut untranslated, notes, unset_sequences, mut inboxes, .. } =
            replication.cutover(dry_run)?;
        failpoint::pass(Failpoint::CutoverAfterTables, "cutting over")?;
        // Inboxes are copied only to PostgreSQL. Elsewhere they are among the parts that the target does not get.
        if replication.target().kind() != "postgres" {
            untranslated.extend(inboxes.drain(..).map(|inbox| format!("the inbox {inbox}: {MANUAL_INBOX_COPY_HINT}")));
        }
        #[cfg(feature = "postgres")]
        for inbox in inboxes.iter().filter(|_| !dry_run) {
            super::inbox::copy_markers(&replica.database, inbox, replication.target())?;
        }
        failpoint::pass(Failpoint::CutoverAfterInbox, "cutting over")?;
        Ok(CutoverOutput { statements, untranslated, notes, unset_sequences, inboxes, ..CutoverOutput::default() })
    };

    #[cfg(feature = "postgres")]
    if let Some(outbox_move) = super::outbox::OutboxMove::plan(&replica.database, replication.target())? {
        // A run that has closed the source's outbox had finished with the tables.
        let output = if outbox_move.is_closed { CutoverOutput::default() } else { cut_over_tables()? };
        if !dry_run {
            let replica_names = super::select::installed_replica_names(&replica.database)?;
            outbox_move.run(&replica_names)?;
            failpoint::pass(Failpoint::CutoverAfterMove, "cutting over")?;
        }
        return Ok(CutoverOutput { moves_outbox: true, ..output });
    }
    cut_over_tables()
}

/// Prints what a cutover did, or would do.
fn print_cutover(
    out: &mut BufferedStdout,
    name: &str,
    output: &CutoverOutput,
    dry_run: bool,
) -> Result<(), CommandError> {
    if dry_run {
        out.line(format_args!("{name} would catch up, and then run (nothing was changed):"))?;
        print_statements(out, &output.statements)?;
    }

    output.untranslated.iter().try_for_each(|part| out.line(format_args!("{name}: left out: {}", harmless(part))))?;
    output.notes.iter().try_for_each(|note| out.line(format_args!("{name}: note: {}", harmless(note))))?;
    for inbox in &output.inboxes {
        let verb = if dry_run { "would copy" } else { "copied" };
        out.line(format_args!("{name}: {verb} the inbox {}", harmless(inbox)))?;
    }
    if output.moves_outbox {
        let verb = if dry_run { "would move" } else { "moved" };
        out.line(format_args!("{name}: {verb} the outbox; the app's `database` must then be the target's URL"))?;
    }

    if dry_run {
        return Ok(());
    }
    if !output.diverged.is_empty() {
        return out.line(format_args!("{name}: finished the cutover's remaining steps"));
    }
    out.line(format_args!(
        "{name}: cut over; start the application on the target; the source's tables are read-only until --remove"
    ))
}
