//! `litepost enqueue`: writes one event from arguments, or any number from JSON lines.
//!
//! Invariant: every line is written, or named with its reason and the exit code is not 0. Without `--atomic` the lines
//! before a bad one are committed and the ones behind it are not read, so that the input can be continued there.

use std::path::PathBuf;

use clap::Args;
use litepost::{NewEvent, NewPayload};
use litepost_core::{HintScope, Millis};
use litepost_relay::config::{AppOutbox, Config, LoadPurpose};
use litepost_relay::stores::OutboxLocation;
use opentelemetry::KeyValue;
use opentelemetry::trace::SpanKind;

use self::producer::{EnqueueOutcome, Producer};
use crate::args::{OutboxArgs, ValueError};
use crate::events::InputVersion;
use crate::failure::CommandError;
use crate::output;
use crate::places::OutboxSource;
use crate::telemetry::TelemetryGuard;

mod input;
mod limits;
mod lines;
mod open;
mod payload;
#[cfg(feature = "postgres")]
mod postgres;
mod producer;

const EXAMPLES: &str = "\
Examples:
  litepost enqueue --database shop.db --topic orders --key 501 --type OrderCreated --payload '{\"total\": 4999}'
  litepost enqueue --database shop.db --jsonl events.jsonl
  other-program | litepost enqueue --database shop.db --topic orders --jsonl -

Each line is a JSON object: topic, key, type, payload (any JSON; a string is stored as its text) or payload_base64,
headers, version (a number, or \"next\" to have it assigned), dedup_key, source, id, deliver_after, expires_at
(Unix time or RFC 3339). The output of `tail --json`, `dead export` and the file destination is accepted too.
Every destination of its topic gets such an event; `dead replay` sends a dead letter only to the one that missed it.

Lines are committed 1,000 at a time (--batch), or fewer if they are large.
An invalid line stops the command: the lines before it are written, it and the
lines after it are not, and the message says how to continue. --continue-on-error reports each bad line and writes the
rest. --atomic writes all lines or none, and stores a pipe's input in a temporary file beside the database until it
ends. Without it, lines from a pipe are also committed when the input pauses, and
SIGTERM and SIGINT commit the complete lines received so far.";

/// The header that carries a trace on (W3C Trace Context).
const TRACEPARENT: &str = "traceparent";

/// Write events.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EnqueueCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// The app to write to, if the configuration has several
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    /// The topic, which determines the destinations
    #[arg(long)]
    topic: Option<String>,
    /// Ordering key, usually the ID of an entity
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Event type, such as OrderCreated
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// The body, stored as text
    #[arg(long, group = "body", allow_hyphen_values = true)]
    payload: Option<String>,
    /// The body from a file, "-" for stdin; stored as text when it is UTF-8, as a BLOB otherwise
    #[arg(long, group = "body", value_name = "FILE")]
    payload_file: Option<PathBuf>,
    /// A header; may be given several times
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Aggregate version: at least 1 and above all earlier ones, or "next" to assign it; requires --key
    #[arg(long, value_name = "N|next")]
    aggregate_version: Option<InputVersion>,
    /// Skip the event if this topic had the same dedup key within the last day
    #[arg(long, allow_hyphen_values = true)]
    dedup_key: Option<String>,
    /// The program or host that produced the event
    #[arg(long)]
    source: Option<String>,
    /// Globally unique event ID [default: generated]
    #[arg(long, allow_hyphen_values = true)]
    id: Option<String>,
    /// Not delivered before this time; UTC unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = litepost_relay::parse::time)]
    deliver_after: Option<Millis>,
    /// Not delivered after this time; UTC unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = litepost_relay::parse::time)]
    expires_at: Option<Millis>,
    /// Read events from a JSON Lines file, or "-" for stdin
    #[arg(long, value_name = "FILE", conflicts_with_all = [
        "body", "key", "kind", "headers", "aggregate_version", "dedup_key", "source", "id", "deliver_after", "expires_at",
    ])]
    jsonl: Option<PathBuf>,
    /// Maximum lines per transaction
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: u32,
    /// Maximum length of a line
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = crate::flags::parse_size_bytes)]
    max_line_bytes: usize,
    /// Maximum nesting of a line's headers, at most 1000
    #[arg(long, value_name = "LEVELS", default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=crate::events::headers::NESTING_MAX))]
    max_nesting: u16,
    /// Report bad lines and write the rest
    #[arg(long, requires = "jsonl", conflicts_with = "atomic")]
    continue_on_error: bool,
    /// Write all lines or none, in one transaction
    #[arg(long, requires = "jsonl")]
    atomic: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn header(text: &str) -> Result<(String, String), ValueError> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(ValueError::Expected("NAME=VALUE")),
    }
}

