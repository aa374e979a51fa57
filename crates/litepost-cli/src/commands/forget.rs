//! `litepost forget`: takes a destination out of the outbox file that nobody delivers to any more.
//!
//! Invariant: a destination of the configuration is not forgotten in a file that it takes, since its relay would begin it anew.

use clap::Args;
use litepost_relay::config::Purpose;

use crate::args::Where;
use crate::failure::Failure;
use crate::hands::{self, Hands, Taking};
use crate::output::{self, Out, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost forget shop.old --dry-run
  litepost forget shop.old --reason 'the audit file is gone'

Use this after removing a destination from the configuration. Until then its pending events are kept
and count toward max_pending. Afterwards they are never delivered to it. If you add it again, it is
a new destination and receives every event still in the log, unless `start` is set.

With db_dir, a destination that is still configured is forgotten only in the files of tables that
have moved to another destination. Wait until that one has caught up.";

/// Forget a destination that was taken out of the configuration.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Forget {
    /// The destination, as APP.NAME
    destination: String,
    #[command(flatten)]
    place: Where,
    #[command(flatten)]
    taking: Taking,
    #[command(flatten)]
    hands: Hands,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Forgets.
pub(crate) fn run(command: &Forget) -> Result<(), Failure> {
    let name = &command.destination;
    let files = hands::files_of(&command.place, name)?;
    let outboxes = command.place.load(Purpose::Look)?.outboxes();
    let has_it = |path: &std::path::PathBuf| {
        let of_file = outboxes.iter().filter(|outbox| outbox.path == *path);
        of_file.flat_map(|outbox| &outbox.routes).any(|(destination, _)| *destination.name == **name)
    };
    let (taken, files): (Vec<_>, Vec<_>) = files.into_iter().partition(has_it);
    if let Some(path) = taken.first().filter(|_| files.is_empty()) {
        return Err(Failure::user(
            format!("{} is still in the configuration", harmless(name)),
            "remove it and run `litepost reload`; otherwise the relay would register it again",
        )
        .about(path));
    }
    let mut done = Vec::new();
    for path in &files {
        let mut operator = command.hands.open_taking(path, command.taking)?;
        done.push(operator.forget(name).map_err(|error| Failure::from(error).about(path))?);
    }
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "forgotten": done }));
    }
    let mut out = Out::new();
    for gone in done {
        out.line(format_args!(
            "{} {}, which had settled events up to {}; {} later events will not be delivered to it",
            command.hands.would("forgot", "would forget"),
            harmless(name),
            gone.acked,
            gone.events
        ))?;
    }
    out.flush()
}
