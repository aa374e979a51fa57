//! `litepost run -- COMMAND`: starts a relay and the application as child processes, and drains when the application exits.
//!
//! This process opens no database and starts no handler, so as PID 1 it may reap any child. Invariants: the application never
//! outlives a relay that has failed, and the exit status is the application's own unless the relay failed first.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, exit};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, getpid, kill_process};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::failure::CommandError;
use crate::{clock, platform, report, workdir};

/// The longest that a slow relay delays the application's start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the application has to exit after the relay has failed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Stop signals within this time are one request. Wrappers such as npm and `timeout` repeat a signal.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
/// The other signals that are forwarded.
const OTHER_SIGNALS: [Signal; 4] = [Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];
/// A terminal sends these to its whole foreground process group.
const TERMINAL_SIGNALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::WINCH];

/// Runs the application beside a relay. Returns only if the relay's process cannot be created.
pub(super) fn run(program: &OsStr, arguments: &[OsString], drain_timeout: Duration) -> Result<(), CommandError> {
    let failed =
        |error| CommandError::unexpected(format!("cannot start the relay: {error}"), "check the process limits");
    let mut supervisor = Supervisor::new().map_err(failed)?;
    supervisor.start_relay(&[]).map_err(failed)?;
    supervisor.wait_for_start();
    match Command::new(program).args(arguments).spawn().map(|child| Pid::from_child(&child)) {
        Ok(pid) => supervisor.application = ChildState::Running(pid),
        Err(error) => {
            supervisor.stop_relay();
            let message = format!("{} cannot be started: {error}", program.display());
            report::error(&message, "check its name and execute permission");
            // The statuses of a shell.
            exit(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 });
        }
    }
    supervisor.wait(None, |state| !state.application.is_running() || !state.relay.is_running());
    let own_status = supervisor.application.status();
    if let (None, Some(status)) = (own_status, supervisor.relay.status()) {
        tracing::error!(%status, "the relay has failed; stopping the application");
        supervisor.stop_application();
    }
    supervisor.stop_relay();
    supervisor.drain(drain_timeout);
    match own_status {
        Some(status) => exit_like(status),
        None => exit(i32::from(CommandError::UNEXPECTED)),
    }
}

/// Ends this process as the application ended.
fn exit_like(status: ExitStatus) -> ! {
    match status.signal() {
        Some(signal) => exit_by(signal),
        None => exit(status.code().unwrap_or(i32::from(CommandError::UNEXPECTED))),
    }
}

/// To systemd and to a shell's loop, an end by one of these signals differs from the status 128 + N. PID 1 cannot signal itself.
fn exit_by(signal: i32) -> ! {
    if [Signal::TERM, Signal::INT, Signal::HUP].map(Signal::as_raw).contains(&signal) && !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    exit(128 + signal)
}

enum SupervisorEvent {
    Signal { signal: Signal, from_terminal: bool },
    RelayBusy,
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

    fn status(self) -> Option<ExitStatus> {
        if let Self::Ended(status) = self { Some(status) } else { None }
    }

    fn send(self, signal: Signal) {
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
    litepost: PathBuf,
    sender: Sender<SupervisorEvent>,
    events: Receiver<SupervisorEvent>,
    application: ChildState,
    relay: ChildState,
    /// The other end of the relay's standard input; see `supervised.rs`.
    link: Option<UnixStream>,
    is_ready: bool,
    /// Whether the relay has asked for more time to start.
    is_busy: bool,
    /// The latest request to stop, and its time.
    stop: Option<(Signal, Instant)>,
    /// Whether a repeated request has cancelled the drain.
    is_aborted: bool,
}

impl Supervisor {
    fn new() -> io::Result<Self> {
        let (sender, events) = mpsc::channel();
        listen(sender.clone())?;
        let name = || std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
        Ok(Self {
            litepost: std::env::current_exe().unwrap_or_else(|_| name()),
            sender,
            events,
            application: ChildState::NotStarted,
            relay: ChildState::NotStarted,
            link: None,
            is_ready: false,
            is_busy: false,
            stop: None,
            is_aborted: false,
        })
    }

    /// Starts a relay with this process's own flags, and `extra`.
    fn start_relay(&mut self, extra: &[&str]) -> io::Result<()> {
        let (link, stdin) = UnixStream::pair()?;
        let (mut reader, sender) = (link.try_clone()?, self.sender.clone());
        std::thread::Builder::new().name("relay".into()).spawn(move || {
            let mut byte = [0];
            while reader.read_exact(&mut byte).is_ok() {
                let _ = sender.send(if byte[0] == super::supervised::WAIT {
                    SupervisorEvent::RelayBusy
                } else {
                    SupervisorEvent::RelayReady
                });
            }
        })?;
        let mut relay = Command::new(&self.litepost);
        relay.args(std::env::args_os().skip(1).take_while(|word| word != "--")).arg("--supervised").args(extra);
        // The drain follows a moved link, as a reload does.
        if let Some(directory) = workdir::moved() {
            relay.current_dir(directory);
        }
        // The service is the application, so only it reports to systemd.
        relay.env_remove("NOTIFY_SOCKET").stdin(OwnedFd::from(stdin));
        self.relay = ChildState::Running(Pid::from_child(&relay.spawn()?));
        self.link = Some(link);
        Ok(())
    }

