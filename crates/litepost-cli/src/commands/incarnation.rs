//! `litepost adopt` and `litepost fast-forward`: the two ways on with an outbox file that was restored or copied.
//!
//! Invariant: what is done stands in `litepost_audit`; a dry run tells the same and changes nothing.

use clap::Args;
use litepost_relay::config::Purpose;
use litepost_relay::stores::Location;
use litepost_store::operations::{Incarnated, Operation, Outcome};
use serde::Serialize;

use crate::args::Where;
use crate::failure::Failure;
use crate::hands::{Hands, Taking};
use crate::output::{self, Out, harmless};

const ADOPT: &str = "\
Examples:
  litepost adopt --database shop.db --dry-run
  litepost adopt --database shop.db --reason 'restored from the backup of Monday'

Use this for a copy of an outbox (a restored backup, a clone, or a file moved to another disk), or
when a destination has stopped after a failover. The outbox gets a new epoch, and delivery resumes
from its cursors. A SQL destination skips what its ledger proves to be applied; events that it may
have applied become dead letters with the code may_be_applied. Other destinations get the pending
events again, with the same IDs. Stop the original's relay first, unless both outboxes are meant to
stay in use.";

const FAST_FORWARD: &str = "\
Examples:
  litepost fast-forward --database shop.db --dry-run
  litepost fast-forward --database shop.db --destination shop.webhook --to 1200

Like `litepost adopt`, but marks all events (or those up to --to) as delivered without sending them,
including events of blocked keys. Use it when the destinations already have them. Dead letters are
kept.";

/// Go on with a restored or copied file, delivered from its cursors on.
#[derive(Debug, Args)]
#[command(after_help = ADOPT)]
pub(crate) struct Adopt {
    #[command(flatten)]
    place: Where,
    #[command(flatten)]
    how: How,
}

/// Go on with a restored or copied file, taking what it holds for delivered.
#[derive(Debug, Args)]
#[command(after_help = FAST_FORWARD)]
pub(crate) struct FastForward {
    #[command(flatten)]
    place: Where,
    /// Only for this destination, app.name
    #[arg(long, value_name = "APP.NAME")]
    destination: Option<String>,
    /// Up to this event, by its position or id, instead of the end of the log
    #[arg(long, value_name = "EVENT")]
    to: Option<String>,
    #[command(flatten)]
    how: How,
}

#[derive(Debug, Args)]
struct How {
    #[command(flatten)]
    taking: Taking,
    #[command(flatten)]
    hands: Hands,
    /// Also accept a file that is not detected as a copy, such as one restored in place
    #[arg(long)]
    in_place: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Done {
    database: String,
    dry_run: bool,
    #[serde(flatten)]
    what: Incarnated,
}

/// Adopts.
pub(crate) fn adopt(command: &Adopt) -> Result<(), Failure> {
    run(&command.place, &command.how, &Operation::Adopt { in_place: command.how.in_place })
}

/// Fast-forwards.
pub(crate) fn fast_forward(command: &FastForward) -> Result<(), Failure> {
    let files = [only(&command.place)?];
    let to = command.to.as_deref().map(|name| crate::event_name::resolve(name, &files, None)).transpose()?;
    let (destination, to) = (command.destination.clone(), to.map(|(_, seq)| seq));
    run(&command.place, &command.how, &Operation::FastForward { destination, to, in_place: command.how.in_place })
}

/// One file at a time: which one was restored is for the operator to say.
fn only(place: &Where) -> Result<Location, Failure> {
    let mut files = place.load(Purpose::Look)?.files();
    match files.pop() {
        Some(location) if files.is_empty() => Ok(location),
        _ => Err(Failure::user("the configuration names several outboxes", "name the restored one with --database")),
    }
}

fn run(place: &Where, how: &How, operation: &Operation) -> Result<(), Failure> {
    let location = only(place)?;
    let mut printed = Ok(());
    how.hands.run(&location, how.taking, operation, |outcome| match outcome {
        Outcome::Adopted(what) => {
            printed = tell(&location, how, what, if how.hands.dry_run { "would be" } else { "was" });
        }
        Outcome::AlreadyAdopted(what) => printed = tell(&location, how, what, "was already"),
        _ => {}
    })?;
    printed
}

fn tell(location: &Location, how: &How, what: Incarnated, words: &str) -> Result<(), Failure> {
    let done = Done { database: location.to_string(), dry_run: how.hands.dry_run, what };
    if how.json {
        return output::json(&done);
    }
    let mut out = Out::new();
    out.line(format_args!("{}: {words} adopted as epoch {}", done.database, done.what.epoch))?;
    for lane in &done.what.lanes {
        out.line(format_args!(
            "{} lane {}: from {} to {}, {} marked as delivered",
            harmless(&lane.destination),
            lane.lane,
            lane.from,
            lane.to,
            output::count(lane.taken_for_delivered, "event")
        ))?;
    }
    out.flush()
}
