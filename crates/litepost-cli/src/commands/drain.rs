//! `litepost drain`: waits until what is there now has been delivered.
//!
//! Invariant: delivers nothing itself and changes nothing, unless asked to pause the destination afterwards.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use litepost_store::operations::{self, Operation, Progress, Scope};

use crate::args::Where;
use crate::clock;
use crate::failure::Failure;
use crate::hands::{self, Hands, Taking};
use crate::output::{self, Out, harmless};
use crate::{report, store};

const EXAMPLES: &str = "\
Examples:
  litepost drain shop.webhook
  litepost drain shop.webhook --timeout 600 && systemctl stop shop
  litepost drain shop.webhook --then-pause --reason 'moving the endpoint'

A relay must be running. Exits with status 1 on timeout, or if the remaining events are paused, held
or scheduled.";

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The same if each look opens a connection to a server.
const CONNECT_EVERY: Duration = Duration::from_millis(250);

/// Wait until what is there now is delivered.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Drain {
    /// The destination, as APP.NAME
    destination: String,
    /// Maximum time to wait
    #[arg(long, value_name = "SECONDS", default_value = "300", value_parser = crate::flags::seconds)]
    timeout: Duration,
    /// Pause the destination once it is drained
    #[arg(long)]
    then_pause: bool,
    #[command(flatten)]
    place: Where,
    #[command(flatten)]
    taking: Taking,
    #[command(flatten)]
    hands: Hands,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Waits.
pub(crate) fn run(command: &Drain) -> Result<(), Failure> {
    let began = clock::start();
    let mut files: Vec<(PathBuf, Progress)> = Vec::new();
    for path in hands::files_of(&command.place, &command.destination)? {
        store::sequence(&path)?;
        let progress = store::read(&path, |snapshot| {
            operations::progress(snapshot, &command.destination, operations::head(snapshot)?)
        })?;
        files.push((path, progress));
    }
    let waits = !command.hands.dry_run && files.iter().any(|(_, progress)| !progress.is_done());
    if waits && let Some(why) = nobody_delivers(&files, &command.destination)? {
        report::say(&crate::hints::complete(&why));
    }
    loop {
        // Opened for each poll: a pattern may match more files than a process can have open.
        for (path, progress) in files.iter_mut().filter(|(_, progress)| !progress.is_done()) {
            *progress =
                store::read(path, |snapshot| operations::progress(snapshot, &command.destination, progress.until))?;
        }
        let late = began.elapsed() >= command.timeout;
        if late || command.hands.dry_run || files.iter().all(|(_, progress)| progress.is_done()) {
            break;
        }
        std::thread::sleep(if files.iter().any(|(path, _)| store::is_postgres(path)) {
            CONNECT_EVERY
        } else {
            LOOK_EVERY
        });
    }
    let done = files.iter().all(|(_, progress)| progress.is_done());
    let waiting: i64 = files.iter().map(|(_, progress)| progress.waiting).sum();
    let pauses = command.then_pause && done;
    if pauses {
        let pause = Operation::Pause { destination: command.destination.clone(), scope: Scope::Destination };
        files.iter().try_for_each(|(path, _)| command.hands.run(path, command.taking, &pause, drop))?;
    }
    tell(command, &files, done, pauses)?;
    if done && waiting == 0 { Ok(()) } else { Err(Failure::Finding) }
}

/// Why it may take for ever.
fn nobody_delivers(files: &[(PathBuf, Progress)], destination: &str) -> Result<Option<String>, Failure> {
    let name = harmless(destination);
    for (path, _) in files.iter().filter(|(_, progress)| !progress.is_done()) {
        let (pauses, (_, row)) =
            store::read(path, |snapshot| Ok((snapshot.pauses()?, snapshot.load(destination, 0)?)))?;
        if pauses.iter().any(|pause| pause.destination == destination && pause.kind == "destination") {
            return Ok(Some(format!("{name} is paused; run `litepost resume {name}` to continue")));
        }
        if row.held_by.is_none() {
            return Ok(Some(format!("no relay delivers to {name} now; waiting for one to start")));
        }
    }
    Ok(None)
}

fn tell(command: &Drain, files: &[(PathBuf, Progress)], done: bool, paused: bool) -> Result<(), Failure> {
    if command.json {
        let progress: Vec<_> = files
            .iter()
            .map(|(path, progress)| {
                let mut document = serde_json::json!(progress);
                document["database"] = path.display().to_string().into();
                document
            })
            .collect();
        return output::json(&serde_json::json!({ "done": done, "paused": paused, "outboxes": progress }));
    }
    let name = harmless(&command.destination);
    let mut out = Out::new();
    for (_, progress) in files {
        let (until, acked) = (progress.until, progress.acked);
        if progress.is_done() && progress.waiting == 0 {
            out.line(format_args!("{name} has settled all events up to {until}"))?;
        } else if progress.is_done() {
            let waiting = output::agreeing(progress.waiting, "event is", "events are");
            let line = format!("{name}: {waiting} paused, held or scheduled; see `litepost status`");
            out.line(crate::hints::complete(&line))?;
        } else {
            let retrying = output::agreeing(progress.retrying, "event is", "events are");
            out.line(format_args!("{name} is at event {acked} of {until}; {retrying} being retried"))?;
        }
    }
    if paused {
        out.line(format_args!("paused {name}"))?;
    }
    out.flush()
}
