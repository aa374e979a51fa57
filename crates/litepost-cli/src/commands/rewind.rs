//! `litepost rewind`: delivers again from an event or a time on.

use clap::Args;
use litepost_core::Seq;
use litepost_relay::config::LoadPurpose;
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{self, DestinationLoss, Operation, OperationOutcome, RewindReport, RewindTo};

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args::{self, AuditArgs, HandoverArgs};
use crate::output::{self, BufferedStdout, harmless};
use crate::{event_name, store};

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
nothing twice. NATS and FIFO queues drop repeats within their duplicate window.";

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
    let (outbox_args, config_args) =
        if command.lost { command.place.split_off_config() } else { (command.place.clone(), command.place.clone()) };
    let mut files = operation_args::files_of(&outbox_args, &command.destination)?;
    let to = command.to.as_deref().map(|text| target(text, &mut files)).transpose()?;
    if files.len() > 1 && matches!(to, Some(RewindTo::Seq(_))) {
        return Err(event_name::ambiguous_position_error());
    }
    let mut done: Vec<RewindReport> = Vec::new();
    for location in files {
        let destination = command.destination.clone();
        let operation = match to {
            Some(to) if !command.lost => Operation::Rewind { destination, to, reapply: command.reapply },
            from => Operation::ReapplyLost { destination, lost: lost(command, &config_args, &location)?, from },
        };
        command.hands.run(&location, command.taking, &operation, |outcome| {
            if let OperationOutcome::Rewound(rewound) = outcome {
                done.push(rewound);
            }
        })?;
        if command.lost {
            super::lost::warn_of_earlier_loss(&location, &command.destination)?;
        }
    }
    if command.json {
        return output::json(&serde_json::json!({ "dry_run": command.hands.dry_run, "rewound": done }));
    }
    let mut out = BufferedStdout::new();
    for rewound in done {
        out.line(format_args!(
            "{} {} from event {} to before event {}: {} will be read again",
            command.hands.would("rewound", "would rewind"),
            harmless(&command.destination),
            rewound.from,
            rewound.first,
            output::count(rewound.events, "event")
        ))?;
    }
    out.flush()
}

/// What the destination says that it has lost of the events of the outbox file at `path`.
fn lost(
    command: &RewindCommand,
    config_args: &OutboxArgs,
    location: &OutboxLocation,
) -> Result<DestinationLoss, CommandError> {
    let (destination, outboxes) = (&command.destination, config_args.load_usable(LoadPurpose::Deliver)?.outboxes());
    let routes = outboxes.iter().filter(|outbox| super::lost::is_same_outbox(outbox, location));
    let mut routes = routes.flat_map(|outbox| outbox.routes.iter().map(move |(route, _)| (outbox, route)));
    let Some((outbox, route)) = routes.find(|(_, route)| route.name.to_string() == *destination) else {
        return Err(CommandError::user(
            format!("the connection settings of {} are unknown", harmless(destination)),
            "name the configuration that delivers to it, with --config FILE",
        ));
    };
    let by_number = "use --to SEQ --reapply with the event after the newest one that it has, or `litepost skip DESTINATION --lost` if there is none";
    let by_number = crate::hints::for_outbox(by_number, &location.to_string());
    match operation_args::asking(remote::lost(outbox, route))?
        .map_err(|error| CommandError::from(error).about(location))?
    {
        RemoteLoss::Of(lost) => Ok(lost),
        RemoteLoss::NoLedger => {
            Err(CommandError::user(format!("{} has no ledger to compare with", harmless(destination)), by_number))
        }
        RemoteLoss::TooOld => Err(CommandError::user(
            format!(
                "{} was restored from a backup older than its current lane assignment, name or history",
                harmless(destination)
            ),
            by_number,
        )),
        RemoteLoss::Unreachable(why) => Err(CommandError::user(
            format!("cannot query {}: {}", harmless(destination), harmless(&why)),
            "run `litepost check --connect` to test the destinations",
        )),
    }
}
