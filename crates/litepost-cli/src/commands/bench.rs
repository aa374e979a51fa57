//! `litepost bench`: what this disk, and a destination, can do, on one page, with the advice that follows.
//!
//! Invariant: the database that is named is only read. Everything is written to an outbox of its own beside it, on the
//! same file system and with the same page size, which is gone at the end; a destination gets events only when it is
//! named, and then the topic and body that were given.

mod advice;
mod measure;
mod target;

use std::path::{Path, PathBuf};

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost_core::HintScope;
use litepost_store::search::{SearchQuery, search};
use serde::Serialize;

use self::measure::{CommitTimings, ScratchOutbox};
use self::target::DeliveryTimings;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::store;

const EXAMPLES: &str = "\
Examples:
  litepost bench --database shop.db                measure commits and the relay (about 15 seconds)
  litepost bench --database shop.db --sink shop.audit --topic bench
                                                   also send 5,000 events to that destination
  litepost bench --database shop.db --sink shop.warehouse --topic orders --type sql \\
      --payload '{\"sql\": \"INSERT INTO bench (n) VALUES (1)\"}'

The database is only read. With --sink, real events are sent to the destination, so choose a topic
or table that nothing consumes. A destination with a ledger keeps one ledger row from the benchmark.";

/// Measure this machine and a destination.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchCommand {
    /// The application's database; the benchmark writes temporary files next to it
    #[arg(long, short = 'd', value_name = "FILE", value_parser = crate::args::DatabaseNameParser)]
    database: PathBuf,
    /// Configuration that defines --sink [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE", requires = "sink")]
    config: Option<PathBuf>,
    /// Also measure delivery to this configured destination
    #[arg(long, value_name = "APP.NAME", requires = "topic")]
    sink: Option<String>,
    /// Topic of the events sent to --sink
    #[arg(long, requires = "sink")]
    topic: Option<String>,
    /// The body of every event [default: 256 bytes of JSON]
    #[arg(long)]
    payload: Option<String>,
    /// The type of every event; `sql` for a database
    #[arg(long = "type", default_value = "Bench")]
    kind: String,
    /// Number of events to send to --sink
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    events: u32,
    /// Time to spend measuring each kind of commit
    #[arg(long, value_name = "MS", default_value = "2000", value_parser = |text: &str| crate::flags::duration_within(text, 1, 10, 600_000))]
    time: std::time::Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The settings of the application's database.
#[derive(Serialize)]
struct DatabaseProfile {
    path: String,
    journal_mode: String,
    page_bytes: u32,
    /// The mean payload of its newest events; none when it has no outbox or no event.
    payload_bytes: Option<f64>,
}

#[derive(Serialize)]
struct BenchReport {
    database: DatabaseProfile,
    payload_bytes: usize,
    bare: CommitTimings,
    normal: CommitTimings,
    full: CommitTimings,
    grouped_per_s: f64,
    drain_per_s: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    destination: Option<DeliveryTimings>,
    advice: Vec<String>,
}

/// Measures and prints.
pub(crate) fn run(command: &BenchCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let target =
        command.sink.as_deref().map(|sink| target::find(command.config.as_deref(), sink, scope)).transpose()?;
    let database = read_profile(&command.database)?;
    let payload = command.payload.clone().unwrap_or_else(|| format!("{{\"bench\":\"{}\"}}", "x".repeat(244)));
    let scratch = ScratchOutbox::beside(&command.database, database.page_bytes, payload, command.kind.clone())?;
    let time = command.time;
    let mut report = BenchReport {
        payload_bytes: scratch.payload.len(),
        bare: scratch.bare(time)?,
        normal: scratch.commits(time, litepost::Durability::Normal)?,
        full: scratch.commits(time, litepost::Durability::Full)?,
        grouped_per_s: scratch.grouped(time)?,
        drain_per_s: scratch.drain()?,
        destination: None,
        advice: Vec::new(),
        database,
    };
    if let (Some(target), Some(topic)) = (target, &command.topic) {
        report.destination = Some(target.deliver(&scratch, topic, command.events)?);
    }
    report.advice = advice::of(&report);
    if command.json { output::json(&report) } else { page(&report) }
}

fn read_profile(path: &Path) -> Result<DatabaseProfile, CommandError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    let page_bytes = u32::try_from(connection::page_bytes(&connection)?).unwrap_or(u32::MAX);
    let journal_mode = connection::journal_mode(&connection)?;
    // A database without an outbox is measured as well.
    let newest = store::read(&litepost_relay::stores::OutboxLocation::File(path.into()), |snapshot| {
        search(snapshot, &SearchQuery::newest(1_000))
    });
    #[allow(clippy::cast_precision_loss, reason = "an average")]
    let payload_bytes = newest
        .ok()
        .map(|found| found.events)
        .filter(|events| !events.is_empty())
        .map(|events| events.iter().map(|event| event.payload_bytes).sum::<i64>() as f64 / events.len() as f64);
    Ok(DatabaseProfile { path: path.display().to_string(), journal_mode, page_bytes, payload_bytes })
}

fn page(report: &BenchReport) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    let DatabaseProfile { path, journal_mode, page_bytes, .. } = &report.database;
    out.line(format_args!("{path}: journal mode {journal_mode}, pages of {page_bytes} bytes"))?;
    out.line(format_args!("temporary outbox, events of {} bytes, one commit each:", report.payload_bytes))?;
    let ours =
        [("bare INSERT, NORMAL", &report.bare), ("event, NORMAL", &report.normal), ("event, FULL", &report.full)];
    for (name, commits) in ours {
        let CommitTimings { p50_us, p99_us, per_s } = commits;
        out.line(format_args!("  {name:<34} p50 {p50_us:>9.1} us   p99 {p99_us:>9.1} us   {per_s:>9.0}/s"))?;
    }
    let grouped = format!("GroupWriter, FULL, {} threads", measure::THREADS);
    out.line(format_args!("  {grouped:<34} {:>41.0}/s", report.grouped_per_s))?;
    out.line(format_args!("  {:<34} {:>41.0}/s", "relay, discarding events", report.drain_per_s))?;
    if let Some(delivered) = &report.destination {
        let DeliveryTimings { destination, events, per_s, p50_us, p99_us } = delivered;
        out.line(format_args!("{destination}: {events} events"))?;
        out.line(format_args!("  {:<34} {per_s:>41.0}/s", "backlog delivered and settled"))?;
        out.line(format_args!(
            "  {:<34} p50 {p50_us:>9.1} us   p99 {p99_us:>9.1} us",
            "one event, commit to acknowledged"
        ))?;
    }
    for line in &report.advice {
        out.line(format_args!("- {line}"))?;
    }
    out.flush()
}
