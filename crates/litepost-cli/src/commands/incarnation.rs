//! `litepost adopt` and `litepost fast-forward`: the two ways on with an outbox file that was restored or copied.
//!
//! Invariant: what is done stands in `litepost_audit`; a dry run tells the same and changes nothing.

mod pattern;

use std::path::Path;

use clap::Args;
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{EpochChangeReport, Operation, OperationOutcome};
use serde::Serialize;

use crate::args::{OutboxArgs, accept_pattern};
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;

const ADOPT: &str = "\
Examples:
  litepost adopt --database shop.db --dry-run
  litepost adopt --database shop.db --reason 'restored from the backup of Monday'
  litepost adopt --database 'tenants/*.db'

Use this for a copy of an outbox (a restored backup, a clone, or a file moved to another disk), or
when a destination has stopped after a failover. The outbox gets a new epoch, and delivery resumes
from its cursors. A SQL destination skips what its ledger proves to be applied; events that it may
have applied become dead letters with the code may_be_applied. Other destinations get the pending
events again, with the same IDs. Stop the original's relay first, unless both outboxes are meant to
stay in use.

With a pattern, each match that is detected as a copy is adopted, unless another match has the same
origin. The exit status is 1 if a copy was skipped or a file could not be read or adopted.";

const FAST_FORWARD: &str = "\
Examples:
  litepost fast-forward --database shop.db --dry-run
  litepost fast-forward --database shop.db --destination shop.webhook --to 1200

Like `litepost adopt`, but marks all events (or those up to --to) as delivered without sending them,
including events of blocked keys. Use it when the destinations already have them. Dead letters are
kept.";

const NAME_ONE: &str = "name only the restored one, with --database FILE";

/// Go on with a restored or copied file, delivered from its cursors on.
#[derive(Debug, Args)]
#[command(after_help = ADOPT, mut_args = accept_pattern)]
pub(crate) struct AdoptCommand {
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    how: EpochChangeArgs,
}

/// Go on with a restored or copied file, taking what it holds for delivered.
#[derive(Debug, Args)]
#[command(after_help = FAST_FORWARD)]
pub(crate) struct FastForwardCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Only for this destination, app.name
    #[arg(long, value_name = "APP.NAME")]
    destination: Option<String>,
    /// Up to this event, by its position or id, instead of the end of the log
    #[arg(long, value_name = "EVENT")]
    to: Option<String>,
    #[command(flatten)]
    how: EpochChangeArgs,
}

#[derive(Debug, Args)]
struct EpochChangeArgs {
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Also accept a file that is not detected as a copy, such as one restored in place
    #[arg(long)]
    in_place: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct EpochChangeOutput {
    database: String,
    dry_run: bool,
    /// What precedes "adopted" in the text output.
    #[serde(skip)]
    verb: &'static str,
    #[serde(flatten)]
    what: EpochChangeReport,
}

/// Adopts.
pub(crate) fn adopt(AdoptCommand { place, how }: &AdoptCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let in_directory = place.directory_or_file().map(|directory| directory.join("*.db"));
    let mut place = place.load(LoadPurpose::Look, scope)?;
    if place.expand_pattern()?.is_some() {
        let files: Vec<_> = place.files().iter().filter_map(|location| Some(location.file()?.to_owned())).collect();
        return pattern::adopt_copies(&files, how, scope);
    }
    let patterns = place.patterns().map(|(_, pattern)| pattern).chain(in_directory.as_deref());
    let command = |pattern: &Path| hint!("`litepost adopt --database {}`", pattern.display());
    let commands = Hint::join(patterns.filter(|_| !how.in_place).map(command), " and ");
    let hint =
        if commands.is_empty() { NAME_ONE.into() } else { hint!("{NAME_ONE}, or adopt every copy with {commands}") };
    run(&only(&place, hint)?, how, &Operation::Adopt { in_place: how.in_place })
}

/// Fast-forwards.
pub(crate) fn fast_forward(command: &FastForwardCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let files = [only(&command.place.load(LoadPurpose::Look, scope)?, NAME_ONE)?];
    crate::event_name::refuse_ambiguous_numbers(command.to.as_slice(), &files, crate::event_name::PREFIXES)?;
    let to = command.to.as_deref().map(|name| crate::event_name::resolve_event(name, &files, None)).transpose()?;
    let (destination, to) = (command.destination.clone(), to.map(|(_, seq)| seq));
    run(&files[0], &command.how, &Operation::FastForward { destination, to, in_place: command.how.in_place })
}

/// The only outbox of `place`. Among several, only the operator knows which one was restored.
fn only(place: &OutboxSelection, hint: impl Into<Hint>) -> Result<OutboxLocation, CommandError> {
    place.warn_of_unreadable();
    let mut files = place.files();
    let subject = if place.config().is_some() { "the configuration names" } else { "the directory has" };
    match files.pop() {
        Some(location) if files.is_empty() => Ok(location),
        Some(_) => Err(CommandError::user(format!("{subject} several outboxes"), hint)),
        None => Err(CommandError::user(format!("{subject} no outbox"), "name the restored one with --database FILE")),
    }
}

fn run(location: &OutboxLocation, how: &EpochChangeArgs, operation: &Operation) -> Result<(), CommandError> {
    match how.apply(location, operation)? {
        Some(done) if how.json => output::json(&done),
        Some(done) => done.print(),
        None => Ok(()),
    }
}

impl EpochChangeArgs {
    fn apply(
        &self,
        location: &OutboxLocation,
        operation: &Operation,
    ) -> Result<Option<EpochChangeOutput>, CommandError> {
        let (mut done, dry_run) = (None, self.hands.dry_run);
        self.hands.run(
            &crate::places::SelectedOutbox { location: location.clone(), configured: None },
            self.taking,
            operation,
            |outcome| {
                let (what, verb) = match outcome {
                    OperationOutcome::Adopted(what) => (what, self.hands.would("was", "would be")),
                    OperationOutcome::AlreadyAdopted(what) => (what, "was already"),
                    _ => return,
                };
                done = Some(EpochChangeOutput { database: location.to_string(), dry_run, verb, what });
            },
        )?;
        Ok(done)
    }
}

impl EpochChangeOutput {
    fn print(&self) -> Result<(), CommandError> {
        let mut out = BufferedStdout::new();
        out.line(format_args!("{}: {} adopted as epoch {}", self.database, self.verb, self.what.epoch))?;
        for lane in &self.what.lanes {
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
}
