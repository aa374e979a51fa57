//! What destinations do differently on each operating system.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

/// The usual name of Python 3.
pub(crate) const PYTHON: &str = if cfg!(windows) { "python.exe" } else { "python3" };

/// Keeps the terminal's Ctrl-C from reaching the child.
pub(crate) fn use_own_process_group(command: &mut tokio::process::Command) {
    // Group 0 is a new group with the child's id.
    #[cfg(unix)]
    command.process_group(0);
    #[cfg(windows)]
    {
        const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
        command.creation_flags(CREATE_NEW_PROCESS_GROUP);
    }
}

/// Asks the processes in the group of `leader_pid` to end, or kills them. Windows has no such signals.
pub(crate) fn signal_process_group(leader_pid: u32, kill: bool) {
    #[cfg(unix)]
    if let Some(group) = i32::try_from(leader_pid).ok().and_then(rustix::process::Pid::from_raw) {
        use rustix::process::Signal;
        // It fails if the group is empty.
        let _ = rustix::process::kill_process_group(group, if kill { Signal::KILL } else { Signal::TERM });
    }
    #[cfg(windows)]
    let _ = (leader_pid, kill);
}

/// Starts a shell that kills the group of `leader_pid` if this process dies. Dropping the result ends only that shell.
/// `None` on Windows, and where there is no shell, as in a container whose processes end with the relay anyway.
pub(crate) fn watch_process_group(leader_pid: u32) -> Option<tokio::process::Child> {
    #[cfg(unix)]
    {
        use std::process::Stdio;

        // The shell joins the group, and ignores the INT and TERM that the group gets. Its `read` returns when this
        // process's end of the pipe closes, and `kill` with 0 then signals the whole group.
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell
            .args(["-c", "trap '' INT TERM; read _; kill -KILL 0"])
            .process_group(leader_pid.try_into().ok()?)
            .kill_on_drop(true);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
    }
    #[cfg(windows)]
    {
        let _ = leader_pid;
        None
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
