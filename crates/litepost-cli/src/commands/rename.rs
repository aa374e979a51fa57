//! `litepost rename`: gives a destination's delivery state to its new name.
//!
//! Invariant: only files are changed whose configuration lists the new name and no longer the old one.

use clap::Args;
use litepost_relay::config::{Destination, LoadPurpose, OutboxFile};
use litepost_relay::rename::{RenameError, rename};
use litepost_store::operations::{Operator, destinations};
use serde_json::json;

use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::places;

const EXAMPLES: &str = "\
Examples:
  litepost rename shop.wh shop.warehouse --dry-run
  litepost rename shop.wh shop.warehouse
  litepost rename shop store                every destination of a renamed app

Change the name in the configuration first. The cursor, blocked keys, dead letters, receipts and counters move to the new name,
and so does the ledger in a SQL destination. If the command is interrupted, run it again.";

/// Move a destination's delivery state to its new name.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RenameCommand {
    /// The old name: app.name, or an app
    old: String,
    /// The new name, as it is in the configuration
    new: String,
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<std::path::PathBuf>,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Moves the delivery state of each matching destination to its new name, in every outbox, and prints the results.
pub(crate) fn run(command: &RenameCommand) -> Result<(), CommandError> {
    let files = places::config(command.config.as_deref(), LoadPurpose::Deliver)?.files();
    let routes = files.iter().flat_map(|file| file.routes.iter().map(move |(destination, _)| (file, destination)));
    let renames: Vec<_> = routes
        .filter_map(|(file, destination)| Some((file, old_name_of(command, destination)?, destination)))
        .collect();
    if renames.is_empty() {
        let message = format!("the configuration has no destination {}", harmless(&command.new));
        return Err(CommandError::user(
            message,
            "change the name in the configuration first; give two app.name, or two apps",
        ));
    }

    let is_configured =
        |file: &OutboxFile, name: &str| file.routes.iter().any(|(destination, _)| *destination.name == *name);
    if let Some((_, old_name, _)) = renames.iter().find(|(file, old_name, _)| is_configured(file, old_name)) {
        let message = format!("{} is still in the configuration", harmless(old_name));
        return Err(CommandError::user(message, "remove the old name; otherwise the relay would register it again"));
    }
    if let Some((_, old_name, destination)) = renames.iter().find(|(.., destination)| destination.is_replica()) {
        return Err(CommandError::user(
            format!("{} is a replica, which cannot be renamed", destination.name),
            format!("keep its name, or run `litepost forget {}`; the tables are then copied again", harmless(old_name)),
        ));
    }

    let mut results = Vec::new();
    for (file, old_name, destination) in renames.iter().filter(|(file, ..)| file.location().exists()) {
        let outcome = rename_in_outbox(command, file, old_name, destination)
            .map_err(|failure| failure.about(&file.location()))?;
        if let Some(is_changed) = outcome {
            results.push((file, old_name, &*destination.name, is_changed));
        }
    }
    if results.is_empty() {
        let message = format!("no outbox of {} knows {}", harmless(&command.new), harmless(&command.old));
        return Err(CommandError::user(message, "check the old name; `litepost status` lists the destinations"));
    }

    let audit = &command.hands;
    if command.json {
        let entries = results.iter().map(|(file, old_name, new_name, is_changed)| {
            json!({ "database": file.path.to_string_lossy(), "from": old_name, "to": new_name, "changed": is_changed })
        });
        return output::json(&json!({ "dry_run": audit.dry_run, "renamed": entries.collect::<Vec<_>>() }));
    }

    let mut out = BufferedStdout::new();
    for (file, old_name, new_name, is_changed) in results {
        let verb = if is_changed { audit.would("renamed", "would rename") } else { "already renamed" };
        out.line(format_args!("{verb} {} to {new_name} in {}", harmless(old_name), file.path.display()))?;
    }
    out.flush()
}

/// The old name of `destination`, if the command is about it.
fn old_name_of(command: &RenameCommand, destination: &Destination) -> Option<String> {
    if *destination.name == command.new {
        return Some(command.old.clone());
    }

    let name_within_app = &destination.short;
    let is_in_renamed_app = *destination.name == format!("{}.{}", command.new, name_within_app);
    is_in_renamed_app.then(|| format!("{}.{}", command.old, name_within_app))
}

/// Renames the destination in one outbox. Returns `Some(true)` if it did, `Some(false)` if that was done earlier, and
/// `None` if the outbox has never known `old_name`.
fn rename_in_outbox(
    command: &RenameCommand,
    file: &OutboxFile,
    old_name: &str,
    destination: &Destination,
) -> Result<Option<bool>, CommandError> {
    let RenameCommand { hands: audit, taking: handover, .. } = command;
    let mut operator = audit.open(&file.location(), *handover)?;
    if !has_destination(&operator, old_name)? {
        return Ok(operator.has_renamed(old_name, &destination.name)?.then_some(false));
    }

    // Without a ledger under the new name, the old one is not moved, so it must not be needed any more.
    let has_ledger = destination.factory.remembers();
    if !has_ledger {
        litepost_store::routing::check_ledger_change(&*file.location().store().stored_state()?, old_name, has_ledger)?;
    }

    // A relay that was killed holds its lanes until its lease has run out.
    operator = operator.outlast_leases(old_name)?;
    let rename_future = rename(&mut operator, file, old_name, destination, audit.dry_run);
    // Blocks on the future in a temporary runtime.
    match operation_args::asking(rename_future)? {
        Ok(()) => Ok(Some(true)),
        Err(RenameError::Store(error)) => Err(error.into()),
        Err(error) => {
            Err(CommandError::user(harmless(&error.to_string()), "repair the destination and run this command again"))
        }
    }
}

/// Whether `name` is registered in the outbox, or is the old name in an unfinished rename.
fn has_destination(operator: &Operator, name: &str) -> Result<bool, CommandError> {
    let (registered_names, unfinished_renames) =
        operator.read(|snapshot| Ok((destinations(snapshot)?, snapshot.unfinished_renames()?)))?;
    Ok(registered_names.iter().any(|registered_name| registered_name == name)
        || unfinished_renames.iter().any(|(old_name, _)| old_name == name))
}
