//! `litepost retry`: retries blocked keys and an unavailable destination without waiting for the backoff.
//!
//! Invariant: it works with or without a running relay, in every outbox file that knows the destination.

use clap::Args;
use litepost_core::{HintScope, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{Operation, OperationOutcome, RetryReport};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, FileResults};
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::places::DopplerWait;
use crate::{event_name, places};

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

/// Makes a destination's blocked keys due for another attempt now, and prints how many are due or still held.
pub(crate) fn run(command: &RetryCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let RetryCommand { place: outbox_args, taking: handover, hands: audit, .. } = command;
    let selection = outbox_args.load_with_settings(DopplerWait::Brief, scope)?;
    let mut outboxes = selection.of_destination(&command.destination)?;
    let mut seq = None;
    if let Some(id_or_position) = &command.seq {
        let locations = places::locations(&outboxes);
        let (location, event_seq) = event_name::resolve_event(id_or_position, &locations, Some(&command.destination))?;
        outboxes.retain(|outbox| outbox.location == location);
        seq = Some(event_seq);
    }

    let operation = Operation::Retry { destination: command.destination.clone(), key: command.key.clone(), seq };
    let mut total = RetryReport::default();
    let mut add_to_total = |outcome| {
        if let OperationOutcome::Retried(report) = outcome {
            total.keys += report.keys;
            total.held += report.held;
            total.paused |= report.paused;
        }
    };
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        if command.key.is_some() {
            // The key need not be in every outbox, so this fails only if all of them refuse.
            audit.run_or_skip(outbox, *handover, &operation, &mut add_to_total)
        } else {
            Ok(audit.run(outbox, *handover, &operation, &mut add_to_total)?)
        }
    });
    results.finish(|results| print_total(command, &total, results, &places::locations(&outboxes), scope))
}

fn print_total(
    command: &RetryCommand,
    total: &RetryReport,
    results: &FileResults,
    locations: &[OutboxLocation],
    scope: &HintScope,
) -> Result<(), CommandError> {
    let audit = &command.hands;
    if command.json {
        return output::json(&results.add_to(serde_json::json!({ "dry_run": audit.dry_run, "retried": total })));
    }

    let name = harmless(&command.destination);
    let mut out = BufferedStdout::new();
    let verb = audit.would("retrying", "would retry");
    out.line(format_args!("{verb} {name}{}; blocked keys that are due now: {}", results.extent(), total.keys))?;
    if total.held > 0 {
        out.line(
            hint!("keys still held by a dead letter or a pause: {}; see `litepost resume --help`", total.held)
                .render(scope),
        )?;
    }

    // `complete` and `for_outbox` add the flags that select the outbox to the suggested commands.
    if total.paused && locations.len() > 1 {
        out.line(hint!("{name} is paused in at least one file; see `litepost status`").render(scope))?;
    } else if total.paused {
        let line = hint!("{name} is paused: nothing is sent until `litepost resume {name}`");
        out.line(line.about(&locations[0]).render(scope))?;
    }
    out.flush()
}
