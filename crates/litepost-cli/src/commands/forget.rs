//! `litepost forget`: takes a destination out of the outbox file that nobody delivers to any more.
//!
//! Invariant: a destination of the configuration is forgotten in a file that it takes only if a flag selects the file, and with `--reapply`.

use clap::Args;

use litepost_core::{Hint, HintScope, Seq, hint};
use litepost_relay::config::{Config, OutboxFile};
use litepost_relay::rename::{former_taker, last_applied};
use litepost_relay::stores::OutboxLocation;
use litepost_store::health::HealthFinding;
use litepost_store::lanes::DestinationFilter;
use litepost_store::operations::{ForgetReport, Operation, OperationOutcome};
use litepost_store::routing::is_taking_over;
use litepost_store::status::{self, DestinationCondition};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, ProgressLines, harmless};
use crate::places::{DopplerWait, OutboxSelection, SelectedOutbox};
use crate::{file_loop, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost forget shop.old --dry-run
  litepost forget shop.old --reason 'the audit file is gone'

Use this after removing a destination from the configuration. Until then its pending events are kept
and count toward max_pending. Afterwards they are never delivered to it. If you add it again, it is
a new destination and receives every event still in the log, unless `start` is set.

With db_dir, a destination that is still configured is forgotten only in the files of tables that
have moved to another destination. With --database FILE --reapply, it is reset in that file, and
receives the events in the log again. Forgetting a replica also removes its triggers.

The command is refused while another destination on the same database needs this one's state to skip
statements that are already applied, or if that cannot be checked without the configuration.";

/// Forget a destination that was taken out of the configuration.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ForgetCommand {
    /// The destination, as APP.NAME
    destination: String,
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Forget it even if it or another destination would then get its events again
    #[arg(long)]
    reapply: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Forgets.
pub(crate) fn run(command: &ForgetCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let name = &command.destination;
    let selection = command.place.load_with_settings(DopplerWait::Full, scope)?;
    let outboxes = files_to_forget(&selection, name, command.reapply)?;
    if !command.reapply {
        selection.warn_of_missing_settings("it is not checked whether the destination is still in use");
    }

    // The tables of a `db_dir` depend on each other, so none is changed if one is refused.
    let check = |outbox: &SelectedOutbox| {
        check_guards(command, &selection, outbox).map_err(|failure| failure.about(&outbox.location))
    };
    outboxes.iter().copied().filter(|outbox| outbox.is_table()).try_for_each(check)?;

    let mut done = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        if !outbox.is_table() {
            check(outbox)?;
        }
        Ok(forget(command, outbox, |gone| {
            if !command.json {
                lines.print(describe(command, &gone) + &output::outbox_suffix(&outbox.location, outboxes.len() > 1));
            }
            done.push(gone);
        })?)
    });

    results.with_partial_work(!done.is_empty()).finish(|results| {
        if command.json {
            return output::json(
                &results.add_to(serde_json::json!({ "dry_run": command.hands.dry_run, "forgotten": done })),
            );
        }
        lines.finish()
    })
}

/// The files that the destination no longer takes. If it takes all that a flag selects, it is reset in those.
fn files_to_forget<'a>(
    selection: &'a OutboxSelection,
    name: &str,
    may_reset: bool,
) -> Result<Vec<&'a SelectedOutbox>, CommandError> {
    let (taken, others): (Vec<_>, Vec<_>) =
        selection.of_destination(name)?.into_iter().partition(|outbox| outbox.route(name).is_some());
    let Some(first_taken) = taken.first() else { return Ok(others) };

    let still_configured = format!("{} is still in the configuration", harmless(name));
    match (selection.config(), others.is_empty()) {
        (Some(_), true) => {
            let hint = hint!("remove it and run `litepost reload`; otherwise the relay would register it again");
            Err(CommandError::user(still_configured, hint).about(&first_taken.location))
        }
        (Some(_), false) => Ok(others),
        (None, true) if may_reset => Ok(taken),
        (None, true) => Err(CommandError::user(
            format!("{still_configured}, so a relay would send it every event in the log again"),
            "to reset it in that way, add --reapply; otherwise remove it from the configuration first",
        )),
        (None, false) => {
            let kept = output::count(taken.len(), "file");
            report::say(&format!("note: {still_configured}, and keeps its state in the {kept} that it takes"));
            Ok(others)
        }
    }
}