    /// Waits until the relay has passed its checks and registered its destinations. Exits if it fails, or on a stop signal.
    fn wait_for_start(&mut self) {
        let is_decided = |state: &Self| state.is_ready || state.stop.is_some() || !state.relay.is_running();
        if !(self.wait(Some(START_TIMEOUT), is_decided) || (self.is_busy && self.wait(None, is_decided))) {
            tracing::warn!("the relay is slow to start; starting the application without waiting for it");
        }
        if let Some((signal, _)) = self.stop {
            self.stop_relay();
            exit_by(signal.as_raw());
        }
        if let Some(status) = self.relay.status() {
            report::say(&format!("the application was not started, because the relay failed ({status})"));
            exit(status.code().filter(|code| *code != 0).unwrap_or(i32::from(CommandError::UNEXPECTED)));
        }
    }

    fn stop_application(&mut self) {
        self.application.send(Signal::TERM);
        if !self.wait(Some(STOP_TIMEOUT), |state| !state.application.is_running()) {
            tracing::error!("the application has not exited after SIGTERM; killing it");
            self.application.send(Signal::KILL);
            self.wait(None, |state| !state.application.is_running());
        }
    }

    /// Lets the relay finish its deliveries in flight, and waits for it.
    fn stop_relay(&mut self) {
        if let Some(link) = self.link.take() {
            // It fails only if the relay has exited.
            let _ = link.shutdown(Shutdown::Write);
        }
        self.wait(None, |state| !state.relay.is_running());
    }

    /// Delivers the remaining events with a new relay, which also finds a database that was created a moment ago.
    fn drain(&mut self, timeout: Duration) {
        if timeout.is_zero() {
            return;
        }
        let mut is_drained = false;
        if !self.is_aborted {
            tracing::info!("the application has exited; delivering the remaining events");
            match self.start_relay(&["--until-idle", "--timeout", &format!("{}ms", timeout.as_millis())]) {
                Ok(()) => {
                    self.wait(None, |state| !state.relay.is_running());
                    is_drained = self.relay.status().is_some_and(|status| status.success());
                }
                Err(error) => tracing::error!(%error, "cannot start the relay"),
            }
        }
        if !is_drained {
            tracing::warn!("the drain is incomplete; undelivered events stay in the outbox for the next start");
        }
    }

    /// Handles events until `is_done` holds. False if `timeout` passes first.
    fn wait(&mut self, timeout: Option<Duration>, is_done: impl Fn(&Self) -> bool) -> bool {
        let began = clock::start();
        while !is_done(self) {
            let left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(began.elapsed()));
            match self.events.recv_timeout(left) {
                Ok(SupervisorEvent::RelayBusy) => self.is_busy = true,
                Ok(SupervisorEvent::RelayReady) => self.is_ready = true,
                Ok(SupervisorEvent::Signal { signal, .. }) if signal == Signal::CHILD => self.reap(),
                Ok(SupervisorEvent::Signal { signal, from_terminal }) => self.on_signal(signal, from_terminal),
                Err(_) => return false,
            }
        }
        true
    }

    /// Collects every child that has ended, including the orphans that PID 1 inherits.
    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            for process in [&mut self.application, &mut self.relay] {
                if matches!(*process, ChildState::Running(running) if running == pid) {
                    *process = ChildState::Ended(ExitStatus::from_raw(status.as_raw()));
                }
            }
        }
    }

    fn on_signal(&mut self, signal: Signal, from_terminal: bool) {
        // Many servers skip their graceful shutdown on a second Ctrl-C.
        if !(from_terminal && self.application.shares_process_group()) {
            self.application.send(signal);
        }
        if !STOP_SIGNALS.contains(&signal) {
            return;
        }
        match self.stop.filter(|_| !self.application.is_running()) {
            None => self.stop = Some((signal, clock::start())),
            Some((_, earlier)) if earlier.elapsed() < REPEAT_WINDOW => {}
            Some(_) => {
                self.is_aborted = true;
                self.relay.send(Signal::KILL);
            }
        }
    }
}

/// Turns signals into events from now on.
fn listen(sender: Sender<SupervisorEvent>) -> io::Result<()> {
    /// `si_code` on Linux for a signal that no process has sent.
    const SI_KERNEL: i32 = 0x80;
    // Under `nohup`, the application must inherit that SIGHUP is ignored.
    let others = OTHER_SIGNALS.into_iter().filter(|signal| *signal != Signal::HUP || !platform::ignores_hangup());
    let all = others.chain(STOP_SIGNALS).chain([Signal::CHILD]).map(Signal::as_raw);
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(all)?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for info in signals.forever() {
            let Some(signal) = Signal::from_named_raw(info.si_signo) else { continue };
            let from_kernel =
                if cfg!(target_os = "linux") { info.si_code == SI_KERNEL } else { io::stdin().is_terminal() };
            let from_terminal = from_kernel && TERMINAL_SIGNALS.contains(&signal);
            let _ = sender.send(SupervisorEvent::Signal { signal, from_terminal });
        }
    })?;
    Ok(())
}
