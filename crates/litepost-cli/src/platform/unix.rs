//! Signals, systemd, permissions and mounts on Linux and macOS.

use std::fs::{Metadata, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use litepost_store::platform::process_name;
use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, kill_process};
use sd_notify::NotifyState;
use tokio::signal::unix::{self, SignalKind, signal};

use super::{ControlRequest, FileOwner};
use crate::filesystem::MountedFileSystem;

/// Raises the limit on open files to `requested_limit`, or as far as the system allows. `None` means unlimited, in the
/// system's limits too.
pub(crate) fn raise_descriptor_limit(requested_limit: Option<u64>) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let new_limit = requested_limit.into_iter().chain(maximum).min();
    let is_increase = current.is_some_and(|current| new_limit.is_none_or(|new_limit| new_limit > current));
    if is_increase {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: new_limit, maximum });
    }
}

/// Writes a file that only its owner may read.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    const OWNER_ONLY_MODE: u32 = 0o600;
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(OWNER_ONLY_MODE).open(path)?;
    // An existing file has kept its mode.
    file.set_permissions(Permissions::from_mode(OWNER_ONLY_MODE))?;
    file.write_all(text.as_bytes())
}

/// Runs the program on the main thread.
pub(crate) fn run_main<T>(main: fn() -> T) -> T {
    main()
}

/// Handles SIGTERM and SIGINT from its creation on.
pub(crate) struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    hangup: Option<unix::Signal>,
}

impl StopSignals {
    pub(crate) fn listen() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, hangup: None })
    }

    /// Also handles SIGHUP, for commands that end with their terminal.
    pub(crate) fn listen_with_hangup() -> io::Result<Self> {
        Ok(Self { hangup: Some(signal(SignalKind::hangup())?), ..Self::listen()? })
    }

    /// Waits for the next signal.
    pub(crate) async fn recv(&mut self) {
        self.next_signal().await;
    }

    async fn next_signal(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => Signal::HUP,
        }
    }
}

/// Makes SIGINT and SIGTERM call `clean_up` before they end the process. A signal that the process ignores stays ignored.
pub(crate) fn clean_up_on_stop_signal(clean_up: fn()) {
    let stop_signals = [Signal::INT, Signal::TERM].into_iter().filter(|signal| !ignores(*signal));
    // Without a handler, the signal ends the process as usual.
    let Ok(mut signals) = signal_hook::iterator::Signals::new(stop_signals.map(Signal::as_raw)) else { return };

    std::thread::spawn(move || {
        let Some(signal_number) = signals.forever().next() else { return };
        clean_up();
        // A signal's default action does not end the first process of a container.
        if std::process::id() != 1 {
            let _ = signal_hook::low_level::emulate_default_handler(signal_number);
        }
        std::process::exit(128 + signal_number);
    });
}

/// Runs a command to its end, whatever signals arrive. SIGTERM is forwarded; the terminal sends the others to both processes.
pub(crate) async fn run_to_end(mut command: tokio::process::Command) -> io::Result<ExitStatus> {
    let mut signals = StopSignals::listen_with_hangup()?;
    let mut child = command.spawn()?;
    loop {
        tokio::select! {
            status = child.wait() => return status,
            signal = signals.next_signal() => if let (Signal::TERM, Some(pid)) = (signal, child.id()) {
                // It may just have exited.
                let _ = send_signal(pid, Signal::TERM);
            },
        }
    }
}

/// Stops a child and waits for it. `None` when the signal itself ended the child, before it had installed a handler.
pub(crate) fn terminate(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    send_signal(child.id(), Signal::TERM)?;
    let status = child.wait()?;
    Ok(Some(status).filter(|status| status.signal() != Some(Signal::TERM.as_raw())))
}

/// The requests of one kind.
pub(crate) type ControlRequests = unix::Signal;

/// Receives one kind of request: SIGHUP to reload, SIGUSR1 to verify.
pub(crate) fn listen_for_requests(kind: ControlRequest) -> io::Result<ControlRequests> {
    signal(match kind {
        ControlRequest::Reload => SignalKind::hangup(),
        ControlRequest::Verify => SignalKind::user_defined1(),
    })
}

