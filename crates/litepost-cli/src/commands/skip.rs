//! `litepost skip`: takes events out of their line, or goes on behind a hole in the log.
//!
//! Invariant: a skipped event is copied to the dead letters; nothing is deleted. A row that sqloutbox still holds goes to its
//! dead letters, as its own command has it.

use std::path::PathBuf;

use clap::Args;
use litepost::connection::{self, Access};
use litepost::schema::SchemaState;
use litepost::sqloutbox::Sighting;
use litepost_core::Seq;
use litepost_relay::config::Purpose;

use crate::args::Where;
use crate::failure::Failure;
use crate::hands::{self, Hands, Of, Taking};
use crate::listing::JsonList;
use crate::output::{self, Out, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost skip shop.webhook 4711 --reason 'the customer is gone'
  litepost skip shop.webhook --key order-501 --dry-run
  litepost skip shop.webhook --all                       all pending events
  litepost skip shop.webhook --topic test --up-to 4711   later events are still delivered
  litepost skip shop.webhook --hole --reason 'lost with the disk'
  litepost skip shop.copy --lost                         continue after a restore without the lost events";

/// Take events out of their line; they become dead letters.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
#[allow(clippy::struct_excessive_bools, reason = "flags of a command line, independent of each other")]
pub(crate) struct Skip {
    /// The destination, as APP.NAME
    destination: Option<String>,
    /// The events, by their seq
    #[arg(value_name = "SEQ", conflicts_with_all = ["topic", "key", "all", "hole"])]
    seqs: Vec<i64>,
    #[command(flatten)]
    of: Of,
    /// Skip all pending events
    #[arg(long, conflicts_with_all = ["topic", "key", "hole"])]
    all: bool,
    /// With --topic, --key or --all: skip no event after this position
    #[arg(long, value_name = "SEQ", conflicts_with_all = ["seqs", "hole", "lost", "namespace"])]
    up_to: Option<i64>,
    /// Accept the loss of events missing from the log, and continue after the gap
    #[arg(long, conflicts_with_all = ["topic", "key"])]
    hole: bool,
    /// Accept that a restored destination has lost confirmed events, and continue without them
    #[arg(long, conflicts_with_all = ["seqs", "topic", "key", "all", "hole"])]
    lost: bool,
    /// Skip an event of this table for every destination (sqloutbox compatibility)
    #[arg(long, short = 'n', value_name = "TABLE", conflicts_with_all = ["destination", "topic", "key", "all", "hole", "lost"])]
    namespace: Option<String>,
    /// With --namespace: sqloutbox's row number, or the log position
    #[arg(long, short = 's', value_name = "SEQ", allow_negative_numbers = true, value_parser = crate::args::number)]
    seq: Option<i64>,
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

/// Skips.
pub(crate) fn run(command: &Skip) -> Result<(), Failure> {
    if command.lost {
        return accept_loss(command);
    }
    command.of.check(&command.place)?;
    let (mut list, mut skipped, mut holes) = (JsonList::new("skipped"), 0, Vec::new());
    let mut add = |seqs: Vec<Seq>| {
        skipped += seqs.len();
        list.extend(seqs.iter().filter(|_| command.json).map(|seq| seq.0.into()));
    };
    if at_sqloutbox(command)? {
        return Ok(());
    }
    for (path, destination, seqs) in meant(command)? {
        let mut operator = command.hands.open_taking(&path, command.taking)?;
        let about = |error: litepost::StoreError| Failure::from(error).about(&path);
        if command.hole {
            holes.extend(operator.accept_holes(&destination).map_err(about)?);
        } else if seqs.is_empty() {
            let up_to = command.up_to.map(Seq);
            operator.skip_each(&destination, &command.of.scope(), up_to, &mut add).map_err(about)?;
        } else {
            add(operator.skip(&destination, &seqs).map_err(about)?);
        }
    }
    if command.json {
        return list.finish(serde_json::json!({ "dry_run": command.hands.dry_run, "holes": holes }));
    }
    let mut out = Out::new();
    for (first, last) in holes {
        out.line(format_args!(
            "{} the loss of events {first} to {last}",
            command.hands.would("accepted", "would accept")
        ))?;
    }
    if !command.hole && skipped == 0 {
        out.line("nothing to skip: no such event is pending, or it is already marked")?;
    } else if !command.hole {
        out.line(format_args!(
            "{} {}; those routed to the destination become dead letters when their turn comes",
            command.hands.would("skipped", "would skip"),
            output::count(skipped, "event")
        ))?;
    }
    out.flush()
}

fn accept_loss(command: &Skip) -> Result<(), Failure> {
    let destination = command.destination.as_deref().unwrap_or_default();
    let mut out = Out::new();
    let mut all = Vec::new();
    for path in hands::files_of(&command.place, destination)? {
        let mut operator = command.hands.open_taking(&path, command.taking)?;
        let confirmed = operator.accept_loss(destination).map_err(|error| Failure::from(error).about(&path))?;
        all.push(confirmed);
        if !command.json {
            out.line(format_args!(
                "{} that {} may be missing confirmed events up to {confirmed}",
                command.hands.would("accepted", "would accept"),
                harmless(destination)
            ))?;
        }
    }
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "lost": all }));
    }
    out.flush()
}

