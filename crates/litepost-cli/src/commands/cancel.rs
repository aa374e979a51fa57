//! `litepost cancel`: cancels a scheduled event.
//!
//! Invariant: exit status 0 means that an event was cancelled, or in a dry run that one would be.

use clap::Args;
use litepost_core::Seq;
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{Operation, OperationOutcome, positions_of};
use litepost_store::{Cancellation, Snapshot, StoreError};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::{clock, event_name, store};

const EXAMPLES: &str = "\
Examples:
  litepost cancel 01890000-0000-7000-8000-000000000000 --reason 'order withdrawn'
  litepost cancel --seq 4711
  litepost cancel --topic reminders --dedup-key order-501

The event is cancelled for every destination, and its dedup_key can be used again. Every outbox of
the configuration is searched; name one with --database. The exit status is 1 if nothing was cancelled.
A number is an ID if an event has it; --seq always names a position.";

/// Cancel a scheduled event before it is due.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CancelCommand {
    /// The event's id or position
    #[arg(required_unless_present_any = ["dedup_key", "seq"], conflicts_with_all = ["topic", "dedup_key"], value_name = "EVENT")]
    event_id: Option<String>,
    /// The event's position
    #[arg(long, value_name = "SEQ", conflicts_with_all = ["event_id", "topic", "dedup_key"])]
    seq: Option<i64>,
    /// With --dedup-key: the event's topic
    #[arg(long, value_name = "TOPIC", requires = "dedup_key")]
    topic: Option<String>,
    /// With --topic: the event's deduplication key
    #[arg(long, value_name = "KEY", requires = "topic", allow_hyphen_values = true)]
    dedup_key: Option<String>,
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Cancels the event in each outbox that has it.
pub(crate) fn run(command: &CancelCommand) -> Result<(), CommandError> {
    let mut files = operation_args::files(&command.place)?;
    let id = match (&files[..], command.seq) {
        ([location], _) => id_in(location, command)?,
        (_, Some(_)) => return Err(event_name::ambiguous_position()),
        (_, None) => command.event_id.clone(),
    };
    if id.is_none() && command.dedup_key.is_none() {
        files.clear();
    }
    let cancellation = Cancellation::from_columns(id, command.topic.clone(), command.dedup_key.clone());
    let operation = Operation::Cancel { cancellation };
    let (mut databases, mut out) = (Vec::new(), BufferedStdout::new());
    for location in files {
        let mut cancelled = false;
        command.hands.run(&location, HandoverArgs::NONE, &operation, |outcome| {
            cancelled = matches!(outcome, OperationOutcome::Cancelled(true));
        })?;
        let database = location.to_string();
        // At once, because a later outbox may fail.
        if cancelled && !command.json {
            let verb = command.hands.would("cancelled", "would cancel");
            out.line(format_args!("{}: {verb} the scheduled event", harmless(&database)))?;
            out.flush()?;
        }
        databases.extend(cancelled.then_some(database));
    }
    drop(out);
    let cancelled = !databases.is_empty();
    if command.json {
        let dry_run = command.hands.dry_run;
        output::json(&serde_json::json!({ "dry_run": dry_run, "cancelled": cancelled, "databases": databases }))?;
    }
    match (cancelled, command.json) {
        (true, _) => Ok(()),
        (false, true) => Err(CommandError::Finding),
        (false, false) => Err(CommandError::user(
            "nothing was cancelled: there is no such scheduled event, or it is due or cancelled already",
            "run `litepost where ID` to see the event's state",
        )),
    }
}

/// The id that the arguments name; `None` if they give none, or a position without a scheduled event.
fn id_in(location: &OutboxLocation, command: &CancelCommand) -> Result<Option<String>, CommandError> {
    let name = command.event_id.as_deref().unwrap_or_default();
    if command.seq.is_none() && name.parse::<i64>().is_err() {
        return Ok(command.event_id.clone());
    }
    store::sequence(location)?;
    store::read(location, |snapshot| {
        let seq = match command.seq {
            Some(seq) => Some(Seq(seq)),
            None if positions_of(snapshot, name, None)?.is_empty() => event_name::as_position(snapshot, name)?,
            None => None,
        };
        seq.map_or_else(|| Ok(command.event_id.clone()), |seq| id_at(snapshot, seq))
    })
}

/// Events are cancelled by id, so no other scheduled event may have it.
fn id_at(snapshot: &dyn Snapshot, seq: Seq) -> Result<Option<String>, StoreError> {
    let Some(body) = snapshot.event_body(seq, 0)? else { return Ok(None) };
    for other in positions_of(snapshot, &body.event.id, None)?.into_iter().filter(|other| *other != seq) {
        let due = snapshot.envelope(other)?.and_then(|event| event.deliver_after);
        if due.is_some_and(|due| due.0 > clock::wall_ms()) && snapshot.cancelled_at(other)?.is_none() {
            return Err(StoreError::Refused {
                message: format!("event {other} has the same id as event {seq}, and would be cancelled too"),
                way_out: "give the id to cancel every scheduled event that has it",
            });
        }
    }
    Ok(Some(body.event.id))
}
