//! `litepost dead`: the events that could not be delivered, and what an operator does with them.
//!
//! Invariant: nothing is ever deleted for being undeliverable; only `purge`, asked to, deletes what was dealt with.

mod act;
mod edit;
mod preview;
pub(super) mod refusals;
mod replay;
mod select;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use litepost_core::HintScope;
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoredValue;
use litepost_store::browse::EventPreview;
use litepost_store::dead::{self, DeadEvent, DeadFilter, DeadSummary};
use litepost_store::operations::OperationError;
use litepost_store::search::with_headers;

use super::locate::time;
use crate::args::OutboxArgs;
use crate::failed_events::{self, AttemptLimits, DetailTable};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::{OutboxSelection, SelectedOutbox};
use crate::{places, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost dead list --database shop.db
  litepost dead list --destination shop.webhook --json
  litepost dead show 17 --database shop.db
  litepost dead replay 17 18 --reason 'the bug is fixed'
  litepost dead replay --destination shop.webhook --error-code 500 --since 2h --rate 50/s --dry-run
  litepost dead replay 17 --destination shop.webhook --key order-501 --in-order
  litepost dead replay --destination shop.webhook --in-order
  litepost dead edit 17 --payload '{\"total\": 10}' --reason 'the total was wrong'
  litepost dead edit 17 --payload '{\"total\": 10}' --in-order
  litepost dead discard --destination shop.webhook --until 2026-01-31
  litepost dead purge --older-than 30d
  litepost dead export --destination shop.webhook > letters.jsonl";

/// Look at the events that could not be delivered; replay, edit, discard, export them.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeadCommand {
    #[command(subcommand)]
    action: DeadSubcommand,
}

#[derive(Debug, Subcommand)]
enum DeadSubcommand {
    /// List dead letters, oldest first
    #[command(after_help = EXAMPLES)]
    List(DeadListCommand),
    /// Show one dead letter in full
    #[command(after_help = EXAMPLES)]
    Show(DeadShowCommand),
    /// Send dead letters to their destination again
    #[command(after_help = EXAMPLES)]
    Replay(Box<replay::ReplayCommand>),
    /// Replay one dead letter with a new payload or headers
    #[command(after_help = EXAMPLES)]
    Edit(edit::EditCommand),
    /// Mark dead letters as discarded, without deleting them
    #[command(after_help = EXAMPLES)]
    Discard(Box<act::DiscardCommand>),
    /// Delete dead letters that were replayed or discarded
    #[command(after_help = EXAMPLES)]
    Purge(Box<act::PurgeCommand>),
    /// Print complete dead letters as JSON lines
    #[command(after_help = EXAMPLES)]
    Export(act::ExportCommand),
}