fn forget(
    command: &ForgetCommand,
    outbox: &SelectedOutbox,
    mut on_forgotten: impl FnMut(ForgetReport),
) -> Result<(), CommandError> {
    let (name, location) = (&command.destination, &outbox.location);
    // In PostgreSQL, only events with a position are counted as pending.
    store::try_sequence_events(location);
    command.hands.run(outbox, command.taking, &Operation::Forget { destination: name.clone() }, |outcome| {
        if let OperationOutcome::Forgotten(forgotten) = outcome {
            on_forgotten(forgotten);
        }
    })?;

    let Some(path) = location.file() else { return Ok(()) };
    let is_replica = is_replica(location, name)?;
    if is_replica && litepost_replicate::is_fenced(path, name)? {
        crate::replicas::warn_of_lifted_fence(name);
    }
    if is_replica && !command.hands.dry_run {
        litepost_replicate::remove(path, name)?;
    }
    Ok(())
}

fn describe(command: &ForgetCommand, gone: &ForgetReport) -> String {
    format!(
        "{} {}, which had settled events up to {}; up to {} later events will not be delivered to it",
        command.hands.would("forgot", "would forget"),
        harmless(&command.destination),
        gone.acked,
        gone.events
    )
}

/// Fails if another destination of the configuration may need this one's state, unless `--reapply` is given.
fn check_guards(
    command: &ForgetCommand,
    selection: &OutboxSelection,
    outbox: &SelectedOutbox,
) -> Result<(), CommandError> {
    if command.reapply {
        return Ok(());
    }
    let (Some(config), Some(file)) = (selection.settings(), &outbox.configured) else {
        return refuse_unchecked_ledger(&outbox.location, &command.destination);
    };

    check_moved_table(&command.destination, config, file)?;
    check_successors(command, file, |successor| ledger_position(command, selection, outbox, successor))
}

/// Without the configuration, it is unknown whether another destination relies on this one's ledger. None relies on a replica's.
fn refuse_unchecked_ledger(location: &OutboxLocation, name: &str) -> Result<(), CommandError> {
    if !super::lost::has_ledger(location, name)? || is_replica(location, name)? {
        return Ok(());
    }
    Err(CommandError::user(
        format!(
            "without the configuration, it is not known whether the events of {} would be applied again",
            harmless(name)
        ),
        "run this in the configuration's directory, or add --reapply to forget it all the same",
    ))
}

fn is_replica(location: &OutboxLocation, name: &str) -> Result<bool, CommandError> {
    let Some(path) = location.file() else { return Ok(false) };
    Ok(litepost_relay::replica::progress(path)?.iter().any(|found| found.destination == name))
}

/// Fails if the table has moved between a `writer_class` and a built-in type, where no ledger prevents repeats.
fn check_moved_table(old: &str, config: &Config, outbox: &OutboxFile) -> Result<(), CommandError> {
    for (new, _) in outbox.routes.iter().filter(|(new, _)| *new.name != *old) {
        if former_taker(config, outbox, new)?.is_some_and(|taker| taker == old) {
            return Err(CommandError::user(
                format!("{} would receive statements that {} may have delivered", new.name, harmless(old)),
                hint!("if both use the same database, see `litepost rename --help`; otherwise add --reapply"),
            ));
        }
    }
    Ok(())
}

