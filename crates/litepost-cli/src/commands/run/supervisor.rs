//! `litepost run -- COMMAND`: starts a relay and the application as child processes, and drains when the application exits.
//!
//! This process opens no database and starts no handler, so as PID 1 it may reap any child. Invariants: the application never
//! outlives a relay that has failed, and the exit status is the application's own unless the relay failed first.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, exit};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use litepost_relay::config::{Config, ConfigError, DatabaseVariables};
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, getpid, kill_process};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::failure::CommandError;
use crate::stop::REPEAT_WINDOW;
use crate::{clock, platform, report, workdir};

/// The longest that a slow relay delays the application's start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the application has to exit after the relay has failed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const NO_TIMEOUT: Option<Duration> = None;

// The exit statuses that a shell uses.
const EXIT_NOT_FOUND: i32 = 127;
const EXIT_NOT_EXECUTABLE: i32 = 126;

const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
/// The other signals that are forwarded.
const OTHER_SIGNALS: [Signal; 4] = [Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];
/// A terminal sends these to its whole foreground process group.
const TERMINAL_SIGNALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::WINCH];

/// Runs the application beside a relay. Returns only if the relay's process or the application's environment cannot be created.
pub(super) fn run(
    program: &OsStr,
    arguments: &[OsString],
    config: Option<&Path>,
    drain_timeout: Duration,
) -> Result<(), CommandError> {
    let relay_start_error =
        |error| CommandError::unexpected(format!("cannot start the relay: {error}"), "check the process limits");
    let mut supervisor = Supervisor::new().map_err(relay_start_error)?;
    supervisor.start_relay(&[]).map_err(relay_start_error)?;
    supervisor.wait_for_start();

    let variables = database_variables(config).inspect_err(|_| supervisor.stop_relay())?;
    match Command::new(program).args(arguments).envs(variables).spawn().map(|child| Pid::from_child(&child)) {
        Ok(pid) => supervisor.application = ChildState::Running(pid),
        Err(error) => {
            supervisor.stop_relay();
            let message = format!("{} cannot be started: {error}", program.display());
            report::error(&message, "check its name and execute permission");
            exit(if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE });
        }
    }

    supervisor
        .wait_until(NO_TIMEOUT, |supervisor| !supervisor.application.is_running() || !supervisor.relay.is_running());
    let application_status = supervisor.application.exit_status();
    if let (None, Some(status)) = (application_status, supervisor.relay.exit_status()) {
        tracing::error!(%status, "the relay has failed; stopping the application");
        supervisor.stop_application();
    }

    supervisor.stop_relay();
    supervisor.drain_outboxes(drain_timeout);
    match application_status {
        Some(status) => exit_with_status(status),
        None => exit(i32::from(CommandError::UNEXPECTED)),
    }
}

/// The variables that the application would not inherit, and needs to find the relay's database.
fn database_variables(config: Option<&Path>) -> Result<BTreeMap<String, String>, ConfigError> {
    let path = config.map_or_else(|| Config::find(Path::new(".")), |path| Ok(path.to_owned()))?;
    let variables = DatabaseVariables::read(&path)?;
    for (name, file) in &variables.withheld {
        report::warning(
            &format!("the relay's database has {name} from .env, but {file} gives the application another value"),
            &format!(
                "if those are different databases, no event is delivered; set {name} in the environment, or in only one file"
            ),
        );
    }
    Ok(variables.values)
}

/// Ends this process as the application ended.
fn exit_with_status(status: ExitStatus) -> ! {
    match status.signal() {
        Some(signal) => exit_by_signal(signal),
        None => exit(status.code().unwrap_or(i32::from(CommandError::UNEXPECTED))),
    }
}

/// Ends this process by `signal` if that is SIGTERM, SIGINT or SIGHUP, and otherwise with the status 128 + `signal`. To
/// systemd and to a shell's loop, the two differ. PID 1 cannot signal itself, so it always uses the status.
fn exit_by_signal(signal: i32) -> ! {
    if [Signal::TERM, Signal::INT, Signal::HUP].map(Signal::as_raw).contains(&signal) && !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    exit(128 + signal)
}

enum SupervisorEvent {
    Signal { signal: Signal, is_from_terminal: bool },
    RelayNeedsMoreTime,
    RelayReady,
}

#[derive(Clone, Copy)]
enum ChildState {
    NotStarted,
    /// Not reaped yet, so the id cannot belong to another process.
    Running(Pid),
    Ended(ExitStatus),
}

impl ChildState {
    fn is_running(self) -> bool {
        matches!(self, Self::Running(_))
    }

    fn exit_status(self) -> Option<ExitStatus> {
        if let Self::Ended(status) = self { Some(status) } else { None }
    }

