//! `litepost drain`: waits until what is there now has been delivered.
//!
//! Invariant: delivers nothing itself, and exits with status 0 only if a destination with a ledger was checked for a loss.

mod loss;
mod unopened;

use std::path::Path;
use std::time::Duration;

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost_core::{Hint, HintScope, Millis, Seq, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::changes;
use litepost_store::health::{HealthFinding, HealthProblem};
use litepost_store::operations::{self, DeliveryProgress, DestinationBacklog, OperationScope};
use litepost_store::status::DestinationCondition;
use litepost_store::{Snapshot, StoreError};

use super::pause::pause_everywhere;
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::places::{self, DopplerWait, OutboxSelection, SelectedOutbox};
use crate::status_rows::findings::common_pauses;
use crate::status_rows::shows_relay;
use crate::{clock, replicas, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost drain shop.webhook
  litepost drain shop.webhook --timeout 600 && systemctl stop shop
  litepost drain shop.webhook --then-pause --reason 'moving the endpoint'

A relay must be running. Exits with status 1 on timeout, if the destination is stopped, if a file
cannot be read, or if events remain that are paused or held. Events that are scheduled for later do not count. If the destination
gains topics or tables, the command also waits until the relay has applied that change. It waits
for a new file of a pattern or a db_dir if that has a due event for the destination.

A destination with a ledger is then checked for lost events. If the command cannot connect to it,
the running relay makes that check. If neither can, the command exits with status 1.";

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The same if each look opens a connection to a server, or reads a schema.
const CONNECT_EVERY: Duration = Duration::from_millis(250);

/// Wait until what is there now is delivered.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DrainCommand {
    /// The destination, as APP.NAME
    destination: String,
    /// Maximum time to wait
    #[arg(long, value_name = "SECONDS", default_value = "300", value_parser = crate::flags::parse_seconds)]
    timeout: Duration,
    /// Pause the destination once it is drained
    #[arg(long)]
    then_pause: bool,
    /// Do not check whether the destination has lost events that it had confirmed
    #[arg(long)]
    no_loss_check: bool,
    #[command(flatten)]
    place: OutboxArgs,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Waits.
pub(crate) fn run(command: &DrainCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let began = clock::start();
    let due_by = Millis(clock::wall_ms());
    let selection =
        command.place.load_with_settings(DopplerWait::Within { began_at: began, timeout: command.timeout }, scope)?;
    selection.warn_of_missing_settings("new topics of the destination are not noticed");
    let is_late = || began.elapsed() >= command.timeout;
    let (outboxes, unopened) = wait_for_opening(command, &selection, due_by, is_late)?;
    let files = wait(command, &outboxes, due_by, is_late, scope)?;

    // The cursor of a stopped destination does not show what it has.
    let locations = places::locations(&outboxes);
    let stop = problem_of(&locations, &command.destination, DestinationCondition::Stopped, scope)?;
    let unreadable: Vec<String> =
        selection.unreadable_beside(&outboxes).iter().map(|file| file.path.display().to_string()).collect();
    let done = stop.is_none()
        && unreadable.is_empty()
        && unopened.is_empty()
        && files.iter().all(|(_, backlog)| backlog.is_done());
    if done && !command.no_loss_check {
        loss::require_none(command, &selection, &outboxes, || command.timeout.saturating_sub(began.elapsed()))?;
    }

    let print = |paused| print_backlogs(command, &files, &unreadable, &unopened, done, paused, scope);
    if command.then_pause && done {
        let (results, _) = pause_everywhere(
            &selection,
            &command.destination,
            &OperationScope::Destination,
            &command.hands,
            command.taking,
        )?;
        results.finish(|results| print(results.is_complete()))?;
    } else if command.json || stop.is_none() {
        print(false)?;
    }

    if let Some(stop) = stop {
        return Err(CommandError::user(
            harmless(&format!("{}: {}", command.destination, stop.statement())),
            harmless(&stop.next_step),
        ));
    }
    if !done
        && let Some(outage) = problem_of(&locations, &command.destination, DestinationCondition::Unavailable, scope)?
    {
        report::say(&harmless(&format!("{}: {}", command.destination, outage.statement())));
    }
    if !unreadable.is_empty() {
        let message = format!("events may be pending in what cannot be read: {}", harmless(&unreadable.join(", ")));
        return Err(CommandError::user(message, hint!("run `litepost verify` for the details")));
    }
    if !unopened.is_empty() {
        let message =
            format!("events are pending where no relay has begun to deliver: {}", replicas::abbreviate_list(&unopened));
        return Err(CommandError::user(message, hint!("start a relay, or see `litepost status`")));
    }
    let held: i64 = files.iter().map(|(_, backlog)| backlog.held).sum();
    if done && held == 0 { Ok(()) } else { Err(CommandError::Finding) }
}

/// Waits until a relay has opened the new files that have a due event. Returns the outboxes that have a cursor then, and the names
/// of the files that are still awaited.
fn wait_for_opening<'a>(
    command: &DrainCommand,
    selection: &'a OutboxSelection,
    due_by: Millis,
    is_late: impl Fn() -> bool,
) -> Result<(Vec<&'a SelectedOutbox>, Vec<String>), CommandError> {
    let destination = &command.destination;
    let names = |files: &[&SelectedOutbox]| files.iter().map(|file| file.location.to_string()).collect::<Vec<_>>();

    let opened = selection.opened_for(destination)?;
    let mut awaited = unopened::find_with_due_events(selection, &opened, destination, due_by);
    if awaited.is_empty() {
        // Without any cursor, the destination is reported as unknown.
        return Ok((if opened.is_empty() { selection.of_destination(destination)? } else { opened }, Vec::new()));
    }

    if !command.hands.dry_run {
        report::say(&format!("waiting for a relay to open {}", replicas::abbreviate_list(&names(&awaited))));
        while !awaited.is_empty() && !is_late() {
            std::thread::sleep(CONNECT_EVERY);
            awaited.retain(|file| unopened::is_still_unopened(file, destination));
        }
    }
    Ok((selection.opened_for(destination)?, names(&awaited)))
}

/// Returns each outbox's backlog once all are delivered, or when it is too late.
fn wait(
    command: &DrainCommand,
    outboxes: &[&SelectedOutbox],
    due_by: Millis,
    is_late: impl Fn() -> bool + Copy,
    scope: &HintScope,
) -> Result<Vec<(OutboxLocation, DestinationBacklog)>, CommandError> {
    let read = |outbox: &SelectedOutbox, until: Option<Seq>| {
        let configured = outbox.configured.as_ref().map_or_default(super::locate::routing);
        read_when_unlocked(&outbox.location, is_late, |snapshot| {
            let until = until.map_or_else(|| operations::head(snapshot), Ok)?;
            operations::backlog(snapshot, &command.destination, (until, due_by), &configured)
        })
    };
    let mut files: Vec<(OutboxLocation, DestinationBacklog)> = Vec::new();
    for outbox in outboxes {
        store::sequence_events(&outbox.location)?;
        if let Some(path) = outbox.location.file().filter(|_| !command.hands.dry_run) {
            wait_for_capture(path, is_late)?;
        }
        files.push((outbox.location.clone(), read(outbox, None)?));
    }
    let waits = !command.hands.dry_run && files.iter().any(|(_, backlog)| !backlog.is_done());
    if waits && let Some(why) = nobody_delivers(&files, &command.destination, scope)? {
        report::say(&why.render(scope));
    }
    loop {
        // Opened for each poll: a pattern may match more files than a process can have open.
        for (outbox, (_, backlog)) in outboxes.iter().zip(&mut files).filter(|(_, (_, backlog))| !backlog.is_done()) {
            *backlog = read(outbox, Some(backlog.progress.until))?;
        }
        if is_late() || command.hands.dry_run || files.iter().all(|(_, backlog)| backlog.is_done()) {
            return Ok(files);
        }
        std::thread::sleep(if files.iter().any(|(location, _)| location.file().is_none()) {
            CONNECT_EVERY
        } else {
            LOOK_EVERY
        });
    }
}

/// As [`store::read`], but outlasts a lock such as a migration's.
fn read_when_unlocked<T>(
    location: &OutboxLocation,
    is_late: impl Fn() -> bool,
    read: impl Fn(&dyn Snapshot) -> Result<T, StoreError>,
) -> Result<T, CommandError> {
    loop {
        match location.store().read(&read) {
            Err(StoreError::Locked { .. }) if !is_late() => {}
            // This is a verdict: the outbox is not known to be drained.
            Err(error @ StoreError::Busy { .. }) => {
                return Err(CommandError::user(error.to_string(), error.hint()).about(location));
            }
            read => return read.map_err(|error| CommandError::from(error).about(location)),
        }
    }
}

/// Waits until snapshots and the notices of migrations are in the log, so that they count as pending.
fn wait_for_capture(path: &Path, is_late: impl Fn() -> bool) -> Result<(), CommandError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    let unfinished =
        || changes::unfinished(&connection).map_err(|error| CommandError::user(error.to_string(), error.hint()));
    if let Some(work) = unfinished()?.first() {
        report::say(&format!("waiting for a relay: {}", harmless(work)));
    }
    while let Some(work) = unfinished()?.first() {
        if is_late() {
            let hint = "check that a relay runs and logs no error, and that the outbox is less than half full";
            return Err(CommandError::user(harmless(work), hint));
        }
        std::thread::sleep(CONNECT_EVERY);
    }
    Ok(())
}

