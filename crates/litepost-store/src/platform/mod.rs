//! Identifies processes, with one implementation per platform.

#[cfg(target_os = "macos")]
mod macos;
#[cfg(all(unix, not(target_os = "macos")))]
mod procfs;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "macos")]
use macos as system;
#[cfg(all(unix, not(target_os = "macos")))]
use procfs as system;
#[cfg(unix)]
pub use system::process_name;
pub(crate) use system::{boot_id, host_name, pid_namespace, process_state};
#[cfg(windows)]
use windows as system;

pub(crate) enum ProcessState {
    /// `start` distinguishes the process from a later one with the same id. Its unit depends on the platform.
    Runs {
        start: u64,
    },
    Gone,
    Unknown,
}

/// Whether a process has this id; `None` for an impossible id. Signal 0 also finds processes that are hidden from this user.
#[cfg(unix)]
fn process_exists(pid: u32) -> Option<bool> {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).ok()?)?;
    Some(rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}