    fn send_signal(self, signal: Signal) {
        if let Self::Running(pid) = self
            && let Err(error) = kill_process(pid, signal)
        {
            tracing::warn!(pid = pid.as_raw_pid(), %error, "cannot signal the process");
        }
    }

    fn shares_process_group(self) -> bool {
        matches!(self, Self::Running(pid) if getpgid(Some(pid)) == Ok(getpgrp()))
    }
}

struct Supervisor {
    /// This program, found before an upgrade can replace its file.
    executable: PathBuf,
    sender: Sender<SupervisorEvent>,
    events: Receiver<SupervisorEvent>,
    application: ChildState,
    relay: ChildState,
    /// The other end of the relay's standard input; see `supervised.rs`.
    relay_socket: Option<UnixStream>,
    is_relay_ready: bool,
    /// Whether the relay has asked for more time to start.
    relay_needs_more_time: bool,
    /// The latest request to stop, and its time.
    stop_request: Option<(Signal, Instant)>,
    /// Whether a repeated request has cancelled the drain.
    is_drain_cancelled: bool,
}

impl Supervisor {
    fn new() -> io::Result<Self> {
        let (sender, events) = mpsc::channel();
        listen_for_signals(sender.clone())?;

        let invoked_name = || std::env::args_os().next().map_or_default(PathBuf::from);
        Ok(Self {
            executable: std::env::current_exe().unwrap_or_else(|_| invoked_name()),
            sender,
            events,
            application: ChildState::NotStarted,
            relay: ChildState::NotStarted,
            relay_socket: None,
            is_relay_ready: false,
            relay_needs_more_time: false,
            stop_request: None,
            is_drain_cancelled: false,
        })
    }

    /// Starts a relay with this process's own flags and `extra_arguments`. Its standard input is a socket, whose bytes
    /// a thread turns into events.
    fn start_relay(&mut self, extra_arguments: &[&str]) -> io::Result<()> {
        let (relay_socket, relay_stdin) = UnixStream::pair()?;
        let mut reader = relay_socket.try_clone()?;
        let sender = self.sender.clone();
        std::thread::Builder::new().name("relay".into()).spawn(move || {
            let mut byte = [0];
            while reader.read_exact(&mut byte).is_ok() {
                let event = if byte[0] == super::supervised::WAIT_REQUEST {
                    SupervisorEvent::RelayNeedsMoreTime
                } else {
                    SupervisorEvent::RelayReady
                };
                let _ = sender.send(event);
            }
        })?;

        let mut command = Command::new(&self.executable);
        let own_arguments = std::env::args_os().skip(1).take_while(|argument| argument != "--");
        command.args(own_arguments).arg("--supervised").args(extra_arguments);
        // If a deployment has moved a link to the working directory, the drain follows it, as a reload does.
        if let Some(directory) = workdir::moved_directory() {
            command.current_dir(directory);
        }
        // The service is the application, so only it reports to systemd.
        command.env_remove("NOTIFY_SOCKET").stdin(OwnedFd::from(relay_stdin));

        let child = command.spawn()?;
        self.relay = ChildState::Running(Pid::from_child(&child));
        self.relay_socket = Some(relay_socket);
        Ok(())
    }

    /// Waits until the relay has passed its checks and registered its destinations. Exits if it fails, or on a stop signal.
    fn wait_for_start(&mut self) {
        let is_start_over = |supervisor: &Self| {
            supervisor.is_relay_ready || supervisor.stop_request.is_some() || !supervisor.relay.is_running()
        };
        let has_finished_in_time = self.wait_until(Some(START_TIMEOUT), is_start_over)
            || (self.relay_needs_more_time && self.wait_until(NO_TIMEOUT, is_start_over));
        if !has_finished_in_time {
            tracing::warn!("the relay is slow to start; starting the application without waiting for it");
        }

        if let Some((signal, _)) = self.stop_request {
            self.stop_relay();
            exit_by_signal(signal.as_raw());
        }
        if let Some(status) = self.relay.exit_status() {
            report::say(&format!("the application was not started, because the relay failed ({status})"));
            exit(status.code().filter(|code| *code != 0).unwrap_or(i32::from(CommandError::UNEXPECTED)));
        }
    }

    fn stop_application(&mut self) {
        self.application.send_signal(Signal::TERM);
        let has_exited = self.wait_until(Some(STOP_TIMEOUT), |supervisor| !supervisor.application.is_running());
        if !has_exited {
            tracing::error!("the application has not exited after SIGTERM; killing it");
            self.application.send_signal(Signal::KILL);
            self.wait_until(NO_TIMEOUT, |supervisor| !supervisor.application.is_running());
        }
    }

