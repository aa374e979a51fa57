//! `litepost audit`: who did what to delivery, when and why. Read-only.

use clap::Args;
use litepost_core::HintScope;
use litepost_relay::config::LoadPurpose;
use litepost_store::operations::{AuditEntry, CommandSelector};
use serde::Serialize;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::{report, store};

const EXAMPLES: &str = "\
Examples:
  litepost audit
  litepost audit --destination shop.webhook -n 20
  litepost audit --database shop.db --json";

/// Show who did what to delivery, and why.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AuditCommand {
    /// Show only operations on this destination
    #[arg(long, value_name = "APP.NAME")]
    destination: Option<String>,
    /// Maximum number of recent entries per outbox file
    #[arg(long, short = 'n', value_name = "N", default_value_t = 50)]
    limit: u32,
    #[command(flatten)]
    place: OutboxArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct FileAuditEntry {
    #[serde(flatten)]
    entry: AuditEntry,
    database: String,
}

/// Shows it.
pub(crate) fn run(command: &AuditCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = command.place.load_usable(LoadPurpose::Look, scope)?;
    let destination = command.destination.as_deref();
    if let Some(destination) = destination {
        selection.check_selector(CommandSelector::Audit(destination))?;
    }

    let mut entries: Vec<FileAuditEntry> = Vec::new();
    let mut has_more = false;
    let outboxes = selection.existing();
    for outbox in &outboxes {
        // One further entry shows whether the list is cut.
        let probe_limit = command.limit.saturating_add(1);
        let newest = store::read(&outbox.location, |snapshot| snapshot.audit_entries(destination, None, probe_limit))?;
        let is_cut = newest.len() > command.limit as usize;
        has_more |= is_cut;
        let with_file = |entry| FileAuditEntry { entry, database: outbox.location.to_string() };
        entries.extend(newest.into_iter().skip(is_cut.into()).map(with_file));
    }
    entries.sort_by_key(|FileAuditEntry { entry, .. }| entry.at);

    if has_more {
        report::say(&format!("showing the newest {}; raise --limit to see more", entries.len()));
    }
    if command.json {
        return output::json(&serde_json::json!({ "audit": entries, "has_more": has_more }));
    }
    let mut out = BufferedStdout::new();
    if entries.is_empty() && !has_more {
        out.line("the audit log is empty")?;
    }
    for FileAuditEntry { entry, database } in entries {
        let at = jiff::Timestamp::from_millisecond(entry.at.0)
            .map_or_else(|_| entry.at.0.to_string(), |at| at.strftime("%F %TZ").to_string());
        let about = entry.destination.as_deref().unwrap_or("-");
        let reason = entry.reason.as_deref().map_or_default(|reason| format!(" ({})", harmless(reason)));
        let (actor, about) = (harmless(&entry.actor), harmless(about));
        out.line(format_args!(
            "{}{at}  {actor}  {}  {about}{reason}  {}",
            output::outbox_prefix(database, outboxes.len() > 1),
            entry.action,
            harmless(&entry.detail.to_string())
        ))?;
    }
    out.flush()
}