/// Writes what was given.
pub(crate) fn run(command: &EnqueueCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let place = command.place.source(LoadPurpose::Look, scope)?;
    if let Some(file) = &command.jsonl {
        return lines::run(command, &place, file, scope);
    }
    let line_options = [("--continue-on-error", command.continue_on_error), ("--atomic", command.atomic)];
    crate::report::unused_options("--jsonl", &line_options);

    let mut event = command.event(&place)?;
    let telemetry = TelemetryGuard::start();
    let given = command.headers.iter().find(|(name, _)| name == TRACEPARENT).map(|(_, value)| value.as_str());
    let attributes = [
        KeyValue::new("messaging.system", "litepost"),
        KeyValue::new("messaging.operation.name", "enqueue"),
        KeyValue::new("messaging.operation.type", "create"),
        KeyValue::new("messaging.destination.name", event.topic().to_owned()),
    ];
    let span = telemetry.span(format!("enqueue {}", event.topic()), SpanKind::Producer, given, attributes);
    // Whoever says it knows better.
    if let (None, Some(traceparent)) = (given, span.traceparent()) {
        event = event.header(TRACEPARENT, traceparent);
    }
    let done = written(command, &place, &event, scope);
    span.end(&done, if matches!(done, Ok(EnqueueOutcome::Duplicate)) { "duplicate" } else { "written" });
    let EnqueueOutcome::Written { seq, id, version } = done? else {
        if command.json {
            return output::json(&serde_json::json!({ "duplicate": true }));
        }
        return output::line(format_args!("not written: an event with this dedup_key already exists"));
    };
    match version {
        None if command.json => output::json(&serde_json::json!({ "seq": seq, "id": id })),
        Some(_) if command.json => output::json(&serde_json::json!({ "seq": seq, "id": id, "version": version })),
        _ => {
            let seq = seq.map_or_else(String::new, |seq| format!("seq {seq}, "));
            let version = version.map_or_else(String::new, |version| format!(", version {version}"));
            output::line(format_args!("written: {seq}id {id}{version}"))
        }
    }
}

fn written(
    command: &EnqueueCommand,
    place: &OutboxSource,
    event: &NewEvent,
    scope: &HintScope,
) -> Result<EnqueueOutcome, CommandError> {
    let location = place.outbox_for(command.app.as_deref(), event.topic())?;
    let mut producer = open::writer(&location, place.makes_files(), scope)?;
    one(&mut *producer, event).map_err(|failure| failure.about(&location))
}

fn one(producer: &mut dyn Producer, event: &NewEvent) -> Result<EnqueueOutcome, CommandError> {
    let mut tx = producer.begin()?;
    let written = tx.enqueue(event)?;
    producer::commit(tx)?;
    Ok(written)
}

impl EnqueueCommand {
    fn event(&self, place: &OutboxSource) -> Result<NewEvent, CommandError> {
        let topic = self.topic.clone().ok_or_else(|| {
            CommandError::user("no topic", "give --topic NAME, or --jsonl FILE for events from a file")
        })?;
        let payload = match (&self.payload, &self.payload_file) {
            (Some(text), _) => NewPayload::Text(text.clone()),
            (None, Some(file)) => payload::read_payload_file(file, &place.outbox_for(self.app.as_deref(), &topic)?)?,
            (None, None) => {
                return Err(CommandError::user(
                    "no payload",
                    "give --payload TEXT (it may be empty: --payload ''), or --payload-file FILE",
                ));
            }
        };
        let mut event = NewEvent::new(topic, payload);
        let set = [
            (&self.key, NewEvent::key as fn(NewEvent, String) -> NewEvent),
            (&self.kind, NewEvent::kind),
            (&self.dedup_key, NewEvent::dedup_key),
            (&self.source, NewEvent::source),
            (&self.id, NewEvent::id),
        ];
        for (value, set) in set {
            if let Some(value) = value {
                event = set(event, value.clone());
            }
        }
        for (name, value) in &self.headers {
            event = event.header(name, value.as_str());
        }
        if let Some(version) = self.aggregate_version {
            event = version.of(event);
        }
        if let Some(at) = self.deliver_after {
            event = event.deliver_after(at.0);
        }
        if let Some(at) = self.expires_at {
            event = event.expires_at(at.0);
        }
        Ok(event)
    }
}

impl OutboxSource {
    /// Whether outbox files that do not exist are made: those of a `db_dir` belong to litepost alone.
    fn makes_files(&self) -> bool {
        matches!(self, Self::Config(config) if config.apps.iter().any(|app| matches!(app.outbox, AppOutbox::Folder(_))))
    }

    /// The file that events of `topic` are written to.
    fn outbox_for(&self, app: Option<&str>, topic: &str) -> Result<OutboxLocation, CommandError> {
        match self {
            Self::Database(location) => Ok(location.clone()),
            Self::Config(config) => outbox_of(config, app, topic),
            Self::Folder(..) => Err(CommandError::user(
                "cannot choose an outbox file from a directory",
                "name one with --database FILE, or the app with --config and --app",
            )),
        }
    }
}

fn outbox_of(config: &Config, app: Option<&str>, topic: &str) -> Result<OutboxLocation, CommandError> {
    let names = || config.apps.iter().map(|app| app.name.as_str()).collect::<Vec<_>>().join(", ");
    let app = match (app, config.apps.as_slice()) {
        (None, [only]) => only,
        (None, _) => {
            return Err(CommandError::user(
                "the configuration has several apps",
                format!("choose one with --app NAME: {}", names()),
            ));
        }
        (Some(name), apps) => apps.iter().find(|app| app.name == name).ok_or_else(|| {
            CommandError::user(format!("the configuration has no app {name:?}"), format!("use one of: {}", names()))
        })?,
    };
    match &app.outbox {
        AppOutbox::Database(pattern) if app.is_pattern() => Err(CommandError::user(
            format!("cannot choose an outbox file from the pattern {pattern}"),
            "name one with --database FILE",
        )),
        AppOutbox::Database(location) => Ok(location.clone()),
        AppOutbox::Folder(folder) => {
            litepost_relay::config::table_name(topic).map_err(|why| {
                CommandError::user(
                    format!("{topic:?} is not a valid table name: it {why}"),
                    "use a topic that is a valid table name; with db_dir, each topic has its own file",
                )
            })?;
            Ok(OutboxLocation::File(folder.join(format!("{topic}.db"))))
        }
    }
}
