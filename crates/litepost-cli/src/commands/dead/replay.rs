//! `litepost dead replay`.

use std::time::Duration;

use clap::Args;
use litepost_core::{Argument, HintScope, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::dead::{DeadFilter, ReplayPreview};
use litepost_store::operations::{
    Operation, OperationOutcome, OperationScope, ReplayedDeadLetter, has_letters_to_replay,
};
use serde_json::json;

use super::preview;
use super::refusals::Refusals;
use super::select::DeadSelectionArgs;
use crate::args::{OutboxArgs, ValueError};
use crate::failure::CommandError;
use crate::file_loop::{self, FileResults};
use crate::listing::JsonList;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout};
use crate::places::{DopplerWait, OutboxSelection, SelectedOutbox};
use crate::{report, store};

/// Deliver dead letters again, each to the destination that did not get it.
#[derive(Debug, Args)]
pub(super) struct ReplayCommand {
    #[command(flatten)]
    which: DeadSelectionArgs,
    #[command(flatten)]
    place: OutboxArgs,
    /// Select by what is held: the dead letter that holds each key at --destination, or those of --key or a held --topic
    #[arg(long, requires = "destination", conflicts_with = "same_error_as")]
    in_order: bool,
    /// Also replay a dead letter after later events of its key, which it may overwrite
    #[arg(long)]
    out_of_order: bool,
    /// Maximum replay rate: 50, 50/s or 10/m; not with --in-order
    #[arg(long, value_name = "N", value_parser = rate)]
    rate: Option<f64>,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `50`, `50/s`, `10/m`: how many per second.
fn rate(text: &str) -> Result<f64, ValueError> {
    let (number, per) = text.split_once('/').unwrap_or((text, "s"));
    let seconds = match per {
        "s" => 1.0,
        "m" | "min" => 60.0,
        _ => return Err(ValueError::Expected("a rate such as 50, 50/s or 10/m")),
    };
    match number.parse::<f64>() {
        Ok(number) if number.is_finite() && number > 0.0 => Ok(number / seconds),
        _ => Err(ValueError::Expected("a rate above 0, such as 50, 50/s or 10/m")),
    }
}

impl ReplayCommand {
    fn refuse_shared_key(&self, outboxes: &[&SelectedOutbox]) -> Result<(), CommandError> {
        let flags = [("replay", true), ("--in-order", self.in_order), ("--out-of-order", self.out_of_order)];
        let mut arguments =
            Vec::from_iter(flags.into_iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| Argument::word(flag)));
        arguments.extend(self.rate.map(|rate| Argument::Joined("--rate".into(), rate.to_string())));
        self.which.refuse_shared_key(outboxes, arguments, &self.hands)
    }

    fn replays_all_held_keys(&self) -> bool {
        self.in_order && self.which.by.key.is_none() && self.which.by.topic.is_none()
    }
}

struct ReplayProgress {
    list: JsonList,
    count: usize,
    waiting: usize,
    put_back: bool,
    refusals: Refusals,
    /// The dead letters that stay open in the groups that were released, or at the destination if all were selected.
    left_open: usize,
    /// Filled in a dry run.
    preview: ReplayPreview,
    printed: Result<(), CommandError>,
}

impl ReplayProgress {
    fn add(
        &mut self,
        command: &ReplayCommand,
        location: &OutboxLocation,
        outcome: OperationOutcome,
        scope: &HintScope,
    ) {
        if let OperationOutcome::Refused(refusals) = outcome {
            return self.refusals.add(location, refusals);
        }

        let replayed = outcome.replays();
        self.put_back |= matches!(&outcome, OperationOutcome::ReplayedInOrder(report) if report.put_back);
        if command.hands.dry_run && !command.json && self.printed.is_ok() {
            self.printed =
                store::read(location, |state| self.preview.add(state, replayed.iter().map(|one| one.dead_id)));
        }
        self.count += replayed.len();
        self.waiting += replayed.iter().filter(|one| one.waits).count();
        if command.json {
            self.list.extend(replayed.iter().map(|letter| {
                let mut document = json!(letter);
                document["database"] = location.to_string().into();
                document
            }));
        } else if self.printed.is_ok() {
            self.printed = print_replayed(command, location, replayed, scope);
        }
    }
}

