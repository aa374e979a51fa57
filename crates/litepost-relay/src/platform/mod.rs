//! What the configuration does differently on each operating system.

use std::process::Command;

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
