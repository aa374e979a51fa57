//! `litepost cancel`: cancels a scheduled event or a tracked job.
//!
//! Invariant: exit status 0 means that an event was cancelled, or in a dry run that one would be.

use clap::Args;
use litepost_core::{HintScope, Millis, Seq, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::jobs::{self, JobState};
use litepost_store::operations::{Operation, OperationOutcome, positions_of};
use litepost_store::{Cancellation, Snapshot, StoreError};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, ProgressLines, harmless};
use crate::places::{DopplerWait, SelectedOutbox};
use crate::{clock, event_name, file_loop, store};

const EXAMPLES: &str = "\
Examples:
  litepost cancel 01890000-0000-7000-8000-000000000000 --reason 'order withdrawn'
  litepost cancel --seq 4711
  litepost cancel --topic reminders --dedup-key order-501
  litepost cancel import-17 --stop

A scheduled event is cancelled for every destination, and its dedup_key can be used again. A tracked
job can also be cancelled when it is due or retrying. Every outbox of the configuration is searched;
name one with --database. The exit status is 1 if nothing was cancelled.
A number is an ID if an event has it; --seq always names a position.";

/// Cancel a scheduled event or a tracked job.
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
    /// If the event is a tracked job that is running, ask it to stop at its next report of progress
    #[arg(long, conflicts_with = "dedup_key")]
    stop: bool,
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Cancels the event in each outbox that has it.
pub(crate) fn run(command: &CancelCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Brief, scope)?;
    let mut outboxes = selection.existing();
    let event_id = match (&outboxes[..], command.seq) {
        ([outbox], _) => resolve_event_id(&outbox.location, command)?,
        (_, Some(_)) => return Err(event_name::ambiguous_position_error()),
        (_, None) => command.event_id.clone(),
    };
    // The given position has no event, so there is nothing to cancel.
    if event_id.is_none() && command.dedup_key.is_none() {
        outboxes.clear();
    }

    let cancellation = Cancellation::from_columns(event_id.clone(), command.topic.clone(), command.dedup_key.clone());
    let operation = Operation::Cancel { cancellation, stop: command.stop };
    let audit = &command.hands;

    let mut changed_databases = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        let mut is_cancelled = false;
        audit.run(outbox, HandoverArgs::NONE, &operation, |outcome| {
            is_cancelled = matches!(outcome, OperationOutcome::Cancelled(true));
        })?;

        let database = outbox.location.to_string();
        if is_cancelled && !command.json {
            let action = match job_state(&outbox.location, event_id.as_deref())? {
                None => audit.would("cancelled the scheduled event", "would cancel the scheduled event"),
                Some(JobState::Running) => {
                    audit.would("asked the running job to stop", "would ask the running job to stop")
                }
                Some(_) => audit.would("cancelled the job", "would cancel the job"),
            };
            lines.print(format_args!("{}: {action}", harmless(&database)));
        }
        changed_databases.extend(is_cancelled.then_some(database));
        Ok(())
    });

    let is_cancelled = !changed_databases.is_empty();
    results.finish(|results| {
        if !command.json {
            return lines.finish();
        }
        let dry_run = audit.dry_run;
        let report =
            serde_json::json!({ "dry_run": dry_run, "cancelled": is_cancelled, "databases": changed_databases });
        output::json(&results.add_to(report))
    })?;

    match (is_cancelled, command.json) {
        (true, _) => Ok(()),
        (false, true) => Err(CommandError::Finding),
        (false, false) => Err(explain_refusal(&outboxes, event_id.as_deref())),
    }
}

fn job_state(location: &OutboxLocation, id: Option<&str>) -> Result<Option<JobState>, CommandError> {
    let Some(id) = id else { return Ok(None) };
    let status = store::read(location, |snapshot| jobs::status(snapshot.stored(), id, Millis(clock::wall_ms())))?;
    Ok(status.map(|status| status.state))
}

/// The error for a cancellation that has changed nothing.
fn explain_refusal(outboxes: &[&SelectedOutbox], id: Option<&str>) -> CommandError {
    let job = outboxes.iter().find_map(|outbox| Some((id?, job_state(&outbox.location, id).ok()??)));
    match job {
        Some((id, JobState::Running)) => CommandError::user(
            "nothing was cancelled: the job is running",
            hint!("unless it is stopping already, `litepost cancel {id} --stop` asks it to stop"),
        ),
        Some((id, state)) => CommandError::user(
            format!("nothing was cancelled: the job is {}", state.as_str()),
            hint!("run `litepost where {id}` to see its status"),
        ),
        None => CommandError::user(
            "nothing was cancelled: there is no such scheduled event, or it is due or cancelled already",
            hint!(
                "a due job can be cancelled only if it is tracked; run `litepost where {}` to see the event's state",
                id.unwrap_or("ID")
            ),
        ),
    }
}

/// The id of the event that the arguments name by id or position. `None` if they give neither, or a position without an
/// event.
fn resolve_event_id(location: &OutboxLocation, command: &CancelCommand) -> Result<Option<String>, CommandError> {
    let id_or_position = command.event_id.as_deref().unwrap_or_default();
    if command.seq.is_none() && id_or_position.parse::<i64>().is_err() {
        return Ok(command.event_id.clone());
    }

    // In PostgreSQL, committed events may still be in the intake table, without a position.
    store::sequence_events(location)?;
    store::read(location, |snapshot| {
        // A number counts as a position only if no event has it as its id.
        let any_destination = None;
        let seq = match command.seq {
            Some(seq) => Some(Seq(seq)),
            None if positions_of(snapshot, id_or_position, any_destination)?.is_empty() => {
                // `None` if the event there has a numeric id too: the number is then more likely a pruned event's id.
                event_name::as_position(snapshot, id_or_position)?
            }
            None => None,
        };
        seq.map_or_else(|| Ok(command.event_id.clone()), |seq| unambiguous_id_at(snapshot, seq))
    })
}

/// The id of the event at `seq`, if there is one. Events are cancelled by id, so this fails if another scheduled event
/// has the same id.
fn unambiguous_id_at(snapshot: &dyn Snapshot, seq: Seq) -> Result<Option<String>, StoreError> {
    let max_payload_bytes = 0;
    let Some(body) = snapshot.event_body(seq, max_payload_bytes)? else { return Ok(None) };

    let any_destination = None;
    let positions_with_id = positions_of(snapshot, &body.event.id, any_destination)?;
    for other_seq in positions_with_id.into_iter().filter(|other_seq| *other_seq != seq) {
        let due_at = snapshot.envelope(other_seq)?.and_then(|event| event.deliver_after);
        let is_scheduled = due_at.is_some_and(|Millis(due_ms)| due_ms > clock::wall_ms());
        if is_scheduled && snapshot.cancelled_at(other_seq)?.is_none() {
            return Err(StoreError::refused(
                format!("event {other_seq} has the same id as event {seq}, and would be cancelled too"),
                "give the id to cancel every scheduled event that has it",
            ));
        }
    }
    Ok(Some(body.event.id))
}