pub(super) fn replay(command: &ReplayCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    if command.in_order && command.rate.is_some() {
        let message = "--rate cannot slow a replay in order, which releases a key's events at once";
        let hint = "omit --rate, and set rate_limit on the destination if it needs one";
        if command.replays_all_held_keys() {
            return Err(CommandError::user(message, hint));
        }
        // Scripts may give it with a key or a topic.
        report::warning(message, hint);
    }

    let mut replays = ReplayProgress {
        list: JsonList::new("replayed"),
        count: 0,
        waiting: 0,
        put_back: false,
        refusals: Refusals::default(),
        left_open: 0,
        preview: ReplayPreview::default(),
        printed: Ok(()),
    };
    let selection = command.place.load_with_settings(DopplerWait::Brief, scope)?;
    let results = match &command.which.by.destination {
        Some(destination) if command.in_order => replay_in_order(command, &selection, destination, &mut replays)?,
        _ => replay_in_files(command, &selection, &mut replays)?,
    };

    let refusals = std::mem::take(&mut replays.refusals);
    let has_partial_work = replays.count > 0 || !refusals.is_empty();
    let result = results
        .with_partial_work(has_partial_work)
        .finish(|results| summarize(command, replays, &refusals, results, scope));

    let refusal_result = refusals.into_result(&command.which.filter_arguments(), scope);
    if let (Err(_), Err(refusal)) = (&result, &refusal_result) {
        report::failure(refusal, scope);
    }
    result.and(refusal_result)
}

fn replay_in_files(
    command: &ReplayCommand,
    selection: &OutboxSelection,
    replays: &mut ReplayProgress,
) -> Result<FileResults, CommandError> {
    let (letters, outboxes) = command.which.resolve(selection.existing())?;
    let interval = command.rate.map(|rate| Duration::try_from_secs_f64(1.0 / rate).unwrap_or(Duration::MAX));
    let operation = Operation::Replay { letters, interval, out_of_order: command.out_of_order };
    operation.validate()?;
    selection.check_operation(&operation)?;
    command.refuse_shared_key(&outboxes)?;

    Ok(file_loop::run(selection, &outboxes, |outbox| {
        let add_outcome = |outcome| replays.add(command, &outbox.location, outcome, &selection.scope);
        command.hands.run_replay(outbox, command.taking, &operation, &DeadFilter::default(), add_outcome)?;
        Ok(())
    }))
}

fn replay_in_order(
    command: &ReplayCommand,
    selection: &OutboxSelection,
    destination: &str,
    replays: &mut ReplayProgress,
) -> Result<FileResults, CommandError> {
    let filters = &command.which.by;
    let group = match (&filters.key, &filters.topic) {
        (Some(key), _) => OperationScope::Key(key.clone()),
        (None, Some(topic)) => OperationScope::Topic(topic.clone()),
        (None, None) => OperationScope::Destination,
    };
    let operation = Operation::ReplayInOrder {
        destination: destination.into(),
        scope: group.clone(),
        out_of_order: command.out_of_order,
    };
    operation.validate()?;
    filters.check(selection)?;
    selection.warn_of_unknown_table_order();

    let mut outboxes = selection.existing();
    if outboxes.len() > 1 {
        outboxes = selection.of_destination(destination)?;
    }
    let (letters, mut outboxes) = command.which.resolve(outboxes)?;
    command.refuse_shared_key(&outboxes)?;
    if outboxes.len() > 1 {
        let (chosen_outboxes, other_outboxes) = split_by_letters(outboxes, destination, &group, &letters.filter)?;
        if command.replays_all_held_keys() {
            replays.left_open += count_open_letters(&other_outboxes, destination)?;
        }
        outboxes = chosen_outboxes;
    }

    Ok(file_loop::run(selection, &outboxes, |outbox| {
        let add_outcome = |outcome| replays.add(command, &outbox.location, outcome, &selection.scope);
        let left_open = command.hands.run_replay(outbox, command.taking, &operation, &letters.filter, add_outcome)?;
        replays.left_open += left_open;
        Ok(())
    }))
}

/// Returns the outboxes that have selected dead letters in `scope`, and the others. If none has, the first list gets one of them,
/// which refuses the replay. Fails if any refuses the selection, so that none is changed.
fn split_by_letters<'a>(
    outboxes: Vec<&'a SelectedOutbox>,
    destination: &str,
    scope: &OperationScope,
    selection: &DeadFilter,
) -> Result<(Vec<&'a SelectedOutbox>, Vec<&'a SelectedOutbox>), CommandError> {
    let mut with_letters = Vec::new();
    let mut others = Vec::new();
    for outbox in outboxes {
        if store::read(&outbox.location, |state| has_letters_to_replay(state, destination, scope, selection))? {
            with_letters.push(outbox);
        } else {
            others.push(outbox);
        }
    }

    if with_letters.is_empty() {
        with_letters.extend(others.pop());
    }
    Ok((with_letters, others))
}