/// Why the destination is in this condition, if it is.
fn problem_of(
    files: &[OutboxLocation],
    destination: &str,
    condition: DestinationCondition,
    scope: &HintScope,
) -> Result<Option<HealthFinding<String>>, CommandError> {
    for location in files {
        let found = store::status(location)?.destinations.into_iter().filter(|found| found.destination == destination);
        let mut problems = found.flat_map(|found| found.assess(i64::MAX));
        if let Some(problem) = problems.find(|problem| problem.condition() == condition) {
            let mut finding = HealthFinding::of(&problem, destination);
            finding
                .summary
                .insert_str(0, &output::outbox_prefix(location, files.len() > 1 || scope.has_several_outboxes));
            return Ok(Some(finding.render(&scope.about(location))));
        }
    }
    Ok(None)
}

/// Why it may take for ever.
fn nobody_delivers(
    files: &[(OutboxLocation, DestinationBacklog)],
    destination: &str,
    scope: &HintScope,
) -> Result<Option<Hint>, CommandError> {
    let name = harmless(destination);
    for (location, backlog) in files.iter().filter(|(_, backlog)| !backlog.is_done()) {
        let (pauses, (_, row)) =
            store::read(location, |snapshot| Ok((snapshot.pauses()?, snapshot.load_unscheduled(destination, 0)?)))?;
        let prefix = output::outbox_prefix(location, files.len() > 1);

        if pauses.iter().any(|pause| pause.destination == destination && pause.kind == "destination") {
            let line = hint!("{name} is paused; run `litepost resume {name}` to continue");
            let problems = problems_by_file(files, destination)?;
            let is_common = common_pauses(problems.iter().map(Vec::as_slice), scope)
                .iter()
                .any(|pause| pause.kind == "destination");
            return Ok(Some(if is_common { line } else { hint!("{prefix}{}", line.about(location)) }));
        }
        if backlog.is_changing {
            return Ok(Some(hint!(
                "waiting for the new topics or tables of {name}; if the relay has not read them, run `litepost reload`"
            )));
        }
        if row.held_by.is_none() {
            let statuses = store::status(location)?.destinations;
            let condition =
                statuses.iter().find(|status| status.destination == destination).map(|status| status.condition);
            if let Some(obstacle @ (DestinationCondition::Stopped | DestinationCondition::Unavailable)) = condition {
                return Ok(Some(hint!("{prefix}{name} is {}; see `litepost status`", obstacle.label())));
            }

            // A file that has had no turn yet shows no relay, but another file does.
            let has_relay = location.file().is_some()
                && problems_by_file(files, destination)?.iter().any(|problems| shows_relay(problems));
            return Ok(Some(if has_relay {
                hint!("{prefix}{name} waits for its turn or for a write lock")
            } else {
                hint!("no relay delivers to {name} now; waiting for one to start")
            }));
        }
    }
    Ok(None)
}

