//! `litepost cancel`: cancels a scheduled event.
//!
//! Invariant: exit status 0 means that an event was cancelled, or in a dry run that one would be.

use clap::Args;
use litepost_store::Cancellation;
use litepost_store::operations::{Operation, Outcome};

use crate::args::Where;
use crate::failure::Failure;
use crate::hands::{self, Hands, Taking};
use crate::output::{self, Out, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost cancel 01890000-0000-7000-8000-000000000000 --reason 'order withdrawn'
  litepost cancel --topic reminders --dedup-key order-501

The event is cancelled for every destination, and its dedup_key can be used again. Every outbox of
the configuration is searched; name one with --database. The exit status is 1 if nothing was cancelled.";

/// Cancel a scheduled event before it is due.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Cancel {
    /// The event's id
    #[arg(required_unless_present = "dedup_key", conflicts_with_all = ["topic", "dedup_key"])]
    event_id: Option<String>,
    /// With --dedup-key: the event's topic
    #[arg(long, value_name = "TOPIC", requires = "dedup_key")]
    topic: Option<String>,
    /// With --topic: the event's deduplication key
    #[arg(long, value_name = "KEY", requires = "topic", allow_hyphen_values = true)]
    dedup_key: Option<String>,
    #[command(flatten)]
    place: Where,
    #[command(flatten)]
    hands: Hands,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Cancels the event in each outbox that has it.
pub(crate) fn run(command: &Cancel) -> Result<(), Failure> {
    let cancellation =
        Cancellation::from_columns(command.event_id.clone(), command.topic.clone(), command.dedup_key.clone());
    let operation = Operation::Cancel { cancellation };
    let (mut databases, mut out) = (Vec::new(), Out::new());
    for path in hands::files(&command.place)? {
        let mut cancelled = false;
        command.hands.run(&path, Taking::NONE, &operation, |outcome| {
            cancelled = matches!(outcome, Outcome::Cancelled(true));
        })?;
        let database = path.display().to_string();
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
        (false, true) => Err(Failure::Finding),
        (false, false) => Err(Failure::user(
            "nothing was cancelled: there is no such scheduled event, or it is due or cancelled already",
            "run `litepost where ID` to see the event's state",
        )),
    }
}