fn count_open_letters(outboxes: &[&SelectedOutbox], destination: &str) -> Result<usize, CommandError> {
    let open_letters = DeadFilter { destination: Some(destination.into()), done: Some(false), ..DeadFilter::default() };

    let mut count = 0;
    for outbox in outboxes {
        count += store::read(&outbox.location, |state| state.count_dead(&open_letters))?;
    }
    Ok(usize::try_from(count).unwrap_or(0))
}

/// Reports the dead letters that a replay in order has left out, if there are any.
pub(super) fn print_left_open(
    out: &mut BufferedStdout,
    audit: &AuditArgs,
    count: usize,
    scope: &HintScope,
) -> Result<(), CommandError> {
    if count == 0 {
        return Ok(());
    }
    out.line(
        hint!(
            "{} {} open (skipped earlier, paused, in doubt, or not selected); see `litepost dead list`",
            audit.would("left", "would leave"),
            output::count(count, "other dead letter"),
        )
        .render(scope),
    )
}

fn print_replayed(
    command: &ReplayCommand,
    location: &OutboxLocation,
    replayed: &[ReplayedDeadLetter],
    scope: &HintScope,
) -> Result<(), CommandError> {
    let prefix = output::outbox_prefix(location, scope.has_several_outboxes);
    let mut out = BufferedStdout::new();
    for one in replayed {
        out.line(format_args!(
            "{prefix}{} dead letter {} (event {}, {}) to {} as event {}",
            command.hands.would("replayed", "would replay"),
            one.dead_id,
            one.seq,
            output::harmless(&one.id),
            output::harmless(&one.destination),
            one.replayed_as
        ))?;
    }
    out.flush()
}

fn summarize(
    command: &ReplayCommand,
    replays: ReplayProgress,
    refusals: &Refusals,
    results: &FileResults,
    scope: &HintScope,
) -> Result<(), CommandError> {
    replays.printed?;
    if command.json {
        let mut summary = json!({ "dry_run": command.hands.dry_run, "put_back": replays.put_back });
        if replays.left_open > 0 {
            summary["left_open"] = replays.left_open.into();
        }
        return replays.list.finish(results.add_to(refusals.add_to(summary)));
    }
    let mut out = BufferedStdout::new();
    if let Some(table) = preview::render_table(&replays.preview, /* is_replay */ true) {
        out.line(format_args!("\n{table}"))?;
    }
    match replays.waiting {
        0 => {}
        waiting => out.line(
            hint!(
                "{} {} behind a paused or held key; `litepost status` shows how to release it",
                output::count(waiting, "replayed event"),
                command.hands.would("will wait", "would wait"),
            )
            .render(scope),
        )?,
    }
    match replays.count {
        0 if !refusals.is_empty() => {}
        0 => out.line(format_args!("no dead letter matches{}", results.extent()))?,
        n if n > 1 && command.replays_all_held_keys() => {
            let replayed = command.hands.would("replayed", "would be replayed");
            let held = command.hands.would("are no longer", "would no longer be");
            out.line(format_args!("{n} {replayed} ahead of their keys' pending events; those keys {held} held"))?;
        }
        _ if replays.put_back && !command.in_order => {
            out.line(format_args!("later events of the same key {}", command.hands.would("follow", "would follow")))?;
        }
        n if replays.put_back && command.which.by.topic.is_some() && command.which.by.key.is_none() => {
            let replayed = command.hands.would("replayed", "would be replayed");
            let held = if n == 1 { "it held" } else { "they held" };
            let released = command.hands.would("are released", "would be released");
            out.line(format_args!("{n} {replayed} in order; the events that {held} {released}"))?;
        }
        n if replays.put_back => {
            let (replayed, held) = (
                command.hands.would("replayed", "would be replayed"),
                command.hands.would("is no longer", "would no longer be"),
            );
            out.line(format_args!("{n} {replayed} ahead of their key's pending events; the key {held} held"))?;
        }
        _ => {}
    }
    print_left_open(&mut out, &command.hands, replays.left_open, scope)?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates() {
        assert_eq!(rate("50"), Ok(50.0));
        assert_eq!(rate("30/m"), Ok(0.5));
        assert!(rate("0").is_err() && rate("fast").is_err() && rate("1/h").is_err() && rate("inf").is_err());
    }
}