    /// Lets the relay finish its deliveries in flight, and waits for it.
    fn stop_relay(&mut self) {
        if let Some(relay_socket) = self.relay_socket.take() {
            // The relay stops when its socket is closed. Closing fails only if the relay has exited.
            let _ = relay_socket.shutdown(Shutdown::Write);
        }
        self.wait_until(NO_TIMEOUT, |supervisor| !supervisor.relay.is_running());
    }

    /// Delivers the remaining events with a new relay, which also finds a database that was created a moment ago.
    fn drain_outboxes(&mut self, timeout: Duration) {
        if timeout.is_zero() {
            return;
        }

        let mut is_drained = false;
        if !self.is_drain_cancelled {
            tracing::info!("the application has exited; delivering the remaining events");
            match self.start_relay(&["--until-idle", "--timeout", &format!("{}ms", timeout.as_millis())]) {
                Ok(()) => {
                    self.wait_until(NO_TIMEOUT, |supervisor| !supervisor.relay.is_running());
                    is_drained = self.relay.exit_status().is_some_and(|status| status.success());
                }
                Err(error) => tracing::error!(%error, "cannot start the relay"),
            }
        }

        if !is_drained {
            tracing::warn!("the drain is incomplete; undelivered events stay in the outbox for the next start");
        }
    }

    /// Handles events until `is_done` holds. False if `timeout` passes first.
    fn wait_until(&mut self, timeout: Option<Duration>, is_done: impl Fn(&Self) -> bool) -> bool {
        let started_at = clock::start();
        while !is_done(self) {
            let time_left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(started_at.elapsed()));
            match self.events.recv_timeout(time_left) {
                Ok(SupervisorEvent::RelayNeedsMoreTime) => self.relay_needs_more_time = true,
                Ok(SupervisorEvent::RelayReady) => self.is_relay_ready = true,
                Ok(SupervisorEvent::Signal { signal, .. }) if signal == Signal::CHILD => self.reap_children(),
                Ok(SupervisorEvent::Signal { signal, is_from_terminal }) => {
                    self.handle_signal(signal, is_from_terminal);
                }
                Err(_) => return false,
            }
        }
        true
    }

    /// Collects every child that has ended, including the orphans that PID 1 inherits.
    fn reap_children(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            for child in [&mut self.application, &mut self.relay] {
                if matches!(*child, ChildState::Running(child_pid) if child_pid == pid) {
                    *child = ChildState::Ended(ExitStatus::from_raw(status.as_raw()));
                }
            }
        }
    }

    /// Forwards `signal` to the application, and records a request to stop. While the application is not running, a
    /// second request kills the relay and cancels the drain.
    fn handle_signal(&mut self, signal: Signal, is_from_terminal: bool) {
        // Many servers skip their graceful shutdown on a second Ctrl-C.
        let application_has_signal = is_from_terminal && self.application.shares_process_group();
        if !application_has_signal {
            self.application.send_signal(signal);
        }
        if !STOP_SIGNALS.contains(&signal) {
            return;
        }

        match self.stop_request.filter(|_| !self.application.is_running()) {
            None => self.stop_request = Some((signal, clock::start())),
            // Wrappers such as npm and `timeout` repeat a signal.
            Some((_, requested_at)) if requested_at.elapsed() < REPEAT_WINDOW => {}
            Some(_) => {
                self.is_drain_cancelled = true;
                self.relay.send_signal(Signal::KILL);
            }
        }
    }
}

/// Turns signals into events from now on.
fn listen_for_signals(sender: Sender<SupervisorEvent>) -> io::Result<()> {
    /// `si_code` on Linux for a signal that no process has sent.
    const SI_KERNEL: i32 = 0x80;

    // Under `nohup`, the application must inherit that SIGHUP is ignored.
    let other_signals =
        OTHER_SIGNALS.into_iter().filter(|signal| *signal != Signal::HUP || !platform::ignores_hangup());
    let handled_signals = other_signals.chain(STOP_SIGNALS).chain([Signal::CHILD]).map(Signal::as_raw);
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(handled_signals)?;

    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for info in signals.forever() {
            let Some(signal) = Signal::from_named_raw(info.si_signo) else { continue };
            // The kernel sends a terminal's signals, such as Ctrl-C. Outside Linux, the sender is only guessed.
            let is_from_kernel =
                if cfg!(target_os = "linux") { info.si_code == SI_KERNEL } else { io::stdin().is_terminal() };
            let is_from_terminal = is_from_kernel && TERMINAL_SIGNALS.contains(&signal);
            let _ = sender.send(SupervisorEvent::Signal { signal, is_from_terminal });
        }
    })?;
    Ok(())
}
