//! `litepost dead edit`: replays one letter with another body.
//!
//! Invariant: the letter keeps the body it died with; what changed is shown before anything is written.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use litepost_core::HintScope;
use litepost_relay::config::LoadPurpose;
use litepost_store::StoredValue;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{EditReport, NewBody, Operation, OperationOutcome};

use super::find;
use super::refusals::Refusals;
use super::replay::print_left_open;
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};

/// Replay one dead letter with another body.
#[derive(Debug, Args)]
pub(super) struct EditCommand {
    /// Dead letter ID, from `litepost dead list`, or the event's id
    dead_id: String,
    #[command(flatten)]
    place: OutboxArgs,
    /// The new payload; without this or --headers, the current one opens in $VISUAL or $EDITOR
    #[arg(long, value_name = "TEXT")]
    payload: Option<String>,
    /// The new payload as bytes
    #[arg(long, value_name = "BASE64", conflicts_with = "payload")]
    payload_base64: Option<String>,
    /// The new headers, a JSON object; "none" removes them
    #[arg(long, value_name = "JSON")]
    headers: Option<String>,
    /// Replay it with the other dead letters of its key
    #[arg(long)]
    in_order: bool,
    /// Replay it even after later events of its key, which it may overwrite
    #[arg(long)]
    out_of_order: bool,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn edit(command: &EditCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let selection = command.place.load_usable(LoadPurpose::Look, scope)?;
    let (outbox, letter) = find(&selection, &command.dead_id)?;
    let location = &outbox.location;
    let body = NewBody {
        payload: new_payload(command, &letter.payload)?,
        headers: command.headers.clone().map(|text| (text != "none").then_some(text)),
    };

    let mut report = None;
    let mut refusals = Refusals::default();
    let EditCommand { in_order, out_of_order, .. } = *command;
    let operation = Operation::Edit { dead_id: letter.summary.dead_id, body, in_order, out_of_order };
    let left_open = command.hands.run_replay(
        outbox,
        command.taking,
        &operation,
        &DeadFilter::default(),
        |outcome| match outcome {
            OperationOutcome::Edited(edited) => report = Some(*edited),
            OperationOutcome::Refused(refused) => refusals.add(location, refused),
            _ => {}
        },
    )?;

    let Some(report) = report else { return refusals.into_edit_result(scope) };
    print(command, report, left_open, scope)?;
    refusals.into_result(/* selection */ &[], scope)
}

fn new_payload(command: &EditCommand, old: &StoredValue) -> Result<Option<StoredValue>, CommandError> {
    match (&command.payload, &command.payload_base64) {
        (Some(text), _) => Ok(Some(StoredValue::Text(text.clone()))),
        (None, Some(encoded)) => match BASE64.decode(encoded) {
            Ok(bytes) => Ok(Some(StoredValue::Blob(bytes))),
            Err(_) => {
                Err(CommandError::user("--payload-base64 is not valid base64", "use the standard alphabet, padded"))
            }
        },
        (None, None) if command.headers.is_some() => Ok(None),
        (None, None) if matches!(old, StoredValue::Blob(_)) => {
            Err(CommandError::user("the payload is binary and cannot be edited as text", "give --payload TEXT"))
        }
        (None, None) => Ok(Some(StoredValue::Text(in_editor(as_text(old))?))),
    }
}

fn as_text(payload: &StoredValue) -> &str {
    match payload {
        StoredValue::Text(text) => text,
        StoredValue::Blob(_) => "(bytes)",
        _ => "",
    }
}

fn print(
    command: &EditCommand,
    EditReport { replayed, in_order, payload, headers }: EditReport,
    left_open: usize,
    scope: &HintScope,
) -> Result<(), CommandError> {
    let mut diff = Vec::new();
    match payload {
        Some((old, StoredValue::Blob(new))) => {
            difference(&mut diff, "payload", as_text(&old), &format!("({} bytes)", new.len()));
        }
        Some((old, new)) => difference(&mut diff, "payload", as_text(&old), as_text(&new)),
        None => {}
    }
    if let Some((old, new)) = headers {
        difference(&mut diff, "headers", &old.unwrap_or_default(), &new.unwrap_or_default());
    }
    if command.json {
        let mut answer = serde_json::json!({ "dry_run": command.hands.dry_run, "replayed": replayed, "diff": diff });
        if let Some(all) = in_order {
            answer["in_order"] = serde_json::json!(all);
        }
        if left_open > 0 {
            answer["left_open"] = left_open.into();
        }
        return output::json(&answer);
    }
    let mut out = BufferedStdout::new();
    for line in diff {
        out.line(line)?;
    }
    for one in in_order.as_ref().map_or(std::slice::from_ref(&replayed), |all| &all.replayed) {
        out.line(format_args!(
            "{} dead letter {} to {} as event {}",
            command.hands.would("replayed", "would replay"),
            one.dead_id,
            harmless(&one.destination),
            one.replayed_as
        ))?;
    }
    if in_order.is_some_and(|all| all.put_back) {
        out.line(format_args!("later events of the same key {}", command.hands.would("follow", "would follow")))?;
    } else if replayed.waits {
        out.line("its key is held: it follows the held events once you resume the key")?;
    }
    print_left_open(&mut out, &command.hands, left_open, scope)?;
    out.flush()
}

/// The operator's editor on a file of its own, which is removed afterwards.
fn in_editor(text: &str) -> Result<String, CommandError> {
    let of = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let Some(editor) = of("VISUAL").or_else(|| of("EDITOR")) else {
        return Err(CommandError::user(
            "no editor is configured",
            "set EDITOR, or give --payload TEXT or --headers JSON",
        ));
    };
    let trouble = |what: &str, error: std::io::Error| {
        CommandError::user(format!("{what}: {error}"), "check EDITOR and the temporary directory")
    };
    // Only the operator may read it: a payload can hold anything.
    let folder = tempfile::Builder::new()
        .prefix("litepost-")
        .tempdir()
        .map_err(|error| trouble("cannot create a temporary directory", error))?;
    let file = folder.path().join("payload");
    std::fs::write(&file, text).map_err(|error| trouble("the payload cannot be written", error))?;
    let mut words = editor.split_whitespace();
    let program = words.next().unwrap_or_default();
    let status = Command::new(program)
        .args(words)
        .arg(&file)
        .status()
        .map_err(|error| trouble(&format!("{program} cannot be started"), error))?;
    if !status.success() {
        return Err(CommandError::user(format!("{program} failed with {status}"), "nothing was replayed; try again"));
    }
    let edited = std::fs::read_to_string(&file).map_err(|error| trouble("the payload cannot be read", error))?;
    // Editors end a file with a newline that the payload did not have.
    Ok(if text.ends_with('\n') { edited } else { edited.strip_suffix('\n').unwrap_or(&edited).to_owned() })
}

fn difference(diff: &mut Vec<String>, what: &str, old: &str, new: &str) {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let same = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let tail = old[same..].iter().rev().zip(new[same..].iter().rev()).take_while(|(a, b)| a == b).count();
    diff.extend(old[same..old.len() - tail].iter().map(|line| format!("- {what}: {}", harmless(line))));
    diff.extend(new[same..new.len() - tail].iter().map(|line| format!("+ {what}: {}", harmless(line))));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_that_differ_are_shown() {
        let mut diff = Vec::new();
        difference(&mut diff, "payload", "{\n a\n}", "{\n b\n c\n}");
        assert_eq!(diff, ["- payload:  a", "+ payload:  b", "+ payload:  c"]);
    }
}