/// The destination's problems in each file.
fn problems_by_file(
    files: &[(OutboxLocation, DestinationBacklog)],
    destination: &str,
) -> Result<Vec<Vec<HealthProblem>>, CommandError> {
    let mut problems = Vec::new();
    for (location, _) in files {
        let status = store::status(location)?.destinations.into_iter().find(|status| status.destination == destination);
        problems.extend(status.map(|status| status.problems));
    }
    Ok(problems)
}

fn print_backlogs(
    command: &DrainCommand,
    files: &[(OutboxLocation, DestinationBacklog)],
    unreadable: &[String],
    unopened: &[String],
    done: bool,
    paused: bool,
    scope: &HintScope,
) -> Result<(), CommandError> {
    if command.json {
        let backlog: Vec<_> = files
            .iter()
            .map(|(location, backlog)| {
                let mut document = serde_json::json!(backlog);
                document["database"] = location.to_string().into();
                document
            })
            .collect();
        let mut answer = serde_json::json!({ "done": done, "paused": paused, "outboxes": backlog });
        if !unreadable.is_empty() {
            answer["unreadable"] = unreadable.into();
        }
        if !unopened.is_empty() {
            answer["unopened"] = unopened.into();
        }
        return output::json(&answer);
    }
    let name = harmless(&command.destination);
    let mut out = BufferedStdout::new();
    for (location, backlog) in files {
        let name = output::outbox_prefix(location, files.len() + unreadable.len() + unopened.len() > 1) + &name;
        let DeliveryProgress { until, acked, retrying, waiting } = backlog.progress;
        if backlog.is_done() && waiting == 0 {
            out.line(format_args!("{name} has settled all events up to {until}"))?;
        } else if backlog.is_done() && backlog.held == 0 {
            let scheduled = output::agreeing(waiting, "event is", "events are");
            out.line(format_args!("{name} has settled all due events up to {until}; {scheduled} scheduled for later"))?;
        } else if backlog.is_done() {
            let held = output::agreeing(backlog.held, "event is", "events are");
            out.line(hint!("{name}: {held} paused or held; see `litepost blocked`").render(scope))?;
        } else if backlog.is_changing {
            let line = hint!("{name}: its new topics or tables are not applied yet; see `litepost status`");
            out.line(line.render(scope))?;
        } else if backlog.progress.is_done() {
            out.line(format_args!("{name}: a scheduled event is due and not delivered yet"))?;
        } else {
            let retrying = output::agreeing(retrying, "event is", "events are");
            out.line(format_args!("{name} is at event {acked} of {until}; {retrying} being retried"))?;
        }
    }
    if paused {
        out.line(format_args!("{} {name}", command.hands.would("paused", "would pause")))?;
    }
    out.flush()
}