/// Fails if a configured destination would apply statements that the forgotten one has applied to the same database.
fn check_successors(
    command: &ForgetCommand,
    outbox: &OutboxFile,
    ledger_position: impl Fn(&str) -> Result<Option<Seq>, CommandError>,
) -> Result<(), CommandError> {
    let (old, state) = (&command.destination, outbox.location.store().stored_state()?);
    for successor in super::locate::routing(outbox).iter().filter(|routing| routing.statements_only) {
        if successor.destination == *old || !is_taking_over(&*state, old, successor, Seq(i64::MAX))? {
            continue;
        }
        let (old_name, new) = (harmless(old), &successor.destination);
        if has_yet_to_inherit(old, successor, outbox)? {
            return Err(CommandError::user(
                format!("{new} has not taken over from {old_name} yet, and would repeat its statements"),
                hint!(
                    "{}; to apply the statements again, add --reapply",
                    first_step(outbox, new, hint!("run or reload the relay first, and see `litepost status`"))?
                ),
            ));
        }
        match ledger_position(new) {
            Ok(Some(last)) if is_taking_over(&*state, old, successor, last)? => {
                return Err(CommandError::user(
                    format!("{new} has not caught up, and would reapply statements of {old_name} to the same database"),
                    hint!(
                        "{}; for a renamed destination see `litepost rename --help`; to apply the statements again, add --reapply",
                        first_step(outbox, new, hint!("let the relay deliver first"))?
                    ),
                ));
            }
            Ok(_) => {}
            Err(_) => report::say(&format!(
                "warning: the ledger of {new} cannot be read; if it is in the database of {old_name}, statements may be \
                 applied again"
            )),
        }
    }
    Ok(())
}

/// What makes `successor` deliver: `usual`, unless it is stopped or paused, when a relay alone changes nothing.
fn first_step(outbox: &OutboxFile, successor: &str, usual: Hint) -> Result<Hint, CommandError> {
    let found =
        outbox.location.store().read(|state| status::read(state, litepost_core::Millis(crate::clock::wall_ms())))?;
    let own = found.destinations.iter().filter(|found| found.destination == successor);
    let obstacle =
        own.flat_map(|found| &found.problems).find(|problem| problem.condition() >= DestinationCondition::Paused);
    let describe = |problem| {
        let HealthFinding { summary, cause, next_step, .. } = HealthFinding::of(problem, successor);
        let mut statement = Hint::join([summary.into(), cause.unwrap_or_default()], ": ");
        statement.edit_texts(|text| *text = harmless(text));
        hint!("{successor}: {statement}; {next_step}")
    };
    Ok(obstacle.map_or(usual, describe))
}

/// Whether a table moves to or from a destination without a ledger, and the relay has yet to make that change. Only the state
/// of `old` tells it which statements to leave out.
fn has_yet_to_inherit(old: &str, successor: &DestinationFilter, outbox: &OutboxFile) -> Result<bool, CommandError> {
    let new = &*successor.destination;
    let is_writer = outbox.routes.iter().any(|(route, _)| *route.name == *new && route.kind.name == "python");
    let is_pending = outbox.location.store().read(|state| {
        let lanes = state.cursors()?;
        let lacks_ledger =
            lanes.iter().any(|lane| !lane.ledger && (lane.destination == old || lane.destination == new));
        let stored = state.routing(new, 0)?.map(|filter| filter.topics.to_text());
        Ok((is_writer || lacks_ledger) && stored != Some(successor.topics.to_text()))
    })?;
    Ok(is_pending && outbox.table.is_none())
}

/// How far the forgotten destination has applied events in the database of `successor`. Only this step reads secrets.
fn ledger_position(
    command: &ForgetCommand,
    selection: &OutboxSelection,
    selected: &SelectedOutbox,
    successor: &str,
) -> Result<Option<Seq>, CommandError> {
    let Some((outbox, successor)) = selection.connect_route(selected, successor)? else { return Ok(None) };
    operation_args::asking(last_applied(outbox, &command.destination, successor))?
        .map_err(|error| CommandError::user(error.to_string(), "repair the destination"))
}
