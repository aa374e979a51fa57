//! `litepost rename`: gives a destination's delivery state to its new name.
//!
//! Invariant: only files are changed whose configuration lists the new name and no longer the old one.

use clap::Args;
use litepost_core::{HintScope, hint};
use litepost_relay::config::{Destination, LoadPurpose, OutboxFile};
use litepost_relay::rename::{RenameError, rename};
use litepost_store::StoreError;
use litepost_store::operations::{Operator, destinations};
use serde_json::json;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, NotDone};
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, ProgressLines, harmless};
use crate::places::SelectedOutbox;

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
pub(crate) fn run(command: &RenameCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let outbox_args = OutboxArgs { config: command.config.clone(), ..OutboxArgs::default() };
    let selection = outbox_args.load_usable(LoadPurpose::Deliver, scope)?;
    let mut outboxes: Vec<_> = selection.each_outbox().iter().collect();
    outboxes.retain(|outbox| !renames_in(command, outbox).is_empty());
    check_renames(command, &outboxes)?;
    let is_any_unreadable = !selection.unreadable_beside(&outboxes).is_empty();
    outboxes.retain(|outbox| outbox.location.exists());

    let audit = &command.hands;
    let mut entries = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        outbox.warn_if_copy();
        for (file, old_name, destination) in renames_in(command, outbox) {
            let Some(is_changed) = rename_in_outbox(command, file, &old_name, destination)? else { continue };
            let new_name = &*destination.name;
            let database = file.location.to_string();
            entries.push(json!({ "database": database, "from": old_name, "to": new_name, "changed": is_changed }));
            if !command.json {
                let verb = if is_changed { audit.would("renamed", "would rename") } else { "already renamed" };
                lines.print(format_args!("{verb} {} to {new_name} in {database}", harmless(&old_name)));
            }
        }
        Ok(())
    });
    if entries.is_empty() && results.is_complete() {
        let message = format!("no outbox of {} knows {}", harmless(&command.new), harmless(&command.old));
        return Err(CommandError::user(message, hint!("check the old name; `litepost status` lists the destinations")));
    }

    results.with_partial_work(!entries.is_empty()).finish(|results| {
        if command.json {
            return output::json(&results.add_to(json!({ "dry_run": audit.dry_run, "renamed": entries })));
        }
        lines.finish()
    })?;
    // The relay would not deliver from a file that keeps the old name.
    if is_any_unreadable { Err(CommandError::Finding) } else { Ok(()) }
}

/// The destinations of `outbox` that the command is about, each with its file and its old name.
fn renames_in<'a>(
    command: &RenameCommand,
    outbox: &'a SelectedOutbox,
) -> Vec<(&'a OutboxFile, String, &'a Destination)> {
    let routes =
        outbox.configured.iter().flat_map(|file| file.routes.iter().map(move |(destination, _)| (file, destination)));
    routes.filter_map(|(file, destination)| Some((file, old_name_of(command, destination)?, destination))).collect()
}

/// Fails unless the configuration allows the renames.
fn check_renames(command: &RenameCommand, outboxes: &[&SelectedOutbox]) -> Result<(), CommandError> {
    let renames: Vec<_> = outboxes.iter().flat_map(|outbox| renames_in(command, outbox)).collect();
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
            hint!("keep its name, or run `litepost forget {}`; the tables are then copied again", harmless(old_name)),
        ));
    }
    Ok(())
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
) -> Result<Option<bool>, NotDone> {
    let RenameCommand { hands: audit, taking: handover, .. } = command;
    let about = |error: StoreError| CommandError::from(error).about(&file.location);
    let mut operator = audit.open(&file.location, *handover)?;
    if !has_destination(&operator, old_name).map_err(about)? {
        return Ok(operator.has_renamed(old_name, &destination.name).map_err(about)?.then_some(false));
    }

    // Without a ledger under the new name, the old one is not moved, so it must not be needed any more.
    let has_ledger = destination.factory.capabilities().remembers;
    if !has_ledger {
        let state = file.location.store().stored_state().map_err(about)?;
        litepost_store::routing::check_ledger_change(&*state, old_name, has_ledger).map_err(about)?;
    }

    // A relay that was killed holds its lanes until its lease has run out.
    if command.taking.wait.is_none() {
        operator = operator.outlast_leases(old_name).map_err(about)?;
    }
    let rename_future = rename(&mut operator, file, old_name, destination, audit.dry_run);
    // Blocks on the future in a temporary runtime.
    match operation_args::asking(rename_future)? {
        Ok(()) => Ok(Some(true)),
        Err(RenameError::Store(error)) => Err(about(error).into()),
        Err(error) => {
            let hint = "repair the destination and run this command again";
            Err(NotDone::FailsEverywhere(CommandError::user(harmless(&error.to_string()), hint).about(&file.location)))
        }
    }
}

/// Whether `name` is registered in the outbox, or is the old name in an unfinished rename.
fn has_destination(operator: &Operator, name: &str) -> Result<bool, StoreError> {
    let (registered_names, unfinished_renames) =
        operator.read(|snapshot| Ok((destinations(snapshot)?, snapshot.unfinished_renames()?)))?;
    Ok(registered_names.iter().any(|registered_name| registered_name == name)
        || unfinished_renames.iter().any(|(old_name, _)| old_name == name))
}
