//! `litepost pause` and `litepost resume`.
//!
//! Invariant: when `pause` has answered, nothing of what it names leaves until `resume`, whatever restarts in between.

use std::collections::BTreeSet;

use clap::Args;
use litepost_core::{Argument, HintScope};
use litepost_relay::config::{App, Config};
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::operations::{
    Operation, OperationOutcome, OperationScope, PauseExtent, PauseRecord, nothing_to_resume,
};
use serde_json::json;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, FileResults, NotDone};
use crate::operation_args::{AuditArgs, HandoverArgs, ScopeArgs};
use crate::places::{DopplerWait, OutboxSelection, SelectedOutbox, lasting_error};
use crate::shared_key::AllFilesArgs;
use crate::{output, store};

const PAUSE: &str = "\
Examples:
  litepost pause shop.webhook --reason 'their maintenance'
  litepost pause shop.webhook --topic orders
  litepost pause shop.warehouse --key order-501 --database shop.db

Without --database, the pause also holds the files of a pattern or a db_dir that are created later.";

const RESUME: &str = "\
Examples:
  litepost resume shop.webhook
  litepost resume shop.webhook --topic orders
  litepost resume shop.warehouse --key order-501     also a key that a dead letter holds";

/// Stop delivering to a destination, or a topic or key of it.
#[derive(Debug, Args)]
#[command(after_help = PAUSE)]
pub(crate) struct PauseCommand {
    #[command(flatten)]
    flow: PauseArgs,
}

/// Deliver again what was paused, or is held behind a dead letter.
#[derive(Debug, Args)]
#[command(after_help = RESUME)]
pub(crate) struct ResumeCommand {
    #[command(flatten)]
    flow: PauseArgs,
    #[command(flatten)]
    files: AllFilesArgs,
}

#[derive(Debug, Args)]
struct PauseArgs {
    /// The destination, as APP.NAME
    destination: String,
    #[command(flatten)]
    of: ScopeArgs,
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Pauses.
pub(crate) fn pause(PauseCommand { flow: command }: &PauseCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Brief, scope)?;
    let (results, new) =
        pause_everywhere(&selection, &command.destination, &command.of.scope(), &command.hands, command.taking)?;

    results.finish(|results| {
        if command.json {
            let answer = json!({ "dry_run": command.hands.dry_run, "paused": results.is_complete(), "new": new });
            return output::json(&results.add_to(answer));
        }
        let what = command.of.words(&command.destination);
        if new || !results.is_complete() {
            output::line(format_args!("{} {what}{}", command.hands.would("paused", "would pause"), results.extent()))
        } else {
            output::line(format_args!("{what} was already paused{}", results.extent()))
        }
    })
}

/// Pauses in every outbox file of the destination; whether anything was not paused before.
pub(crate) fn pause_everywhere(
    selection: &OutboxSelection,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<(FileResults, bool), CommandError> {
    let pause = |extent| Operation::Pause { destination: destination.into(), scope: scope.clone(), extent };
    selection.check_operation(&pause(PauseExtent::OneFile))?;
    selection.warn_of_unknown_table_order();

    // A later table of a `db_dir` would overtake an earlier one that was paused before it.
    let mut outboxes = files_of(selection, destination)?;
    outboxes.reverse();

    let mut new = false;
    let results = run_in_all_files(selection, destination, &outboxes, |outbox| {
        let record = |outcome| new |= matches!(outcome, OperationOutcome::Paused(true));
        Ok(hands.run(outbox, taking, &pause(extent_for(selection, outbox)), record)?)
    });
    Ok((results.failing_unreadable(), new))
}

/// A command without `--database` means all files of a pattern or a `db_dir`.
fn extent_for(selection: &OutboxSelection, outbox: &SelectedOutbox) -> PauseExtent {
    let has_siblings = outbox.is_table() || selection.app_of(outbox).is_some_and(App::is_pattern);
    if has_siblings && selection.database().is_none() { PauseExtent::AllFiles } else { PauseExtent::OneFile }
}

/// The files that know the destination, and then those of its pattern or `db_dir` that no relay has opened yet.
fn files_of<'a>(selection: &'a OutboxSelection, destination: &str) -> Result<Vec<&'a SelectedOutbox>, CommandError> {
    let mut outboxes = selection.opened_for(destination)?;
    if selection.database().is_none() {
        outboxes.extend(selection.unopened(destination, &outboxes).into_iter().filter(|outbox| has_tables(outbox)));
    }
    // Without any file, this reports the destination as unknown.
    if outboxes.is_empty() { selection.of_destination(destination) } else { Ok(outboxes) }
}

/// A file without litepost's tables inherits the pauses when a relay opens it.
fn has_tables(outbox: &SelectedOutbox) -> bool {
    !matches!(lasting_error(&outbox.location), Some(StoreError::NotMigrated | StoreError::Missing { .. }))
}

