//! `litepost retry`: retries blocked keys and an unavailable destination without waiting for the backoff.
//!
//! Invariant: it works with or without a running relay, in every outbox file that knows the destination.

use clap::Args;
use litepost_store::operations::{Operation, OperationOutcome, RetryReport};

use crate::args::OutboxArgs;
use crate::event_name;
use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost retry shop.warehouse --reason 'created the missing table'
  litepost retry shop.webhook --dry-run --json

Scheduled events, pauses and keys held behind a dead letter are not released. An event that is rejected again uses one
of its attempts.";

/// Retry blocked keys and an unavailable destination now.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RetryCommand {
    /// The destination, as APP.NAME
    destination: String,
    /// Only this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    key: Option<String>,
    /// Only the key that this event blocks, by its position or id
    #[arg(long, value_name = "EVENT")]
    seq: Option<String>,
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

/// Makes the blocked keys due.
pub(crate) fn run(command: &RetryCommand) -> Result<(), CommandError> {
    let (mut files, mut seq) = (operation_args::files_of(&command.place, &command.destination)?, None);
    if let Some(name) = &command.seq {
        let (location, found) = event_name::resolve(name, &files, Some(&command.destination))?;
        (files, seq) = (vec![location], Some(found));
    }
    let (destination, key) = (command.destination.clone(), command.key.clone());
    let operation = Operation::Retry { destination, key, seq };
    let mut total = RetryReport::default();
    let mut add = |outcome| {
        if let OperationOutcome::Retried(retried) = outcome {
            total.keys += retried.keys;
            total.held += retried.held;
            total.paused |= retried.paused;
        }
    };
    if command.key.is_some() {
        command.hands.run_where_possible(&files, command.taking, &operation, add)?;
    } else {
        files.iter().try_for_each(|location| command.hands.run(location, command.taking, &operation, &mut add))?;
    }
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "retried": total }));
    }
    let name = harmless(&command.destination);
    let mut out = BufferedStdout::new();
    let verb = command.hands.would("retrying", "would retry");
    out.line(format_args!("{verb} {name}; blocked keys that are due now: {}", total.keys))?;
    if total.held > 0 {
        out.line(format_args!(
            "keys still held by a dead letter or a pause: {}; see `litepost resume --help`",
            total.held
        ))?;
    }
    if total.paused && files.len() > 1 {
        out.line(crate::hints::complete(&format!("{name} is paused in at least one file; see `litepost status`")))?;
    } else if total.paused {
        let line = format!("{name} is paused: nothing is sent until `litepost resume {name}`");
        out.line(crate::hints::complete(&crate::hints::for_outbox(&line, &files[0].to_string())))?;
    }
    out.flush()
}
