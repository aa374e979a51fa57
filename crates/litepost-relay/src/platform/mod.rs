//! What the relay does differently on each operating system: watching for commits, starting programs, opening event files.
//!
//! File identity, locks and syncs come from `litepost::platform`.

#[cfg(target_os = "linux")]
mod inotify;
#[cfg(not(target_os = "linux"))]
mod no_inotify;

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

#[cfg(target_os = "linux")]
pub(crate) use inotify::{Notifier, Watching};
#[cfg(not(target_os = "linux"))]
pub(crate) use no_inotify::{Notifier, Watching};

/// How long a reader sleeps without a notification. macOS and Windows may not report writes to a file that stays open.
pub(crate) const SAFETY_POLL: Duration = Duration::from_millis(if cfg!(target_os = "linux") { 500 } else { 100 });

/// The usual name of Python 3.
pub(crate) const PYTHON: &str = if cfg!(windows) { "python.exe" } else { "python3" };

/// Makes this thread's short sleeps end on time. Linux otherwise adds up to 50 microseconds.
pub(crate) fn wake_on_time() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1_000)) {
        tracing::debug!(%error, "cannot increase the timer resolution");
    }
}

/// Runs a command line in the system's shell.
pub(crate) fn shell(line: &str) -> Command {
    let mut command = Command::new(if cfg!(windows) { "cmd" } else { "sh" });
    #[cfg(unix)]
    command.args(["-c", line]);
    // With /S, cmd removes the outer quotes and leaves the rest as written.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::raw_arg(&mut command, format!("/D /S /C \"{line}\""));
    command
}

/// Keeps the terminal's Ctrl-C from reaching the child.
pub(crate) fn own_process_group(command: &mut tokio::process::Command) {
    #[cfg(unix)]
    command.process_group(0);
    #[cfg(windows)]
    {
        const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
        command.creation_flags(CREATE_NEW_PROCESS_GROUP);
    }
}

/// Opens or creates a file to read, append to and truncate. The caller must seek to the end before it writes.
pub(crate) fn open_event_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).create(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(options.append(true), 0o600);
    // A handle in append mode cannot truncate.
    #[cfg(windows)]
    options.write(true).truncate(false);
    options.open(path)
}