/// Runs `work` in `outboxes`, and then in the files that have appeared meanwhile. A relay may have opened one of those
/// before the others were changed.
fn run_in_all_files(
    selection: &OutboxSelection,
    destination: &str,
    outboxes: &[&SelectedOutbox],
    mut work: impl FnMut(&SelectedOutbox) -> Result<(), NotDone>,
) -> FileResults {
    let results = file_loop::run(selection, outboxes, &mut work);

    let listed: BTreeSet<OutboxLocation> =
        outboxes.iter().map(|outbox| outbox.location.clone()).chain(selection.unreadable_files()).collect();
    let configured_files = selection.config().into_iter().flat_map(Config::files);
    let new_files: Vec<SelectedOutbox> = configured_files
        .filter(|file| !listed.contains(&file.location))
        .map(|file| SelectedOutbox { location: file.location.clone(), configured: Some(file) })
        .filter(|outbox| outbox.route(destination).is_some() && extent_for(selection, outbox) == PauseExtent::AllFiles)
        .filter(has_tables)
        .collect();
    results.followed_by(file_loop::run(selection, &Vec::from_iter(&new_files), work))
}

/// Resumes.
pub(crate) fn resume(
    ResumeCommand { flow: command, files }: &ResumeCommand,
    scope: &mut HintScope,
) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Brief, scope)?;
    refuse_shared_hold(command, *files, &selection)?;

    let (results, lines) =
        resume_everywhere(&selection, &command.destination, &command.of.scope(), &command.hands, command.taking)?;

    results.finish(|results| {
        if command.json {
            let answer = json!({ "dry_run": command.hands.dry_run, "resumed": results.is_complete(), "lines": lines });
            return output::json(&results.add_to(answer));
        }
        output::line(format_args!(
            "{} {}{}; keys or topics released: {lines}",
            command.hands.would("resumed", "would resume"),
            command.of.words(&command.destination),
            results.extent()
        ))
    })
}

/// Fails if the key is held in one tenant's file, and held or paused in another. A pause alone is ended in all, as it was set.
fn refuse_shared_hold(
    command: &PauseArgs,
    files: AllFilesArgs,
    selection: &OutboxSelection,
) -> Result<(), CommandError> {
    let Some(key) = command.of.key() else { return Ok(()) };

    let operation = Operation::Resume {
        destination: command.destination.clone(),
        scope: command.of.scope(),
        extent: PauseExtent::OneFile,
    };
    let (preview, mut is_held) = (command.hands.preview(), false);
    let would_resume = |outbox: &SelectedOutbox| {
        let note_hold = |outcome| is_held |= matches!(outcome, OperationOutcome::Resumed(report) if report.pauses == 0);
        match preview.run_or_skip(outbox, command.taking, &operation, note_hold) {
            Ok(()) => Ok(true),
            Err(NotDone::Failed(error)) => Err(error),
            Err(_) => Ok(false),
        }
    };
    let ambiguity = files.find_ambiguity(Some(key), &selection.opened_for(&command.destination)?, would_resume)?;

    let arguments = vec![Argument::Value(command.destination.clone()), Argument::Joined("--key".into(), key.into())];
    ambiguity
        .filter(|_| is_held)
        .map_or(Ok(()), |ambiguity| Err(ambiguity.into_error("resume", arguments, &command.hands)))
}

/// Resumes in every outbox file where it is paused; it is an error when it is in none. Answers how many lines flow again.
pub(crate) fn resume_everywhere(
    selection: &OutboxSelection,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<(FileResults, usize), CommandError> {
    let resume = |extent| Operation::Resume { destination: destination.into(), scope: scope.clone(), extent };
    selection.warn_of_unknown_table_order();

    let mut lines = 0;
    let results = run_in_all_files(selection, destination, &files_of(selection, destination)?, |outbox| {
        let mut has_resumed = false;
        let result = hands.run_or_skip(outbox, taking, &resume(extent_for(selection, outbox)), |outcome| {
            if let OperationOutcome::Resumed(resumed) = outcome {
                lines += resumed.lines;
                has_resumed = resumed.pauses + resumed.lines > 0;
            }
        });
        match result {
            // The pause of an unfinished command is refused too, and remains.
            Err(NotDone::Skipped(refusal)) if is_paused(&outbox.location, destination, scope)? => Err(refusal.into()),
            Ok(()) if !has_resumed => Err(NotDone::Skipped(nothing_to_resume(destination).into())),
            result => result,
        }
    });
    Ok((results, lines))
}

fn is_paused(location: &OutboxLocation, destination: &str, scope: &OperationScope) -> Result<bool, CommandError> {
    let pauses = store::read(location, |snapshot| snapshot.pauses())?;
    let is_whole_pause = |pause: &PauseRecord| pause.destination == destination && pause.kind == "destination";
    Ok(*scope == OperationScope::Destination && pauses.iter().any(is_whole_pause))
}
