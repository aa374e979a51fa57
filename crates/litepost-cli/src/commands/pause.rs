//! `litepost pause` and `litepost resume`.
//!
//! Invariant: when `pause` has answered, nothing of what it names leaves until `resume`, whatever restarts in between.

use clap::Args;
use litepost_relay::config::LoadPurpose;
use litepost_store::operations::{Operation, OperationOutcome, OperationScope};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs, ScopeArgs};
use crate::{output, report};

const PAUSE: &str = "\
Examples:
  litepost pause shop.webhook --reason 'their maintenance'
  litepost pause shop.webhook --topic orders
  litepost pause shop.warehouse --key order-501 --database shop.db";

const RESUME: &str = "\
Examples:
  litepost resume shop.webhook
  litepost resume shop.webhook --topic orders
  litepost resume shop.warehouse --key order-501     also a key that a dead letter holds (on_dead = \"hold\")";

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
    let (place, scope) = (&command.place, command.of.scope());
    let new = pause_everywhere(place, &command.destination, &scope, &command.hands, command.taking)?;
    let own_app = command.destination.split_once('.').map(|(app, _)| app);
    if let Some((_, pattern)) = place.load(LoadPurpose::Look)?.patterns().find(|(app, _)| Some(*app) == own_app) {
        report::say(&format!("note: files of {} that are created later are not paused", pattern.display()));
    }
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "paused": true, "new": new }));
    }
    let what = command.of.words(&command.destination);
    if new {
        output::line(format_args!("{} {what}", command.hands.would("paused", "would pause")))
    } else {
        output::line(format_args!("{what} was already paused"))
    }
}

/// Pauses in every outbox file that knows the destination; whether anything was not paused before.
pub(crate) fn pause_everywhere(
    place: &OutboxArgs,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<bool, CommandError> {
    let operation = Operation::Pause { destination: destination.into(), scope: scope.clone() };
    operation_args::check_operation(place, &operation)?;
    let mut new = false;
    // A later table of a `db_dir` would overtake an earlier one that was paused before it.
    for location in operation_args::files_of(place, destination)?.into_iter().rev() {
        hands.run(&location, taking, &operation, |outcome| new |= matches!(outcome, OperationOutcome::Paused(true)))?;
    }
    Ok(new)
}

/// Resumes.
pub(crate) fn resume(ResumeCommand { flow: command }: &ResumeCommand) -> Result<(), CommandError> {
    let (place, scope) = (&command.place, command.of.scope());
    let lines = resume_everywhere(place, &command.destination, &scope, &command.hands, command.taking)?;
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "resumed": true, "lines": lines }));
    }
    let what = command.of.words(&command.destination);
    output::line(format_args!(
        "{} {what}; keys or topics released: {lines}",
        command.hands.would("resumed", "would resume")
    ))
}

/// Resumes in every outbox file where it is paused; it is an error when it is in none. Answers how many lines flow again.
pub(crate) fn resume_everywhere(
    place: &OutboxArgs,
    destination: &str,
    scope: &OperationScope,
    hands: &AuditArgs,
    taking: HandoverArgs,
) -> Result<usize, CommandError> {
    let operation = Operation::Resume { destination: destination.into(), scope: scope.clone() };
    let mut lines = 0;
    hands.run_where_possible(&operation_args::files_of(place, destination)?, taking, &operation, |outcome| {
        if let OperationOutcome::Resumed(resumed) = outcome {
            lines += resumed.lines;
        }
    })?;
    Ok(lines)
}
