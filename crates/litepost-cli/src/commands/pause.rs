//! `litepost pause` and `litepost resume`.
//!
//! Invariant: when `pause` has answered, nothing of what it names leaves until `resume`, whatever restarts in between.

use clap::Args;
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{Operation, OperationOutcome, OperationScope, PauseRecord};
use serde_json::json;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, FileResults, NotDone};
use crate::hints::quoted;
use crate::operation_args::{AuditArgs, HandoverArgs, ScopeArgs};
use crate::places::{DopplerWait, OutboxSelection, SelectedOutbox};
use crate::shared_key::AllFilesArgs;
use crate::{output, report, store};

const PAUSE: &str = "\
Examples:
  litepost pause shop.webhook --reason 'their maintenance'
  litepost pause shop.webhook --topic orders
  litepost pause shop.warehouse --key order-501 --database shop.db";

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
pub(crate) fn pause(PauseCommand { flow: command }: &PauseCommand) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Brief)?;
    let scope = command.of.scope();
    let (results, new) = pause_everywhere(&selection, &command.destination, &scope, &command.hands, command.taking)?;
    let own_app = command.destination.split_once('.').map(|(app, _)| app);
    if let Some((_, pattern)) = selection.patterns().find(|(app, _)| Some(*app) == own_app) {
        report::say(&format!("note: files of {} that are created later are not paused", pattern.display()));
    }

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

/// Pauses in every outbox file that knows the destination; whether anything was not paused before.
pub(crate) fn pause_everywhere(
    selection: &OutboxSelection,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<(FileResults, bool), CommandError> {
    let operation = Operation::Pause { destination: destination.into(), scope: scope.clone() };
    selection.check_operation(&operation)?;
    selection.warn_of_unknown_table_order();

    let mut outboxes = selection.opened_for(destination)?;
    for file in selection.unopened(destination, &outboxes) {
        report::warning(
            &format!(
                "{} is not paused, because no relay has opened it yet",
                output::harmless(&file.location.to_string())
            ),
            "a relay that opens it delivers its events; repeat this command then",
        );
    }
    if outboxes.is_empty() {
        // This reports the destination as unknown.
        outboxes = selection.of_destination(destination)?;
    }

    // A later table of a `db_dir` would overtake an earlier one that was paused before it.
    outboxes.reverse();

    let mut new = false;
    let results = file_loop::run(selection, &outboxes, |outbox| {
        let record = |outcome| new |= matches!(outcome, OperationOutcome::Paused(true));
        Ok(hands.run(&outbox.location, taking, &operation, record)?)
    });
    Ok((results, new))
}

/// Resumes.
pub(crate) fn resume(ResumeCommand { flow: command, files }: &ResumeCommand) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Brief)?;
    refuse_shared_hold(command, *files, &selection)?;

    let scope = command.of.scope();
    let (results, lines) = resume_everywhere(&selection, &command.destination, &scope, &command.hands, command.taking)?;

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

    let operation = Operation::Resume { destination: command.destination.clone(), scope: command.of.scope() };
    let (preview, mut is_held) = (command.hands.preview(), false);
    let would_resume = |outbox: &SelectedOutbox| {
        let note_hold = |outcome| is_held |= matches!(outcome, OperationOutcome::Resumed(report) if report.pauses == 0);
        match preview.run_or_skip(&outbox.location, command.taking, &operation, note_hold) {
            Ok(()) => Ok(true),
            Err(NotDone::Failed(error)) => Err(error),
            Err(_) => Ok(false),
        }
    };
    let ambiguity = files.find_ambiguity(Some(key), &selection.of_destination(&command.destination)?, would_resume)?;

    let command_line = format!("resume {} --key={}", quoted(&command.destination), quoted(key));
    ambiguity.filter(|_| is_held).map_or(Ok(()), |ambiguity| Err(ambiguity.into_error(&command_line, &command.hands)))
}

/// Resumes in every outbox file where it is paused; it is an error when it is in none. Answers how many lines flow again.
pub(crate) fn resume_everywhere(
    selection: &OutboxSelection,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<(FileResults, usize), CommandError> {
    let operation = Operation::Resume { destination: destination.into(), scope: scope.clone() };
    selection.warn_of_unknown_table_order();

    let mut lines = 0;
    let results = file_loop::run(selection, &selection.of_destination(destination)?, |outbox| {
        let result = hands.run_or_skip(&outbox.location, taking, &operation, |outcome| {
            if let OperationOutcome::Resumed(resumed) = outcome {
                lines += resumed.lines;
            }
        });
        match result {
            // The pause of an unfinished command is refused too, and remains.
            Err(NotDone::Skipped(refusal)) if is_paused(&outbox.location, destination, scope)? => Err(refusal.into()),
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