/// List dead letters.
#[derive(Debug, Args)]
struct DeadListCommand {
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    by: select::DeadFilterArgs,
    /// Include replayed and discarded dead letters
    #[arg(long)]
    done_too: bool,
    /// List only dead letters after this ID, for paging
    #[arg(long, value_name = "ID", default_value_t = 0)]
    after: i64,
    /// Maximum number of results per outbox file
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Show one dead letter.
#[derive(Debug, Args)]
struct DeadShowCommand {
    /// Dead letter ID, from `litepost dead list`, or the event's id
    dead_id: String,
    #[command(flatten)]
    place: OutboxArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Looks.
pub(crate) fn run(command: &DeadCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    match &command.action {
        DeadSubcommand::List(list) => list_all(list, scope),
        DeadSubcommand::Show(show) => show_one(show, scope),
        DeadSubcommand::Replay(replay) => replay::replay(replay, scope),
        DeadSubcommand::Edit(edit) => edit::edit(edit, scope),
        DeadSubcommand::Discard(discard) => act::discard(discard, scope),
        DeadSubcommand::Purge(purge) => act::purge(purge, scope),
        DeadSubcommand::Export(export) => act::export(export, scope),
    }
}

fn list_all(list: &DeadListCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = list.place.load_usable(LoadPurpose::Look, scope)?;
    list.by.check(&selection)?;
    let files = places::locations(&selection.existing());
    let several = files.len() > 1;
    let limits = AttemptLimits::of(&selection);
    let mut total = 0;
    let mut found: Vec<(&OutboxLocation, DeadSummary, EventPreview)> = Vec::new();
    for location in &files {
        let filter = DeadFilter {
            done: if list.done_too { None } else { Some(false) },
            after: list.after,
            limit: list.limit,
            ..list.by.filter()
        };
        let letters: Vec<_> = store::read(location, |snapshot| {
            let with_preview = |letter: DeadSummary| {
                let preview =
                    EventPreview::of_dead(snapshot, &letter, limits.max_attempts(location, &letter.destination))?;
                Ok((location, letter, preview))
            };
            total += snapshot.count_dead(&filter)?;
            snapshot.dead_letters(&filter)?.into_iter().map(with_preview).collect()
        })?;
        found.extend(letters);
    }
    print_list(list, &found, total, several)?;

    if let Some((_, last, _)) = found.last().filter(|_| usize::try_from(total).is_ok_and(|total| total > found.len())) {
        // Each file has its own IDs.
        let paging = if several { String::new() } else { format!(", or continue with --after {}", last.dead_id) };
        report::say(&format!("showing {} of {total}; raise --limit to see more{paging}", found.len()));
    }
    Ok(())
}

fn print_list(
    list: &DeadListCommand,
    found: &[(&OutboxLocation, DeadSummary, EventPreview)],
    total: i64,
    several: bool,
) -> Result<(), CommandError> {
    if list.json {
        let letters =
            found.iter().map(|(location, letter, preview)| failed_events::row_to_json(letter, preview, location));
        return output::json(&serde_json::json!({ "dead": letters.collect::<Vec<_>>(), "total": total }));
    }
    if found.is_empty() {
        return output::line("no dead letters");
    }
    let mut listing = DetailTable::new(["ID", "DESTINATION", "SEQ", "TOPIC", "KEY", "REASON", "TYPE"]);
    for (location, letter, preview) in found {
        let id = if several { format!("{location} {}", letter.dead_id) } else { letter.dead_id.to_string() };
        let (seq, key) = (letter.seq.to_string(), letter.key.as_deref().unwrap_or_default());
        let cells = [&letter.destination, &seq, &letter.topic, key, &letter.reason, &letter.kind];
        listing.add_event(&id, &cells, preview, letter.error.as_deref().or(letter.error_code.as_deref()));
    }
    output::line(listing.render())
}

fn show_one(show: &DeadShowCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = show.place.load_usable(LoadPurpose::Look, scope)?;
    let (SelectedOutbox { location, .. }, letter) = find(&selection, &show.dead_id)?;
    let traceback = store::read(location, |snapshot| dead::traceback(snapshot, letter.summary.dead_id))?;
    if show.json {
        let mut document = litepost_web::dead_document(&letter);
        if let Some(traceback) = traceback {
            document["traceback"] = traceback.into();
        }
        return output::json(&with_headers(&document, letter.headers.as_deref()));
    }
    print_dead_letter(&letter)?;
    let mut out = BufferedStdout::new();
    for line in traceback.iter().flat_map(|text| std::iter::once("").chain(text.lines())) {
        out.line(harmless(line))?;
    }
    out.flush()
}

/// The dead letter with this ID or event id, and the one outbox that has it.
fn find<'a>(selection: &'a OutboxSelection, name: &str) -> Result<(&'a SelectedOutbox, DeadEvent), CommandError> {
    let outboxes = selection.existing();
    let files = places::locations(&outboxes);
    let (files, dead_id) = if let Ok(dead_id) = name.parse() { (files, dead_id) } else { only_of_event(&files, name)? };
    let mut found = Vec::new();
    for location in files {
        let letter = store::read(&location, |snapshot| dead::show(snapshot, dead_id))?;
        found.extend(outboxes.iter().copied().find(|outbox| outbox.location == location).zip(letter));
    }
    if found.len() > 1 {
        return Err(CommandError::user(
            format!("several outboxes have a dead letter {dead_id}"),
            "name the outbox with --database",
        ));
    }
    Ok(found.pop().ok_or(OperationError::UnknownDeadLetter(dead_id))?)
}

/// The event's open dead letter, or else its newest one.
fn only_of_event(files: &[OutboxLocation], id: &str) -> Result<(Vec<OutboxLocation>, i64), CommandError> {
    let (location, newest, open) = select::of_event(files, id)?;
    match open[..] {
        [] => Ok((vec![location], newest)),
        [only] => Ok((vec![location], only)),
        _ => Err(CommandError::user(
            format!("event {} has the dead letters {open:?}", harmless(id)),
            "give one of these IDs",
        )),
    }
}

fn print_dead_letter(letter: &DeadEvent) -> Result<(), CommandError> {
    let summary = &letter.summary;
    let mut lines = vec![
        ("dead letter", summary.dead_id.to_string()),
        ("destination", summary.destination.clone()),
        ("reason", summary.reason.clone()),
        ("attempts", summary.attempts.to_string()),
        ("error code", summary.error_code.clone().unwrap_or_default()),
        ("error", summary.error.clone().unwrap_or_default()),
        ("dead since", time(summary.dead_at.0)),
        ("replayed", summary.replayed_at.map_or_default(|at| time(at.0))),
        ("replayed as", summary.replayed_as.map_or_default(|seq| seq.to_string())),
        ("discarded", summary.discarded_at.map_or_default(|at| time(at.0))),
        ("seq", summary.seq.to_string()),
        ("id", summary.id.clone()),
        ("topic", summary.topic.clone()),
        ("key", summary.key.clone().unwrap_or_default()),
        ("type", summary.kind.clone()),
        ("written", time(letter.created_at.0)),
        ("headers", letter.headers.clone().unwrap_or_default()),
    ];
    lines.retain(|(_, value)| !value.is_empty());
    let mut out = BufferedStdout::new();
    for (name, value) in lines {
        out.line(format_args!("{name:<12} {}", harmless(&value)))?;
    }
    match &letter.payload {
        StoredValue::Text(text) => out.line(format_args!("payload      {}", harmless(text)))?,
        StoredValue::Blob(bytes) => {
            out.line(format_args!("payload      ({} bytes) base64 {}", bytes.len(), BASE64.encode(bytes)))?;
        }
        _ => out.line("payload      (none)")?,
    }
    out.flush()
}