/// The files, the destinations and the events that were named.
fn meant(command: &Skip) -> Result<Vec<(PathBuf, String, Vec<Seq>)>, Failure> {
    if let (Some(namespace), Some(seq)) = (&command.namespace, command.seq) {
        return of_namespace(command, namespace, seq);
    }
    if command.destination.is_none() || command.namespace.is_some() || command.seq.is_some() {
        return Err(Failure::user(
            "give a destination, or both --namespace and --seq",
            "run `litepost status` to list the destinations",
        ));
    }
    let scope = command.of.scope();
    if command.seqs.is_empty() && scope == litepost::operate::Scope::Destination && !command.all && !command.hole {
        return Err(Failure::user("no events were selected", "give their seq, or --topic, --key, --all or --hole"));
    }
    let destination = command.destination.clone().unwrap_or_default();
    let files = hands::files_of(&command.place, &destination)?;
    if files.len() > 1 && (!command.seqs.is_empty() || command.up_to.is_some()) {
        return Err(Failure::user(
            "several outbox files deliver to this destination, and positions are per file",
            "name the file with --database FILE",
        ));
    }
    let seqs: Vec<Seq> = command.seqs.iter().map(|&seq| Seq(seq)).collect();
    Ok(files.into_iter().map(|path| (path, destination.clone(), seqs.clone())).collect())
}

/// A row that the relay has not taken over is skipped where it is; false when there is none.
fn at_sqloutbox(command: &Skip) -> Result<bool, Failure> {
    let (Some(namespace), Some(seq)) = (&command.namespace, command.seq) else { return Ok(false) };
    for outbox in command.place.load_usable(Purpose::Look)?.outboxes() {
        if !outbox.path.exists() || outbox.table.as_deref().is_some_and(|table| table != namespace) {
            continue;
        }
        let about = |error: litepost::StoreError| Failure::from(error).about(&outbox.path);
        let seen = connection::open(&outbox.path, Access::ReadOnly)
            .and_then(|connection| litepost::sqloutbox::sightings(&connection, namespace, seq))
            .map_err(about)?;
        if !seen.contains(&Sighting::Waiting) {
            continue;
        }
        let mut connection = connection::open(&outbox.path, Access::ReadWrite).map_err(about)?;
        let deed = command.hands.deed();
        if !litepost::sqloutbox::skip_waiting(&mut connection, namespace, seq, &deed).map_err(about)? {
            return Err(Failure::user(
                format!("row {seq} of {namespace:?} is in a sqloutbox queue that has no dead-letter table"),
                "start the relay or run `litepost import --from DIR --config FILE`, then skip it",
            ));
        }
        if command.json {
            let answer = serde_json::json!({ "dry_run": deed.dry_run, "skipped": [seq], "holes": [] });
            output::json(&answer)?;
            return Ok(true);
        }
        let mut out = Out::new();
        out.line(format_args!(
            "{} namespace='{}' seq={seq} → dead_log",
            command.hands.would("skipped", "would skip"),
            harmless(namespace)
        ))?;
        out.flush()?;
        return Ok(true);
    }
    Ok(false)
}

/// sqloutbox names a table and a number; its rows carry that number in a header.
fn of_namespace(command: &Skip, namespace: &str, seq: i64) -> Result<Vec<(PathBuf, String, Vec<Seq>)>, Failure> {
    let outboxes = command.place.load_usable(Purpose::Look)?.outboxes();
    let mut meant = Vec::new();
    for outbox in outboxes.iter().filter(|outbox| outbox.table.as_deref().is_none_or(|table| table == namespace)) {
        let takers = outbox.routes.iter().filter(|(destination, _)| destination.takes(namespace));
        let names: Vec<String> = takers.map(|(destination, _)| destination.name.to_string()).collect();
        if names.is_empty() || !outbox.path.exists() {
            continue;
        }
        let connection = connection::open(&outbox.path, Access::ReadOnly)?;
        if litepost::schema::version(&connection)? == SchemaState::Absent
            && litepost::sqloutbox::is_present(&connection)?
        {
            continue;
        }
        litepost::schema::require_current(&connection).map_err(|error| Failure::from(error).about(&outbox.path))?;
        let found: Option<i64> = connection.query_row(
            // A number that sqloutbox has given is no number of the log's.
            &format!(
                "SELECT coalesce(min(CASE WHEN json_extract(nullif(headers, ''), '$.\"sqloutbox-seq\"') = ?2 THEN seq END), \
             max(CASE WHEN seq = ?2 AND ?2 > coalesce((SELECT CAST(value AS INTEGER) FROM main.litepost_meta \
               WHERE name = 'sqloutbox_hwm:' || ?1), 0) THEN seq END)) FROM {} WHERE topic = ?1",
                litepost::aside::all_events(&connection)?
            ),
            (namespace, seq),
            |row| row.get(0),
        )?;
        if let Some(found) = found {
            meant.extend(names.into_iter().map(|name| (outbox.path.clone(), name, vec![Seq(found)])));
        }
    }
    if meant.is_empty() {
        return Err(Failure::user(
            format!("no event {seq} of {namespace:?} is in the log"),
            "run `litepost tail` to list events, and check that the configuration names the table",
        ));
    }
    Ok(meant)
}
