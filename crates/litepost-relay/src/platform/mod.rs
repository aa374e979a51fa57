//! What the configuration does differently on each operating system.

use std::process::Command;

/// A command that runs `command_line` in the system's shell.
pub(crate) fn shell(command_line: &str) -> Command {
    let mut command = Command::new(if cfg!(windows) { "cmd" } else { "sh" });
    #[cfg(unix)]
    command.args(["-c", command_line]);
    // With /S, cmd removes the outer quotes and leaves the rest as written.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::raw_arg(&mut command, format!("/D /S /C \"{command_line}\""));
    command
}
