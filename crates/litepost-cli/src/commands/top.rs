//! `litepost top`: every destination, live in the terminal.
//!
//! Invariant: looks into the outbox files as `litepost status` does, read-only; only a deed that was confirmed changes
//! something, through the same functions as `litepost pause` and `litepost resume`. The terminal is as it was when the
//! command ends, whatever ends it short of SIGKILL; a part of it that fails ends the whole, since a screen that no longer
//! follows would be believed.

mod screen;
mod view;

use std::io::{self, IsTerminal as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use clap::Args;
use litepost_core::{HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_store::operations::OperationScope;
use ratatui::crossterm::event::{self, Event, KeyEventKind};

use self::screen::{OperatorAction, ScreenEffect, ScreenInput, ScreenState};
use super::pause;
use crate::args::{OutboxArgs, ValueError};
use crate::clock;
use crate::failure::CommandError;
use crate::operation_args::{AuditArgs, HandoverArgs};
use crate::places::{DopplerWait, OutboxSelection, OutboxSource};
use crate::status_rows;

const EXAMPLES: &str = "\
Examples:
  litepost top                             all configured destinations
  litepost top --config litepost.toml --every 0.5
  litepost top --database shop.db          all destinations registered in the file

Keys: up and down select, p pauses the destination, r resumes it (both ask first), ? shows help, q quits.
Without a terminal: `litepost status`.";

/// How long a key may wait for the screen, and a signal for the end.
const TICK: Duration = Duration::from_millis(100);

/// Watch delivery live in the terminal.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TopCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Refresh interval
    #[arg(long, short = 'n', value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    every: Duration,
    /// Disable colours (or set NO_COLOR)
    #[arg(long)]
    no_color: bool,
    #[command(flatten)]
    taking: HandoverArgs,
    #[command(flatten)]
    hands: AuditArgs,
}

fn seconds(text: &str) -> Result<Duration, ValueError> {
    crate::flags::duration_within(text, 1_000, 100, 3_600_000).map_err(ValueError::Shared)
}

/// Watches until the user has seen enough.
pub(crate) fn run(command: &TopCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    if !(io::stdout().is_terminal() && io::stdin().is_terminal()) {
        return Err(CommandError::user(
            "top requires a terminal for standard input and output",
            hint!("use `litepost status`, or `litepost status --json` in scripts"),
        ));
    }
    let place = command.place.load_usable(LoadPurpose::Look, scope)?;
    // A mistake is told before the screen is taken.
    let rows = status_rows::read_all(&place)?;
    let quiet = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let mut screen = ScreenState::new(named(&place), command.every, !command.no_color && !quiet);
    let began = clock::start();
    screen.take(ScreenInput::Looked { rows: Ok(rows), at: Duration::ZERO });

    let (inputs, inbox) = channel();
    let (deeds, todo) = channel();
    let (again, nudges) = channel();
    let stop = crate::stop::flag_on_signal(crate::platform::StopSignals::listen_with_hangup);
    let mut terminal = RawTerminal::take()?;
    let (every, from_looks) = (command.every, inputs.clone());
    let (watch_scope, mut work_scope) = (scope.clone(), scope.clone());
    std::thread::spawn(move || watch(place, every, began, &nudges, &from_looks, &watch_scope));
    let hand = ActionRunner { place: command.place.clone(), taking: command.taking, hands: command.hands.clone() };
    std::thread::spawn(move || hand.work(&todo, &inputs, &again, &mut work_scope));

    terminal.show(&mut screen, &inbox, &deeds, &stop)
}

/// What is watched, for the first line.
fn named(place: &OutboxSelection) -> String {
    let name = match &place.source {
        OutboxSource::Database(location) => location.to_string(),
        OutboxSource::Folder(folder) => folder.display().to_string(),
        OutboxSource::Config(config) => config.source.name(),
    };
    crate::output::harmless(&name)
}

/// Looks again and again, and at once when a deed is done.
fn watch(
    mut place: OutboxSelection,
    every: Duration,
    began: std::time::Instant,
    nudges: &Receiver<()>,
    inputs: &Sender<ScreenInput>,
    scope: &HintScope,
) {
    loop {
        if nudges.recv_timeout(every) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        weak_spot("looking");
        let rows = place
            .list_again()
            .and_then(|()| status_rows::read_all(&place))
            .map_err(|failure| error_line(&failure, scope));
        if inputs.send(ScreenInput::Looked { rows, at: began.elapsed() }).is_err() {
            return;
        }
    }
}

/// Performs the actions that the operator has confirmed.
struct ActionRunner {
    place: OutboxArgs,
    taking: HandoverArgs,
    hands: AuditArgs,
}

impl ActionRunner {
    fn work(
        &self,
        todo: &Receiver<OperatorAction>,
        inputs: &Sender<ScreenInput>,
        again: &Sender<()>,
        scope: &mut HintScope,
    ) {
        for deed in todo {
            let done = self.act(&deed, scope).unwrap_or_else(|failure| error_line(&failure, scope));
            // The user may have left meanwhile; the deed is done all the same.
            let _ = inputs.send(ScreenInput::Done(done));
            let _ = again.send(());
        }
    }

    fn act(&self, deed: &OperatorAction, scope: &mut HintScope) -> Result<String, CommandError> {
        weak_spot("doing");
        let (whole, hands) = (OperationScope::Destination, &self.hands);
        let selection = self.place.load_with_settings(DopplerWait::Brief, scope)?;
        Ok(match deed {
            OperatorAction::Pause(name) => {
                let (results, new) = pause::pause_everywhere(&selection, name, &whole, hands, self.taking)?;
                results.into_result()?;
                if new {
                    format!("{} {name}", hands.would("paused", "would pause"))
                } else {
                    format!("{name} was already paused")
                }
            }
            OperatorAction::Resume(name) => {
                let (results, _) = pause::resume_everywhere(&selection, name, &whole, hands, self.taking)?;
                results.into_result()?;
                format!("{} {name}", hands.would("resumed", "would resume"))
            }
        })
    }
}

fn error_line(failure: &CommandError, scope: &HintScope) -> String {
    match failure {
        CommandError::User { message, hint } | CommandError::Unexpected { message, hint } if !hint.is_empty() => {
            hint!("{message} ({hint})").render(scope)
        }
        _ => failure.message(),
    }
}

/// What a panic in another thread than the screen's has told.
static FAILED: OnceLock<String> = OnceLock::new();

/// Where a test can have a part of this command fail, to see what becomes of the terminal.
#[cfg(feature = "failpoints")]
fn weak_spot(name: &str) {
    assert!(std::env::var("LITEPOST_TOP_FAILS").as_deref() != Ok(name), "{name} fails, as the test wants it");
}

#[cfg(not(feature = "failpoints"))]
fn weak_spot(_: &str) {}

/// The terminal while it is in raw mode.
struct RawTerminal(ratatui::DefaultTerminal);

impl RawTerminal {
    /// Takes it. A panic in this thread gives it back as well: ratatui hooks itself into that. One in another thread is kept
    /// for this one, which would else draw on over what the other has told.
    fn take() -> Result<Self, CommandError> {
        let terminal = ratatui::try_init().map(Self).map_err(|error| fault(&error))?;
        let (gives_back, here) = (std::panic::take_hook(), std::thread::current().id());
        std::panic::set_hook(Box::new(move |panic| {
            if std::thread::current().id() == here {
                gives_back(panic);
            } else {
                let _ = FAILED.set(panic.to_string());
            }
        }));
        Ok(terminal)
    }

    fn show(
        &mut self,
        screen: &mut ScreenState,
        inbox: &Receiver<ScreenInput>,
        deeds: &Sender<OperatorAction>,
        stop: &AtomicBool,
    ) -> Result<(), CommandError> {
        let mut stale = true;
        while !stop.load(Ordering::Relaxed) {
            if let Some(what) = FAILED.get() {
                return Err(CommandError::unexpected(what.replace('\n', " "), CommandError::OURS));
            }
            if stale {
                self.0.draw(|frame| view::draw(frame, screen)).map_err(|error| fault(&error))?;
                weak_spot("drawing");
            }
            stale = false;
            let mut inputs: Vec<ScreenInput> = Vec::new();
            if event::poll(TICK).map_err(|error| fault(&error))? {
                match event::read().map_err(|error| fault(&error))? {
                    Event::Key(key) if key.kind == KeyEventKind::Press => inputs.push(ScreenInput::Key(key)),
                    Event::Resize(..) => stale = true,
                    _ => {}
                }
            }
            inputs.extend(inbox.try_iter());
            for input in inputs {
                stale = true;
                match screen.take(input) {
                    ScreenEffect::Nothing => {}
                    ScreenEffect::Quit => return Ok(()),
                    // The hand works as long as the screen lives.
                    ScreenEffect::Do(deed) => drop(deeds.send(deed)),
                }
            }
        }
        Ok(())
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // The hook has done it: once more would put the cursor over what it has told.
        if std::thread::panicking() {
            return;
        }
        // Nobody is left to be told when the terminal is gone.
        let _ = ratatui::try_restore();
    }
}

fn fault(error: &io::Error) -> CommandError {
    CommandError::unexpected(format!("the terminal cannot be used: {error}"), hint!("use `litepost status` instead"))
}
