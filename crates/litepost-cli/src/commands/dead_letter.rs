//! `litepost dead-letter`: sqloutbox's command, with its flags, its lines and its exit codes, on litepost's dead letters.
//!
//! Its letters are named by a table and sqloutbox's own number (or the log's, for events that never were sqloutbox's).
//! Invariant: those that the relay has not taken over yet are shown with the others; replayed, they go to the end of
//! sqloutbox's own queue.

use clap::{Args, ValueEnum};
use litepost::connection::{self, AccessMode};
use litepost::sqloutbox::{self, SqloutboxDeadLetter};
use litepost_core::{HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoredValue;
use litepost_store::dead::{self, DeadEvent, DeadFilter};
use litepost_store::operations::{DeadLetters, Operation, OperationOutcome};

use super::dead::refusals::Refusals;
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::store;

const EXAMPLES: &str = "\
Examples:
  litepost dead-letter list --config outbox.toml
  litepost dead-letter show --config outbox.toml --namespace orders --seq 17
  litepost dead-letter replay --config outbox.toml -n orders -s 17

--seq is sqloutbox's row number, or the log position for events written by litepost. To filter,
edit, discard or export dead letters, see `litepost dead --help`.";

/// sqloutbox's dead-letter command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
pub(crate) struct DeadLetterCommand {
    /// What to do
    action: DeadLetterSubcommand,
    #[command(flatten)]
    place: OutboxArgs,
    /// The table; required by show and replay
    #[arg(long, short = 'n', value_name = "TABLE")]
    namespace: Option<String>,
    /// The event's number; required by show and replay
    #[arg(long, short = 's', value_name = "SEQ", allow_negative_numbers = true, value_parser = crate::args::number)]
    seq: Option<i64>,
    #[command(flatten)]
    hands: AuditArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DeadLetterSubcommand {
    /// List them all
    List,
    /// Show one
    Show,
    /// Deliver one again
    Replay,
}

/// A dead letter in sqloutbox's format.
struct NumberedDeadLetter {
    location: OutboxLocation,
    /// litepost's number and destination; none for one that has not been taken over.
    taken: Option<(i64, String)>,
    /// Whether its number is sqloutbox's own, and not the log's.
    numbered: bool,
    told: SqloutboxDeadLetter,
}

/// Looks or replays.
pub(crate) fn run(command: &DeadLetterCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    let selection = command.place.load_usable(LoadPurpose::Look, scope)?;
    // The file of a `db_dir` is made by its first event.
    let files: Vec<_> = selection.files().into_iter().filter(OutboxLocation::exists).collect();
    if files.is_empty() {
        out.line("no .db files found - nothing to inspect")?;
        return out.flush();
    }
    let named = match command.action {
        DeadLetterSubcommand::List => {
            crate::report::unused_options("show or replay", &[("--seq", command.seq.is_some())]);
            list(&mut out, &letters(&files, command.namespace.as_deref(), None)?)?;
            return out.flush();
        }
        DeadLetterSubcommand::Show | DeadLetterSubcommand::Replay => command.namespace.as_ref().zip(command.seq),
    };
    let (namespace, seq) = named.ok_or_else(|| {
        CommandError::user(
            "--namespace and --seq are required for show and replay",
            hint!("run `litepost dead-letter list` to see both"),
        )
    })?;
    let mut found = letters(&files, Some(namespace), Some(seq))?;
    // The log has numbers of its own; sqloutbox's come first.
    let numbered = found.iter().any(|letter| letter.numbered);
    found.retain(|letter| letter.numbered == numbered);
    if found.is_empty() {
        return Err(CommandError::user(
            format!("no dead letter {seq} of {namespace:?}"),
            hint!("run `litepost dead-letter list` to see the dead letters"),
        ));
    }
    match command.action {
        DeadLetterSubcommand::Replay => replay(command, &mut out, &found, &selection)?,
        _ => found.iter().try_for_each(|letter| show(&mut out, letter))?,
    }
    out.flush()
}

/// The letters that wait for somebody, by table and number: those with the number `seq`, or else all, without their bodies.
fn letters(
    files: &[OutboxLocation],
    namespace: Option<&str>,
    seq: Option<i64>,
) -> Result<Vec<NumberedDeadLetter>, CommandError> {
    let mut found = Vec::new();
    for location in files {
        of_file(location, namespace, seq, &mut found).map_err(|error| CommandError::from(error).about(location))?;
    }
    found.sort_by(|a, b| (&a.told.namespace, a.told.seq).cmp(&(&b.told.namespace, b.told.seq)));
    Ok(found)
}

fn of_file(
    location: &OutboxLocation,
    namespace: Option<&str>,
    seq: Option<i64>,
    found: &mut Vec<NumberedDeadLetter>,
) -> Result<(), litepost::StoreError> {
    let keep = |told: SqloutboxDeadLetter| match seq {
        Some(seq) => (told.seq == seq).then_some(told),
        None => Some(SqloutboxDeadLetter { tag: String::new(), payload: String::new(), error: None, ..told }),
    };
    if let Some(path) = location.file() {
        let connection = connection::open(path, AccessMode::ReadOnly)?;
        let old = sqloutbox::dead_log_with(&connection, namespace, keep)?;
        found.extend(old.into_iter().map(|told| NumberedDeadLetter {
            location: location.clone(),
            taken: None,
            numbered: true,
            told,
        }));
        if litepost::schema::version(&connection)? == litepost::schema::SchemaState::Absent {
            return Ok(());
        }
    }
    let filter = DeadFilter { topic: namespace.map(str::to_owned), done: Some(false), ..DeadFilter::default() };
    location.store().read(|snapshot| {
        for summary in snapshot.dead_letters(&filter)? {
            if let Some(letter) = dead::show(snapshot, summary.dead_id)? {
                let taken = Some((summary.dead_id, summary.destination));
                let (numbered, told) = as_sqloutbox_tells(letter);
                found.extend(keep(told).map(|told| NumberedDeadLetter {
                    location: location.clone(),
                    taken,
                    numbered,
                    told,
                }));
            }
        }
        Ok(())
    })
}

/// And whether its number is sqloutbox's.
fn as_sqloutbox_tells(letter: DeadEvent) -> (bool, SqloutboxDeadLetter) {
    let headers: serde_json::Value =
        letter.headers.as_deref().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let body = match letter.payload {
        StoredValue::Text(text) => text,
        StoredValue::Blob(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        _ => String::new(),
    };
    // Of a statement, its SQL and its values apart; anything else is its type and its payload.
    let statement = (letter.summary.kind == litepost_core::statement::STATEMENT_KIND)
        .then(|| serde_json::from_str::<StatementPayload>(&body).ok())
        .flatten();
    let (tag, payload) = match statement {
        Some(statement) => (statement.sql, statement.args.get().to_owned()),
        None => (letter.summary.kind, body),
    };
    let reason = headers[sqloutbox::REASON_HEADER].as_str().map_or_else(
        || match letter.summary.reason.as_str() {
            "skipped" => "manual_skip".to_owned(),
            "malformed" => "undecodable".to_owned(),
            reason => reason.to_owned(),
        },
        str::to_owned,
    );
    let number = headers[sqloutbox::SEQ_HEADER].as_i64();
    let told = SqloutboxDeadLetter {
        namespace: letter.summary.topic,
        seq: number.unwrap_or(letter.summary.seq.0),
        reason,
        attempts: letter.summary.attempts,
        error_class: letter.summary.error_code,
        error: letter.summary.error,
        dead_at: jiff::Timestamp::from_millisecond(letter.summary.dead_at.0)
            .map_or_else(|_| letter.summary.dead_at.0.to_string(), |at| at.strftime("%FT%T%.f+00:00").to_string()),
        source: letter.source.unwrap_or_default(),
        tag,
        payload,
    };
    (number.is_some(), told)
}

#[derive(serde::Deserialize)]
struct StatementPayload {
    sql: String,
    args: Box<serde_json::value::RawValue>,
}

fn list(out: &mut BufferedStdout, letters: &[NumberedDeadLetter]) -> Result<(), CommandError> {
    if letters.is_empty() {
        return out.line("  (none)");
    }
    for NumberedDeadLetter { taken, told, .. } in letters {
        let taken = taken.as_ref().map(|(id, destination)| format!("  dead letter {id} of {}", harmless(destination)));
        out.line(format_args!(
            "  {:<20}  seq={:<8}  reason={:<14}  attempts={}  class={}{}",
            harmless(&told.namespace),
            told.seq,
            harmless(&told.reason),
            told.attempts,
            told.error_class.as_deref().map_or_else(|| "-".into(), harmless),
            taken.unwrap_or_default()
        ))?;
    }
    Ok(())
}

fn show(
    out: &mut BufferedStdout,
    NumberedDeadLetter { taken, told, .. }: &NumberedDeadLetter,
) -> Result<(), CommandError> {
    let text = |text: &Option<String>| text.as_deref().map_or_else(|| "None".into(), harmless);
    let place = match taken {
        Some((id, destination)) => format!("dead letter {id} of {}", harmless(destination)),
        None => "in sqloutbox's table; the relay imports it when it starts".into(),
    };
    for (name, value) in [
        ("namespace", harmless(&told.namespace)),
        ("seq", told.seq.to_string()),
        ("reason", harmless(&told.reason)),
        ("attempts", told.attempts.to_string()),
        ("last_error_class", text(&told.error_class)),
        ("last_error", text(&told.error)),
        ("dead_lettered_at", harmless(&told.dead_at)),
        ("source", harmless(&told.source)),
        ("sql", harmless(&told.tag)),
        ("args", harmless(&told.payload)),
        ("litepost", place),
    ] {
        out.line(format_args!("  {name:<16} {value}"))?;
    }
    out.line("")
}

fn replay(
    command: &DeadLetterCommand,
    out: &mut BufferedStdout,
    letters: &[NumberedDeadLetter],
    selection: &OutboxSelection,
) -> Result<(), CommandError> {
    let mut refusals = Refusals::default();
    for NumberedDeadLetter { location, taken, told, .. } in letters {
        let Some((id, destination)) = taken else {
            let about = |error: litepost::StoreError| CommandError::from(error).about(location);
            let path = store::require_sqlite(location, "a dead letter of sqloutbox")?;
            let mut connection = connection::open(path, AccessMode::ReadWrite).map_err(about)?;
            let deed = command.hands.operation_context();
            let new = sqloutbox::replay_dead(&mut connection, &told.namespace, told.seq, &deed).map_err(about)?;
            // The relay may have taken it over this very moment.
            let new = new.ok_or_else(|| {
                CommandError::user(
                    format!("no dead letter {} of {:?}", told.seq, told.namespace),
                    hint!("run `litepost dead-letter list` to see the dead letters"),
                )
            })?;
            out.line(format_args!(
                "{} namespace='{}' seq={} → new seq={new}",
                command.hands.would("replayed", "would replay"),
                harmless(&told.namespace),
                told.seq
            ))?;
            continue;
        };
        let filter = DeadFilter { ids: vec![*id], ..DeadFilter::default() };
        let letters = DeadLetters { filter, same_error_as: None, all: false };
        let outbox = selection.each_outbox().iter().find(|outbox| outbox.location == *location).expect("it was listed");
        let mut replayed = Vec::new();
        let operation = Operation::Replay { letters, interval: None, out_of_order: false };
        command.hands.run(outbox, HandoverArgs::NONE, &operation, |outcome| match outcome {
            OperationOutcome::Refused(refused) => refusals.add(location, refused),
            outcome => replayed.extend_from_slice(outcome.replays()),
        })?;
        for done in replayed {
            out.line(format_args!(
                "{} namespace='{}' seq={} → new seq={} to {}",
                command.hands.would("replayed", "would replay"),
                harmless(&told.namespace),
                told.seq,
                done.replayed_as,
                harmless(destination)
            ))?;
        }
    }
    out.flush()?;
    refusals.into_result(/* selection */ &[], &selection.scope)
}
