//! Processes on Linux. Without `/proc` the boot is unknown, so no lease holder is ever reported gone.

use procfs_core::FromRead as _;
use procfs_core::process::Stat;

use super::{ProcessState, process_exists};

pub(crate) fn host_name() -> Option<String> {
    read_trimmed("/proc/sys/kernel/hostname")
}

pub(crate) fn boot_id() -> Option<String> {
    read_trimmed("/proc/sys/kernel/random/boot_id")
}

pub(crate) fn pid_namespace() -> Option<String> {
    std::fs::read_link("/proc/self/ns/pid").ok()?.to_str().map(str::to_owned)
}

pub(crate) fn process_state(pid: u32) -> ProcessState {
    match process_exists(pid) {
        Some(true) => {}
        Some(false) => return ProcessState::Gone,
        None => return ProcessState::Unknown,
    }

    match Stat::from_file(format!("/proc/{pid}/stat")) {
        // A zombie has exited and holds nothing.
        Ok(Stat { state: 'Z' | 'X', .. }) => ProcessState::Gone,
        Ok(stat) => ProcessState::Runs { start: stat.starttime },
        Err(_) => ProcessState::Unknown,
    }
}

/// The name of the program that a process runs.
pub fn process_name(pid: u32) -> Option<String> {
    read_trimmed(&format!("/proc/{pid}/comm"))
}

fn read_trimmed(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}
