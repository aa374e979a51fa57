//! `--cutover`: makes the target ready for the application, which must have stopped writing to the source.
//!
//! Invariant: the cutover is recorded as finished only after its last step, so an interrupted one shows as unfinished.

use std::collections::BTreeMap;

use litepost::failpoint::{self, Failpoint};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::destination::{CutoverReport, Obstacle};
use litepost_replicate::{Error, ReplicaComparison, TargetRows};
use serde::Serialize;

use super::{
    OBSTACLES_HINT, ReplicateCommand, follow, interruption, print_statements, replication_of, report_obstacle,
    run_on_each, verify,
};
use crate::failure::CommandError;
use crate::output::{BufferedStdout, count, harmless};
use crate::report;

const MANUAL_INBOX_COPY_HINT: &str =
    "copy its rows to an inbox in the target, or a consumer repeats messages that it has handled";

#[cfg(feature = "postgres")]
const SECOND_MOVE_NOTE: &str = "an earlier cutover has closed this outbox; if it moved the events to another database or \
    schema, a relay there would deliver them too";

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
    /// Why the cutover would fail.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    obstacles: Vec<Obstacle>,
    /// The inboxes whose markers are copied.
    inboxes: Vec<String>,
    /// Whether the application's outbox moves with the tables.
    moves_outbox: bool,
    /// The URL parameter that selects its schema, if that is not the tables'.
    #[serde(skip_serializing_if = "Option::is_none")]
    outbox_parameter: Option<String>,
    /// Set if it stays in SQLite, because the target has an outbox of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_outbox: Option<RemainingOutbox>,
    /// With `--keep-target`, how the target's rows differ from the source's.
    #[serde(skip_serializing_if = "Option::is_none")]
    kept_differences: Option<ReplicaComparison>,
    /// The tables that have changed in the target since an earlier cutover. They keep their rows.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    diverged: Vec<String>,
}

/// An outbox that the cutover leaves in SQLite.
#[derive(Serialize)]
struct RemainingOutbox {
    database: String,
    /// The number of pending, scheduled and blocked events, by destination. The name is empty if there is no destination yet.
    undelivered: BTreeMap<String, i64>,
}

impl CutoverOutput {
    /// The source's outbox, if the cutover must wait for its events.
    fn undrained_outbox(&self) -> Option<&RemainingOutbox> {
        self.remaining_outbox.as_ref().filter(|outbox| !outbox.undelivered.is_empty())
    }
}

