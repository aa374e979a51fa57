//! `litepost rewind`: delivers again from an event or a time on.

use clap::Args;
use litepost_core::Seq;
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::operations::{self, DestinationLoss, Operation, OperationOutcome, RewindReport, RewindTo};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, NotDone};
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, ProgressLines, harmless};
use crate::places::{self, OutboxSelection, SelectedOutbox};
use crate::{event_name, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost rewind shop.webhook --to 4711 --dry-run
  litepost rewind shop.webhook --to 2026-01-31T12:00:00Z --reason 'they lost a day'
  litepost rewind shop.webhook --to 2h                    events from the last two hours
  litepost rewind shop.copy --to 4711 --reapply           apply SQL statements again
  litepost rewind shop.copy --lost                        resend what a restored SQL destination is missing

Only events still in the log can be delivered again (see retain and retain_rows). SQL destinations
and Redis streams record what they have applied, and would ignore repeats. --reapply resets that
record, so events are applied a second time. --lost reads the destination's ledger and applies
nothing twice. NATS and FIFO queues drop repeats within their duplicate window.

With several files, those with nothing to send again are skipped. The tables of a db_dir are rewound in
their configured order, and with --to none is changed if one is refused.";

/// Move a destination's cursor back.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RewindCommand {
    /// The destination, as APP.NAME
    destination: String,
    /// The first event to deliver again: its position or id, a time, or an age
    #[arg(long, value_name = "EVENT|TIME", required_unless_present = "lost")]
    to: Option<String>,
    /// Also apply events that a SQL destination or Redis stream has already applied
    #[arg(long)]
    reapply: bool,
    /// Apply only the events that a restored SQL destination has lost, starting at --to if given
    #[arg(long, conflicts_with = "reapply")]
    lost: bool,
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

/// Reads `--to`. An event's id also narrows `files` to its outbox.
fn target(text: &str, files: &mut Vec<OutboxLocation>) -> Result<RewindTo, CommandError> {
    let parsed = match text.parse::<i64>() {
        Ok(seq) if seq > 0 => Ok(RewindTo::Seq(Seq(seq))),
        Ok(_) => Err("a seq must be 1 or more".into()),
        Err(_) => crate::flags::parse_past_time(text).map(RewindTo::Time),
    };
    if !matches!(parsed, Ok(RewindTo::Time(_)))
        && let Some((location, seq)) = event_name::find_by_id(text, files, None)?
    {
        *files = vec![location];
        return Ok(RewindTo::Seq(seq));
    }
    let invalid = |why: String| {
        CommandError::user(
            format!("--to is not the id of a stored event, and {why}"),
            "give a position, an id, a time or an age",
        )
    };
    resolve_number(parsed.map_err(invalid)?, files)
}

/// Reads a number as a Unix time only if it is over ten times the newest position, so no position, even a slightly
/// wrong one, is taken for a time.
fn resolve_number(to: RewindTo, files: &[OutboxLocation]) -> Result<RewindTo, CommandError> {
    let RewindTo::Seq(Seq(number)) = to else { return Ok(to) };
    let Ok(time) = litepost_relay::parse::time(&number.to_string()) else { return Ok(to) };
    // Eight digits would be read as a date.
    if number < 1_000_000_000 {
        return Ok(to);
    }
    for location in files {
        if store::read(location, operations::head)?.0 >= number / 10 {
            return Ok(to);
        }
    }
    Ok(RewindTo::Time(time))
}

/// Rewinds.
pub(crate) fn run(command: &RewindCommand) -> Result<(), CommandError> {
    let name = &command.destination;
    let selection = if command.lost { command.place.load_for_loss()? } else { command.place.load_with_settings()? };
    let mut outboxes = selection.of_destination(name)?;
    let mut files = places::locations(&outboxes);
    let to = command.to.as_deref().map(|text| target(text, &mut files)).transpose()?;
    match &files[..] {
        [file] => outboxes.retain(|outbox| outbox.location == *file),
        _ if matches!(to, Some(RewindTo::Seq(_))) => return Err(event_name::ambiguous_position_error()),
        _ => selection.warn_of_missing_settings("the tables are rewound in the order of their names"),
    }

    let is_routed = outboxes.iter().any(|outbox| outbox.route(name).is_some());
    let rewind = Rewind { command, selection: &selection, to, is_several: outboxes.len() > 1, is_routed };
    rewind.check_tables(&outboxes)?;

    let mut done = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        rewind.run_in(outbox, |rewound| {
            if !command.json {
                lines.print(describe(command, &rewound) + &output::outbox_suffix(&outbox.location, rewind.is_several));
            }
            let mut entry = serde_json::json!(rewound);
            entry["database"] = outbox.location.to_string().into();
            done.push(entry);
        })
    });

    let skipped = results.skipped_files();
    if results.is_complete() && !done.is_empty() && !skipped.is_empty() {
        report::say(&format!("note: there is nothing to rewind in {}", skipped.join(", ")));
    }
    let can_be_repeated = command.lost || command.hands.dry_run || done.is_empty();
    let results = if can_be_repeated { results } else { results.with_hint(DO_NOT_REPEAT) };
    results.with_partial_work(!done.is_empty()).finish(|results| {
        if command.json {
            return output::json(
                &results.add_to(serde_json::json!({ "dry_run": command.hands.dry_run, "rewound": done })),
            );
        }
        lines.finish()
    })
}