/// Whether a reload request is safe to send. SIGHUP ends most other programs, litepost's other commands, and a relay that has
/// not installed its handler yet. Without `/proc`, only the program's name is checked.
pub(crate) fn may_request_reload(pid: u32) -> bool {
    let own_name = process_name(std::process::id());
    let is_litepost = process_name(pid).is_some_and(|name| name.starts_with("litepost") || Some(name) == own_name);
    is_litepost && (!super::has_procfs() || (is_run_command(pid) && handles_hangup(pid)))
}

/// Whether the process is `litepost run` or `runservice` without an application to supervise.
fn is_run_command(pid: u32) -> bool {
    // Each argument ends with a NUL byte, so the last piece is empty.
    let command_line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut arguments = command_line.split(|&byte| byte == 0).skip(1);
    if !matches!(arguments.next(), Some(b"run" | b"runservice")) {
        return false;
    }

    // With `-- COMMAND` the process would forward SIGHUP to the application. Its relay is a child.
    let application = arguments.skip_while(|argument| *argument != b"--").nth(1);
    application.is_none_or(<[u8]>::is_empty)
}

/// Whether the process has installed a handler for SIGHUP. False without `/proc`.
fn handles_hangup(pid: u32) -> bool {
    Stat::from_file(format!("/proc/{pid}/stat")).is_ok_and(|stat| mask_contains(stat.sigcatch, Signal::HUP))
}

/// Whether this process ignores SIGHUP. False without `/proc`.
pub(crate) fn ignores_hangup() -> bool {
    ignores(Signal::HUP)
}

fn ignores(signal: Signal) -> bool {
    Stat::from_file("/proc/self/stat").is_ok_and(|stat| mask_contains(stat.sigignore, signal))
}

fn mask_contains(mask: u64, signal: Signal) -> bool {
    mask & (1 << (signal.as_raw() - 1)) != 0
}

pub(crate) fn request_reload(pid: u32) -> io::Result<()> {
    send_signal(pid, Signal::HUP)
}

fn send_signal(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(rustix::io::Errno::SRCH)?;
    Ok(kill_process(pid, signal)?)
}

/// Sends `KEY=value` lines to systemd, if it started this process.
pub(crate) fn notify_service_manager(state: &str) -> io::Result<()> {
    sd_notify::notify(&[NotifyState::Custom(state)])
}

/// The timeout of systemd's watchdog, if it is enabled.
pub(crate) fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero())
}

/// `None` if the file does not exist.
pub(crate) fn file_owner(path: &Path) -> Option<FileOwner> {
    path.metadata().ok().map(|metadata| FileOwner { user: metadata.uid(), group: metadata.gid() })
}

/// Creates a directory and its parents. If root does so, the directory gets this owner.
pub(crate) fn create_directory_for(path: &Path, owner: Option<FileOwner>) -> io::Result<()> {
    litepost::ownership::create_directories(path)?;
    let owner = owner.filter(|_| rustix::process::geteuid().is_root());
    owner.map_or(Ok(()), |FileOwner { user, group }| std::os::unix::fs::lchown(path, Some(user), Some(group)))
}

/// A file's permission bits and its owner's user id.
#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn mode_and_owner(metadata: &Metadata) -> Option<(u32, u32)> {
    Some((metadata.mode() & 0o777, metadata.uid()))
}

/// The file system that holds a canonical path.
#[cfg(not(target_os = "macos"))]
pub(crate) fn mount_of(path: &Path) -> Option<MountedFileSystem> {
    crate::filesystem::find(&std::fs::read_to_string("/proc/self/mountinfo").ok()?, path)
}

/// The file system that holds a canonical path.
#[cfg(target_os = "macos")]
pub(crate) fn mount_of(path: &Path) -> Option<MountedFileSystem> {
    let decode_c_string = |field: &[i8]| {
        let bytes: Vec<u8> = field.iter().map(|byte| byte.cast_unsigned()).take_while(|&byte| byte != 0).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let stats = rustix::fs::statfs(path).ok()?;
    Some(MountedFileSystem {
        kind: decode_c_string(&stats.f_fstypename),
        at: decode_c_string(&stats.f_mntonname).into(),
    })
}

/// Whether only the file's owner has access to it.
pub(crate) fn is_private(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;

    const GROUP_AND_OTHERS: u32 = 0o077;
    path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & GROUP_AND_OTHERS == 0)
}