/// Cuts each replica over. Fails afterwards if a dry run has found an obstacle, if events remain in SQLite, or if the
/// target has changed since an earlier cutover and `--keep-target` does not accept that.
pub(super) fn run(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<(), CommandError> {
    if !command.dry_run {
        interruption::report_on_stop_signal(command, replicas);
    }

    let results = run_on_each(
        command,
        replicas,
        |replica| cut_over(command, replica),
        |out, name, output| print_cutover(out, name, output, command.dry_run),
        scope,
    )?;

    let obstacles: Vec<_> = results.iter().flat_map(|replica| &replica.result.obstacles).collect();
    if !obstacles.is_empty() {
        obstacles.into_iter().for_each(report_obstacle);
        return Err(CommandError::Finding);
    }

    let undrained_outboxes: Vec<_> = results.iter().filter_map(|replica| replica.result.undrained_outbox()).collect();
    if !undrained_outboxes.is_empty() {
        for outbox in undrained_outboxes {
            report_undelivered_events(outbox, scope);
        }
        return Err(CommandError::Finding);
    }

    let diverged: Vec<&str> = results.iter().flat_map(|replica| &replica.result.diverged).map(String::as_str).collect();
    if diverged.is_empty() {
        return Ok(());
    }
    report::error(
        &format!(
            "these tables have changed in the target since an earlier cutover: {}",
            harmless(&diverged.join(", "))
        ),
        "they keep their rows, which is right if the application runs on the target; --verify shows the differences, and \
         --cutover --keep-target accepts them",
    );
    Err(CommandError::Finding)
}

/// All steps of one cutover, in order. Each can be repeated, so an interrupted cutover is simply run again.
fn cut_over(command: &ReplicateCommand, replica: &ConfiguredReplica) -> Result<CutoverOutput, CommandError> {
    replication_of(replica)?.print_warnings(follow::print_warning);

    let was_fenced = litepost_replicate::is_fenced(&replica.database, &replica.name)?;
    #[cfg(feature = "postgres")]
    let mut output = cut_over_with_outbox(command, replica, was_fenced)?;
    #[cfg(not(feature = "postgres"))]
    let mut output = cut_over_tables(command, replica)?;

    if !command.dry_run && output.undrained_outbox().is_none() {
        replication_of(replica)?.finish_cutover()?;
    }

    // The steps above do not compare the tables that are the application's.
    if command.keep_target {
        output.kept_differences = Some(replication_of(replica)?.verify()?);
    } else if was_fenced {
        let diverged_tables = verify::find_diverged_tables(replica)?.into_iter().filter(|table| table.is_cut_over);
        output.diverged = diverged_tables.map(|table| table.name).collect();
    }
    Ok(output)
}

/// Hands the tables over, and copies the inboxes.
fn cut_over_tables(command: &ReplicateCommand, replica: &ConfiguredReplica) -> Result<CutoverOutput, CommandError> {
    let replication = replication_of(replica)?.clone().with_sequences(command.sequence.clone());
    let rows = if command.keep_target { TargetRows::Keep } else { TargetRows::RequireEqual };
    let CutoverReport { statements, mut untranslated, notes, unset_sequences, mut inboxes, obstacles, .. } =
        match replication.cut_over_tables(rows, command.dry_run) {
            Err(Error::Obstacles(obstacles)) => {
                obstacles.iter().for_each(report_obstacle);
                let message = format!("{} was not cut over", replica.name);
                return Err(CommandError::user(message, OBSTACLES_HINT));
            }
            result => result?,
        };
    failpoint::pass(Failpoint::CutoverAfterTables, "cutting over")?;

    // Inboxes are copied only to PostgreSQL. Elsewhere they are among the parts that the target does not get.
    if replication.target().kind() != "postgres" {
        untranslated.extend(inboxes.drain(..).map(|inbox| format!("the inbox {inbox}: {MANUAL_INBOX_COPY_HINT}")));
    }
    #[cfg(feature = "postgres")]
    for inbox in inboxes.iter().filter(|_| !command.dry_run) {
        super::inbox::copy_markers(&replica.database, inbox, replication.target())?;
    }
    failpoint::pass(Failpoint::CutoverAfterInbox, "cutting over")?;

    Ok(CutoverOutput {
        statements,
        untranslated,
        notes,
        unset_sequences,
        obstacles,
        inboxes,
        ..CutoverOutput::default()
    })
}

/// Hands the tables over, and then moves the outbox, or leaves it in SQLite if `--keep-target` permits that.
#[cfg(feature = "postgres")]
fn cut_over_with_outbox(
    command: &ReplicateCommand,
    replica: &ConfiguredReplica,
    was_fenced: bool,
) -> Result<CutoverOutput, CommandError> {
    use litepost_relay::replica::summaries;

    use super::outbox::{self, OutboxMove, OutboxPlan};

    let source = &replica.database;
    let replica_names = super::select::installed_replica_names(source)?;

    // The tables' obstacles are shown in the same run. If they cannot be read, the outbox's error still stands.
    let replication = replication_of(replica)?.clone().with_sequences(command.sequence.clone());
    let with_obstacles = |error: CommandError| {
        replication.cutover_obstacles().iter().flatten().for_each(report_obstacle);
        error
    };

    match OutboxMove::plan(source, replication.target()).map_err(with_obstacles)? {
        OutboxPlan::NothingToMove => cut_over_tables(command, replica),
        OutboxPlan::Move(outbox_move) => {
            // Once the outbox has arrived in this target, a finished cutover has no tables left. Nor has a removed replica.
            let summary = summaries(source)?.into_iter().find(|summary| *summary.progress.destination == *replica.name);
            let is_unfinished = summary.as_ref().is_some_and(|summary| summary.is_cutover_unfinished);
            let is_finished_here = summary.map_or(outbox_move.is_closed, |summary| {
                outbox_move.has_arrived && summary.is_cut_over && !is_unfinished
            });
            let are_tables_done = is_finished_here && !command.keep_target;
            let mut output =
                if are_tables_done { CutoverOutput::default() } else { cut_over_tables(command, replica)? };
            if outbox_move.is_closed && !outbox_move.has_arrived && !is_unfinished {
                output.notes.push(SECOND_MOVE_NOTE.to_owned());
            }

            if !command.dry_run {
                outbox_move.run(&replica_names)?;
                failpoint::pass(Failpoint::CutoverAfterMove, "cutting over")?;
            }
            Ok(CutoverOutput { moves_outbox: true, outbox_parameter: outbox_move.url_parameter, ..output })
        }
        OutboxPlan::TargetOccupied(refusal) if !was_fenced => Err(with_obstacles(refusal.into())),
        OutboxPlan::TargetOccupied(refusal) if !command.keep_target => {
            Err(outbox::occupied_after_fence_error(&refusal))
        }
        OutboxPlan::TargetOccupied(_) => {
            let output = cut_over_tables(command, replica)?;
            let undelivered = outbox::leave_behind(source, &replica_names, command.dry_run)?;
            let remaining_outbox = Some(RemainingOutbox { database: source.display().to_string(), undelivered });
            Ok(CutoverOutput { remaining_outbox, ..output })
        }
    }
}

/// Says which events keep the cutover from finishing, and how to deliver or skip them.
fn report_undelivered_events(RemainingOutbox { database, undelivered }: &RemainingOutbox, scope: &HintScope) {
    let describe_count = |(destination, event_count): (&String, &i64)| {
        let destination = if destination.is_empty() { "destinations that no relay has started" } else { destination };
        format!("{} for {destination}", count(*event_count, "event"))
    };
    let counts: Vec<String> = undelivered.iter().map(describe_count).collect();

    let skip_command = |name: &String| hint!("`litepost skip {name} --all`").only_for(database);
    let commands = Hint::join(undelivered.keys().filter(|name| !name.is_empty()).map(skip_command), " and ");
    let skip_advice = if commands.is_empty() {
        Hint::default()
    } else {
        hint!(
            "; write those that remain, such as scheduled ones, again in PostgreSQL, and give them up here with {commands}"
        )
    };

    report::error(
        &harmless(&format!(
            "the cutover is unfinished, because {database} has pending, scheduled or blocked events: {}",
            counts.join(", ")
        )),
        &harmless(&hint!(
            "deliver them before PostgreSQL's relay starts: with {database} as the app's `database` in the configuration, run \
             `litepost run --until-idle`{skip_advice}; then repeat this command"
).render(scope)),
    );
}

/// Prints what a cutover did, or would do.
fn print_cutover(
    out: &mut BufferedStdout,
    name: &str,
    output: &CutoverOutput,
    dry_run: bool,
) -> Result<(), CommandError> {
    if dry_run {
        let first_step = if output.kept_differences.is_some() { "keep the target's rows" } else { "catch up" };
        out.line(format_args!("{name} would {first_step}, and then run (nothing was changed):"))?;
        print_statements(out, &output.statements)?;
    }
    if let Some(comparison) = &output.kept_differences {
        verify::print_kept_differences(out, name, comparison)?;
    }

    output.untranslated.iter().try_for_each(|part| out.line(format_args!("{name}: left out: {}", harmless(part))))?;
    output.notes.iter().try_for_each(|note| out.line(format_args!("{name}: note: {}", harmless(note))))?;
    for inbox in &output.inboxes {
        let verb = if dry_run { "would copy" } else { "copied" };
        out.line(format_args!("{name}: {verb} the inbox {}", harmless(inbox)))?;
    }
    if output.moves_outbox {
        let verb = if dry_run { "would move" } else { "moved" };
        let suffix =
            output.outbox_parameter.as_ref().map_or_default(|parameter| format!(" with {}", harmless(parameter)));
        out.line(format_args!(
            "{name}: {verb} the outbox; the app's `database` must then be the target's URL{suffix}"
        ))?;
    }
    if let Some(outbox) = &output.remaining_outbox {
        out.line(format_args!(
            "{name}: the target has an outbox of its own, so versions, deduplication keys, dead letters and unrouted events \
             stay behind in {}; after the cutover, the app's `database` must be the target's URL",
            harmless(&outbox.database)
        ))?;
    }

    if dry_run {
        Ok(())
    } else if output.undrained_outbox().is_some() {
        out.line(format_args!("{name}: handed the tables over, and set their sequences"))
    } else if output.diverged.is_empty() {
        out.line(format_args!(
            "{name}: cut over; start the application on the target; the source's tables stay read-only"
        ))
    } else {
        out.line(format_args!("{name}: finished the cutover's remaining steps"))
    }
}