const DO_NOT_REPEAT: &str = "do not repeat this command, which would send the events of the files that are done once \
    more; rewind each of the others with --database FILE, in the order above";

fn describe(command: &RewindCommand, rewound: &RewindReport) -> String {
    format!(
        "{} {} from event {} to before event {}: {} will be read again",
        command.hands.would("rewound", "would rewind"),
        harmless(&command.destination),
        rewound.from,
        rewound.first,
        output::count(rewound.events, "event")
    )
}

/// A rewind whose files and target are known.
struct Rewind<'a> {
    command: &'a RewindCommand,
    selection: &'a OutboxSelection,
    to: Option<RewindTo>,
    is_several: bool,
    /// Whether the configuration delivers any of the files to the destination.
    is_routed: bool,
}

impl Rewind<'_> {
    /// Fails if a table of a `db_dir` cannot be rewound, because the others' statements would then be sent without its
    /// own. `--lost` makes no such plan: it can be repeated, and the earlier tables must be recovered first.
    fn check_tables(&self, outboxes: &[&SelectedOutbox]) -> Result<(), CommandError> {
        let RewindCommand { destination, hands: audit, taking: handover, .. } = self.command;
        for file in self.selection.unreadable_beside(outboxes) {
            let mut routes = file.configured.iter().filter(|file| file.table.is_some()).flat_map(|file| &file.routes);
            if routes.any(|(route, _)| *route.name == **destination) {
                return Err(CommandError::user(file.error.to_string(), file.error.hint()).about(&file.path));
            }
        }

        let Some(to) = self.to.filter(|_| self.is_several && !self.command.lost) else { return Ok(()) };
        for outbox in outboxes.iter().filter(|outbox| outbox.is_table()) {
            match self.require_work(outbox) {
                Ok(()) => audit
                    .open(&outbox.location, *handover)?
                    .reapply(self.command.reapply)
                    .check_rewind(destination, to)
                    .map_err(|error| nothing_rewound_error(error, &outbox.location))?,
                Err(NotDone::Skipped(_)) => {}
                Err(NotDone::Failed(failure) | NotDone::FailsEverywhere(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Skips one of several files if the destination no longer takes it, or if it has no event since the time.
    fn require_work(&self, outbox: &SelectedOutbox) -> Result<(), NotDone> {
        if !self.is_several {
            return Ok(());
        }

        // A file keeps its cursors after its table has moved to another destination.
        let has_moved = self.is_routed && outbox.route(&self.command.destination).is_none();
        let is_quiet = match self.to {
            Some(RewindTo::Time(time)) if !has_moved => {
                store::read(&outbox.location, |snapshot| snapshot.first_since(time, Seq::ZERO))?.is_none()
            }
            _ => false,
        };
        if has_moved || is_quiet { Err(NotDone::Skipped(self.nothing_to_do_error())) } else { Ok(()) }
    }

    fn nothing_to_do_error(&self) -> CommandError {
        if self.to.is_some() {
            return CommandError::user("no event in the log was written at or after that time", "give an earlier time");
        }
        let message = format!("no data loss was detected at {}", harmless(&self.command.destination));
        CommandError::user(message, "run `litepost status` to see why the destination is stalled")
    }

    fn run_in(&self, outbox: &SelectedOutbox, mut on_rewound: impl FnMut(RewindReport)) -> Result<(), NotDone> {
        let RewindCommand { destination, hands: audit, taking: handover, reapply, .. } = self.command;
        let location = &outbox.location;
        self.require_work(outbox)?;

        let operation = match self.to {
            Some(to) if !self.command.lost => {
                Operation::Rewind { destination: destination.clone(), to, reapply: *reapply }
            }
            from => {
                let lost = self.ask_for_loss(outbox)?;
                if self.is_several && lost.is_empty() {
                    // The outbox can know of a loss that the ledger does not show, so the operation's preview decides.
                    let preview = audit.open(location, *handover)?.dry_run(true).reapply_lost(destination, &lost, from);
                    if let Err(refusal @ StoreError::Refused { .. }) = preview {
                        return Err(NotDone::Skipped(refusal.into()));
                    }
                }
                Operation::ReapplyLost { destination: destination.clone(), lost, from }
            }
        };

        let oldest_seq = store::read(location, |snapshot| snapshot.bounds())?.map(|(oldest_seq, _)| oldest_seq);
        let result = audit.run(location, *handover, &operation, |outcome| {
            let OperationOutcome::Rewound(rewound) = outcome else { return };
            on_rewound(rewound);
            if matches!(self.to, Some(RewindTo::Time(_))) && Some(rewound.first) == oldest_seq && rewound.first > Seq(1)
            {
                warn_of_pruned_events(location, rewound.first);
            }
        });
        match result {
            Ok(()) if self.command.lost => Ok(super::lost::warn_of_earlier_loss(location, destination)?),
            // A ledger needs `--reapply` in every file.
            Err(failure)
                if !(self.command.lost || *reapply)
                    && matches!(super::lost::has_ledger(location, destination), Ok(true)) =>
            {
                Err(NotDone::FailsEverywhere(failure))
            }
            Err(failure) => Err(with_remedy_for_pruning(failure, outbox, &operation).into()),
            Ok(()) => Ok(()),
        }
    }

    /// What the destination says that it has lost of the events of `outbox`.
    fn ask_for_loss(&self, outbox: &SelectedOutbox) -> Result<DestinationLoss, NotDone> {
        let name = harmless(&self.command.destination);
        let location = &outbox.location;
        let route =
            self.selection.connect_route(outbox, &self.command.destination).map_err(NotDone::FailsEverywhere)?;
        let Some((file, route)) = route else {
            return Err(NotDone::FailsEverywhere(CommandError::user(
                format!("the connection settings of {name} are unknown"),
                "name the configuration that delivers to it, with --config FILE",
            )));
        };

        let by_number = "use --to SEQ --reapply with the event after the newest one that it has, or `litepost skip DESTINATION --lost` if there is none";
        let by_number = crate::hints::for_outbox(by_number, &location.to_string());
        match operation_args::asking(remote::lost(file, route))?
            .map_err(|error| CommandError::from(error).about(location))?
        {
            RemoteLoss::Of(lost) => Ok(lost),
            RemoteLoss::NoLedger => Err(NotDone::FailsEverywhere(CommandError::user(
                format!("{name} has no ledger to compare with"),
                by_number,
            ))),
            RemoteLoss::TooOld => Err(NotDone::Failed(CommandError::user(
                format!("{name} was restored from a backup older than its current lane assignment, name or history"),
                by_number,
            ))),
            RemoteLoss::Unreachable(why) => Err(NotDone::FailsEverywhere(CommandError::user(
                format!("cannot query {name}: {}", harmless(&why)),
                "run `litepost check --connect` to test the destinations",
            ))),
        }
    }
}

/// Replaces the hint of a refused `--lost` with the one that `status` gives, if lost events are pruned.
fn with_remedy_for_pruning(failure: CommandError, outbox: &SelectedOutbox, operation: &Operation) -> CommandError {
    let (Some(file), Operation::ReapplyLost { destination, lost, from: None }) = (&outbox.configured, operation) else {
        return failure;
    };
    match (failure, remote::pruned_loss_remedy(file, destination, lost)) {
        (CommandError::User { message, .. }, Ok(Some(remedy))) => {
            CommandError::user(message, crate::hints::for_outbox(&harmless(&remedy), &outbox.location.to_string()))
        }
        (failure, _) => failure,
    }
}

fn nothing_rewound_error(error: StoreError, location: &OutboxLocation) -> CommandError {
    report::say("no table was rewound, because one of them cannot be");
    CommandError::from(error).about(location)
}

fn warn_of_pruned_events(location: &OutboxLocation, oldest_seq: Seq) {
    report::say(&format!(
        "warning: {}: the events before {oldest_seq} have been pruned, so those written since that time cannot all be \
         sent again\n  hint: raise `retain` or `retain_rows` to keep more in future",
        harmless(&location.to_string())
    ));
}
