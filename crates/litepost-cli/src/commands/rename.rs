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

/// Renames.
pub(crate) fn run(command: &RenameCommand) -> Result<(), CommandError> {
    let files = places::config(command.config.as_deref(), LoadPurpose::Deliver)?.files();
    let routes = files.iter().flat_map(|file| file.routes.iter().map(move |(to, _)| (file, to)));
    let routes: Vec<_> = routes.filter_map(|(file, to)| Some((file, old_name(command, to)?, to))).collect();
    if routes.is_empty() {
        let message = format!("the configuration has no destination {}", harmless(&command.new));
        return Err(CommandError::user(
            message,
            "change the name in the configuration first; give two app.name, or two apps",
        ));
    }
    if let Some((_, from, _)) = routes.iter().find(|(file, from, _)| file.routes.iter().any(|(d, _)| *d.name == **from))
    {
        let message = format!("{} is still in the configuration", harmless(from));
        return Err(CommandError::user(message, "remove the old name; otherwise the relay would register it again"));
    }
    if let Some((_, from, to)) = routes.iter().find(|(.., to)| to.is_replica()) {
        return Err(CommandError::user(
            format!("{} is a replica, which cannot be renamed", to.name),
            format!("keep its name, or run `litepost forget {}`; the tables are then copied again", harmless(from)),
        ));
    }
    let mut done = Vec::new();
    for (file, from, to) in routes.iter().filter(|(file, ..)| file.location().exists()) {
        let changed = in_file(command, file, from, to).map_err(|failure| failure.about(&file.location()))?;
        done.extend(changed.map(|changed| (file, from, &*to.name, changed)));
    }
    if done.is_empty() {
        let message = format!("no outbox of {} knows {}", harmless(&command.new), harmless(&command.old));
        return Err(CommandError::user(message, "check the old name; `litepost status` lists the destinations"));
    }
    if command.json {
        let entries = done.iter().map(|(file, from, to, changed)| {
            json!({ "database": file.path.to_string_lossy(), "from": from, "to": to, "changed": changed })
        });
        return output::json(&json!({ "dry_run": command.hands.dry_run, "renamed": entries.collect::<Vec<_>>() }));
    }
    let mut out = BufferedStdout::new();
    for (file, from, to, changed) in done {
        let verb = if changed { command.hands.would("renamed", "would rename") } else { "already renamed" };
        out.line(format_args!("{verb} {} to {to} in {}", harmless(from), file.path.display()))?;
    }
    out.flush()
}

/// The old name of `to`, if the command is about it.
fn old_name(command: &RenameCommand, to: &Destination) -> Option<String> {
    if *to.name == command.new {
        return Some(command.old.clone());
    }
    (*to.name == format!("{}.{}", command.new, to.short)).then(|| format!("{}.{}", command.old, to.short))
}

/// Whether the file was changed; `None` if it has never known `from`.
fn in_file(
    command: &RenameCommand,
    file: &OutboxFile,
    from: &str,
    to: &Destination,
) -> Result<Option<bool>, CommandError> {
    let mut operator = command.hands.open(&file.location(), command.taking)?;
    if !knows(&operator, from)? {
        return Ok(operator.has_renamed(from, &to.name)?.then_some(false));
    }
    // Without a ledger under the new name, the old one is not moved, so it must not be needed any more.
    if !to.factory.remembers() {
        litepost_store::routing::check_ledger_change(&*file.location().store().stored_state()?, from, false)?;
    }
    // A relay that was killed holds its lanes until its lease has run out.
    operator = operator.outlast_leases(from)?;
    match operation_args::asking(rename(&mut operator, file, from, to, command.hands.dry_run))? {
        Ok(()) => Ok(Some(true)),
        Err(RenameError::Store(error)) => Err(error.into()),
        Err(other) => {
            Err(CommandError::user(harmless(&other.to_string()), "repair the destination and run this command again"))
        }
    }
}

fn knows(operator: &Operator, name: &str) -> Result<bool, CommandError> {
    let (registered, unfinished) =
        operator.read(|snapshot| Ok((destinations(snapshot)?, snapshot.unfinished_renames()?)))?;
    Ok(registered.iter().any(|known| known == name) || unfinished.iter().any(|(old, _)| old == name))
}
