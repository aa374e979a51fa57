//! What the command does differently on each operating system: signals, reload requests, permissions and mounts.
//!
//! File identity, locks and disk space come from `litepost::platform`.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// A request that a running relay accepts from another process.
#[derive(Clone, Copy)]
pub(crate) enum ControlRequest {
    /// Read the configuration again.
    Reload,
    /// Verify the outbox files and log the result.
    Verify,
}

/// The numeric ids of a file's user and group.
#[derive(Clone, Copy)]
#[cfg_attr(windows, allow(dead_code, reason = "Windows has no such ids"))]
pub(crate) struct FileOwner {
    pub(crate) user: u32,
    pub(crate) group: u32,
}

/// The login name from the environment.
pub(crate) fn user_name() -> Option<String> {
    let variable_names: &[&str] = if cfg!(windows) { &["USERNAME"] } else { &["USER", "LOGNAME"] };
    variable_names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}

/// Whether the open files and locks of processes can be read from `/proc`.
pub(crate) fn has_procfs() -> bool {
    std::path::Path::new("/proc/self/fdinfo").is_dir()
}
