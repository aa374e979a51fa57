//! `litepost rewind`: delivers again from an event or a time on.

mod overtaken;
mod per_file;

use std::sync::atomic::Ordering;

use clap::Args;
use litepost_core::{HintScope, Seq};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{self, RewindReport, RewindTo};
use serde_json::json;

use self::per_file::Rewind;
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::file_loop::{self, NotDone};
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::output::{self, ProgressLines, harmless};
use crate::places::DopplerWait;
use crate::{event_name, places, report, stop, store};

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
    event_name::refuse_ambiguous_numbers(&[text.to_owned()], files, event_name::PREFIXES)?;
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
pub(crate) fn run(command: &RewindCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let name = &command.destination;
    let selection = if command.lost {
        command.place.load_for_loss(scope)?
    } else {
        command.place.load_with_settings(DopplerWait::Full, scope)?
    };
    let mut outboxes = selection.of_destination(name)?;
    let mut files = places::locations(&outboxes);
    let to = command.to.as_deref().map(|text| target(text, &mut files)).transpose()?;
    match &files[..] {
        [file] => outboxes.retain(|outbox| outbox.location == *file),
        _ if matches!(to, Some(RewindTo::Seq(_))) => return Err(event_name::ambiguous_position_error()),
        _ if outboxes.iter().any(|outbox| outbox.configured.is_some()) => {}
        _ => report::warning(
            "no usable configuration serves these files, so they are rewound in the order of their names",
            "for related tables, select the files with --config instead, so that parents go first",
        ),
    }

    let is_routed = outboxes.iter().any(|outbox| outbox.route(name).is_some());
    let rewind = Rewind { command, selection: &selection, to, is_several: outboxes.len() > 1, is_routed };
    rewind.check_tables(&outboxes)?;

    let delivered_tables = if command.lost { overtaken::read_positions(&outboxes, name) } else { Vec::new() };
    let is_repeatable = command.lost || command.hands.dry_run;
    let stop_requested =
        (rewind.is_several && !is_repeatable).then(|| stop::defer_first_request(STOP_NOTICE, DO_NOT_REPEAT));

    let mut done = Vec::new();
    let mut lines = ProgressLines::default();
    let results = file_loop::run(&selection, &outboxes, |outbox| {
        // Once a table is rewound, its statements could undo those of the later tables unless they follow.
        let may_stop = done.is_empty() || !outbox.is_table();
        if may_stop && stop_requested.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            return Err(NotDone::Interrupted);
        }

        rewind.run_in(
            outbox,
            |rewound| {
                if !command.json {
                    lines.print(
                        describe(command, &rewound) + &output::outbox_suffix(&outbox.location, rewind.is_several),
                    );
                }
                done.push((outbox, rewound));
            },
            scope,
        )
    });

    overtaken::warn_of_newer_statements(&delivered_tables, &done);

    let skipped = results.skipped_files();
    if results.is_complete() && !done.is_empty() && !skipped.is_empty() {
        report::say(&format!("note: there is nothing to rewind in {}", skipped.join(", ")));
    }
    let results = if is_repeatable || done.is_empty() { results } else { results.with_hint(DO_NOT_REPEAT) };
    if results.is_complete() && !is_repeatable && !done.is_empty() && !selection.unreadable_beside(&outboxes).is_empty()
    {
        report::warning("the files that cannot be read were not rewound", DO_NOT_REPEAT);
    }

    results.with_partial_work(!done.is_empty()).finish(|results| {
        if !command.json {
            return lines.finish();
        }
        let entries = done.iter().map(|(outbox, rewound)| {
            let mut entry = json!(rewound);
            entry["database"] = outbox.location.to_string().into();
            entry
        });
        output::json(
            &results.add_to(json!({ "dry_run": command.hands.dry_run, "rewound": entries.collect::<Vec<_>>() })),
        )
    })
}

const STOP_NOTICE: &str =
    "stopping after this file, or after the last table of a db_dir; signal again to stop immediately";

const DO_NOT_REPEAT: &str = "do not repeat this command, which would send the events of the files that are done once \
    more; rewind each of the others with --database FILE, and tables in their order";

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
