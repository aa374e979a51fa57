//! `litepost prune`: deletes what every destination has settled, at once, and gives the room back when asked to.
//!
//! A running relay prunes by itself. Invariant: only what the guards in the database allow goes, in small transactions, so
//! that producers need not wait.

use clap::Args;
use litepost::lanes::{CheckpointMode, LaneStore};
use litepost_core::{HintScope, Millis};
use litepost_relay::config::App;
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::RetentionPolicy;
use litepost_store::{LaneWrite, StoreError, jobs, retention};
use serde::Serialize;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::output::{self, ProgressLines};
use crate::places::{DopplerWait, SelectedOutbox};
use crate::{clock, file_loop, store};

const EXAMPLES: &str = "\
Examples:
  litepost prune                                 delete events beyond `retain` and `retain_rows`
  litepost prune --now                           delete all settled events
  litepost prune --database shop.db --now --vacuum

A running relay prunes automatically; use this command to free space immediately. --vacuum returns
free pages to the file system in small steps. It works on files created by `litepost migrate`. For
other files, stop the application and run once: sqlite3 FILE 'PRAGMA auto_vacuum = INCREMENTAL;
VACUUM'.";

/// Receipts stay this long when no configuration says otherwise, milliseconds.
const RECEIPTS_MS: i64 = 30 * 86_400_000;
/// Events in one round of receipts.
const RECEIPT_ROWS: u32 = 10_000;
/// Transactions after which the WAL is moved, so that it does not grow with what is pruned.
const CHECKPOINT_EVERY: u32 = 20;

/// Delete delivered events now.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PruneCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Delete all settled events, ignoring `retain` and `retain_rows`
    #[arg(long)]
    now: bool,
    /// Return free pages to the file system
    #[arg(long)]
    vacuum: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct PruneOutput {
    database: String,
    pruned: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    freed_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    free_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    can_shrink: Option<bool>,
}

/// Prunes every file that was named.
pub(crate) fn run(command: &PruneCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = command.place.load_with_settings(DopplerWait::Full, scope)?;
    if !command.now {
        selection.warn_of_missing_settings("the retention that the relay has stored applies");
    }
    let mut outboxes = selection.distinct();
    outboxes.retain(|outbox| {
        outbox.location.exists() || outbox.configured.as_ref().is_none_or(|file| file.table.is_none())
    });

    let mut all = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        let location = &outbox.location;
        let keep = retention_of(command, outbox).map_err(|failure| failure.about(location))?;
        outbox.warn_if_copy();
        let done =
            one(location, keep, selection.app_of(outbox), command.vacuum).map_err(|failure| failure.about(location))?;
        if !command.json {
            lines.print(describe(&done));
        }
        all.push(done);
        Ok(())
    });

    results.finish(|results| {
        if command.json {
            output::json(&results.add_to(serde_json::json!({ "databases": all })))
        } else {
            lines.finish()
        }
    })
}

/// The configured retention, or else the one that the outbox's relay has stored.
fn retention_of(command: &PruneCommand, outbox: &SelectedOutbox) -> Result<RetentionPolicy, CommandError> {
    let policy = match &outbox.configured {
        Some(file) => Some(file.policy.retention()),
        None => store::read(&outbox.location, |snapshot| retention::load_policy(snapshot.stored()))?,
    };

    match policy {
        Some(policy) if command.now => Ok(RetentionPolicy { retain_ms: None, retain_rows: None, ..policy }),
        Some(policy) => Ok(policy),
        None if command.now => {
            Ok(RetentionPolicy { retain_receipts_ms: Some(RECEIPTS_MS), ..RetentionPolicy::default() })
        }
        None => Err(CommandError::user(
            "it is not known which delivered events to keep, because no relay has stored its retention",
            "run this in the configuration's directory, or start the relay once; to delete all settled events, add --now",
        )),
    }
}

fn describe(done: &PruneOutput) -> String {
    let pruned = format!("{}: {} pruned", done.database, output::count(done.pruned, "event"));
    let room = match (done.can_shrink, done.freed_bytes, done.free_bytes) {
        (Some(true), Some(freed), _) => format!(", {} freed", output::size(freed)),
        (Some(false), _, Some(free)) if free > 0 => format!(
            "; {} are free in the file, which cannot shrink incrementally (see `litepost prune --help`)",
            output::size(free)
        ),
        _ => String::new(),
    };
    format!("{pruned}{room}")
}

fn one(
    location: &OutboxLocation,
    keep: RetentionPolicy,
    app: Option<&App>,
    vacuum: bool,
) -> Result<PruneOutput, CommandError> {
    if vacuum {
        store::require_sqlite(location, "--vacuum")?;
    }
    let database = location.to_string();
    let unrouted = app.map(App::unrouted_retention);
    let mut store = match location {
        OutboxLocation::File(path) => LaneStore::open(path)?,
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => {
            let store = outbox.store();
            let mut lanes = litepost_store::Store::lanes(&store)?;
            unrouted.map_or(Ok(()), |retention| store.set_retain_unrouted(retention))?;
            let pruned = prune(&mut *lanes, keep, |_| Ok(()))?;
            store.reclaim()?;
            return Ok(PruneOutput { database, pruned, freed_bytes: None, free_bytes: None, can_shrink: None });
        }
    };
    store.keep_reserve()?;
    store.drop_stale_statistics()?;
    unrouted.map_or(Ok(()), |retention| store.set_retain_unrouted(retention))?;
    let pruned = prune(&mut store, keep, |store| store.checkpoint(CheckpointMode::Passive).map(drop))?;
    let vacuumed = if vacuum { Some(store.vacuum()?) } else { None };

    let is_space_low = store.keep_reserve()?;
    if is_space_low {
        // Pruning's own WAL occupies space that the reserve has just lent to the application. The events are pruned
        // even if the WAL cannot be emptied now, so that is no failure.
        let _ = store.checkpoint(CheckpointMode::Truncate);
    }

    Ok(PruneOutput {
        database,
        pruned,
        freed_bytes: vacuumed.map(|done| done.freed_bytes),
        free_bytes: vacuumed.map(|done| done.free_bytes),
        can_shrink: vacuumed.map(|done| done.can_shrink),
    })
}

/// Returns the number of events deleted.
fn prune<S: LaneWrite + ?Sized>(
    store: &mut S,
    keep: RetentionPolicy,
    checkpoint: impl Fn(&mut S) -> Result<(), StoreError>,
) -> Result<i64, StoreError> {
    let now = || Millis(clock::wall_ms());
    if let Some(keep_ms) = keep.retain_receipts_ms {
        while store.write_receipts(keep_ms, now(), RECEIPT_ROWS)? > 0 {}
    }
    store.track_retention(keep, now())?;
    store.tend_aside(u32::MAX, now())?;
    let mut pruned = 0;
    for round in 1_u32.. {
        let done = store.prune_some(keep, now())?;
        if done.rows == 0 {
            break;
        }
        pruned += i64::from(done.rows);
        if round.is_multiple_of(CHECKPOINT_EVERY) {
            checkpoint(store)?;
        }
        // Producers are waiting for the lock: let one in.
        std::thread::yield_now();
    }

    if let Some(retain_ms) = keep.retain_jobs_ms {
        let cutoff = now().plus(-retain_ms);
        let mut next = Some(String::new());
        while let Some(after) = next {
            next = jobs::prune_some(store.stored(), &after, cutoff)?;
        }
    }
    Ok(pruned)
}
