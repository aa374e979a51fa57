//! `litepost backup` and `litepost restore`.
//!
//! Invariant: the library does both; a restored file is a new incarnation.

use std::path::{Path, PathBuf};

use clap::Args;
use litepost_store::operations::AuditAttribution;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};

const BACKUP: &str = "\
Examples:
  litepost backup --database shop.db backups/shop-2026-11-30.db

The backup is a consistent snapshot. The application and the relay can keep running. To restore it,
run `litepost restore BACKUP --database FILE`.";

const RESTORE: &str = "\
Examples:
  litepost restore backups/shop-2026-11-30.db --database shop.db --reason 'disk failed'

The restored file gets a new epoch, and delivery resumes from the backup's cursors. Events that were
pending in the backup are delivered again, except to a SQL destination: those that it has applied are
skipped, and those that it may have applied become dead letters with the code may_be_applied. If the
destinations already have them, run `litepost fast-forward --in-place` afterwards.";

/// Copy an outbox file while it is in use.
#[derive(Debug, Args)]
#[command(after_help = BACKUP)]
pub(crate) struct BackupCommand {
    /// The database that holds the outbox
    #[arg(long, short = 'd', value_name = "FILE", value_parser = crate::args::DatabaseNameParser)]
    database: PathBuf,
    /// Path of the backup to write
    #[arg(value_parser = crate::args::DatabaseNameParser)]
    to: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    replace: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Make an outbox file from a backup.
#[derive(Debug, Args)]
#[command(after_help = RESTORE)]
pub(crate) struct RestoreCommand {
    /// The backup to restore
    #[arg(value_parser = crate::args::DatabaseNameParser)]
    from: PathBuf,
    /// The database to create
    #[arg(long, short = 'd', value_name = "FILE", value_parser = crate::args::DatabaseNameParser)]
    database: PathBuf,
    /// Overwrite an existing database; no program may have it open
    #[arg(long)]
    replace: bool,
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Name to record in the audit log [default: the current user]
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Copies.
pub(crate) fn backup(command: &BackupCommand) -> Result<(), CommandError> {
    crate::platform::clean_up_on_stop_signal(litepost::backup::remove_own_partial_copies);
    let saved = litepost::backup::backup(&command.database, &command.to, command.replace)
        .map_err(|error| CommandError::from(error).about(&command.database))?;
    if command.json {
        return output::json(&saved);
    }
    let (file, bytes) = (shown(&saved.file), saved.bytes);
    output::line(format_args!("{file}: {bytes} bytes, epoch {}, events up to {}", saved.epoch, saved.head))
}

/// Goes back.
pub(crate) fn restore(command: &RestoreCommand) -> Result<(), CommandError> {
    let actor = command.actor.clone().or_else(crate::platform::user_name).unwrap_or_else(|| "unknown".into());
    let who = AuditAttribution { actor, reason: command.reason.clone() };
    crate::platform::clean_up_on_stop_signal(litepost::backup::remove_own_partial_copies);
    let (saved, lanes) = litepost::backup::restore(&command.from, &command.database, who, command.replace)
        .map_err(|error| CommandError::from(error).about(&command.from))?;
    if command.json {
        return output::json(&serde_json::json!({ "restored": saved, "lanes": lanes.lanes }));
    }
    let mut out = BufferedStdout::new();
    let file = shown(&saved.file);
    out.line(format_args!("{file} is epoch {} now, with events up to {}", saved.epoch, saved.head))?;
    out.line("events that were pending in the backup may be delivered again")?;
    out.flush()
}

fn shown(path: &Path) -> String {
    output::harmless(&path.display().to_string())
}
