//! Processes on Linux. Without `/proc` the boot is unknown, so no lease holder is ever reported gone.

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

    let Some(stat) = read_trimmed(&format!("/proc/{pid}/stat")) else {
        return ProcessState::Unknown;
    };

    // "PID (name) state …": the name may hold blanks and brackets, so count from its end. Field 22 is the start time.
    let mut fields = stat.rsplit_once(')').map_or("", |(_, after_name)| after_name).split_ascii_whitespace();
    let state = fields.next();
    let start_time = fields.nth(18).and_then(|field| field.parse().ok());
    match (state, start_time) {
        // A zombie has exited and holds nothing.
        (Some("Z" | "X"), _) => ProcessState::Gone,
        (Some(_), Some(start)) => ProcessState::Runs { start },
        _ => ProcessState::Unknown,
    }
}

/// The name of the program that a process runs.
pub fn process_name(pid: u32) -> Option<String> {
    read_trimmed(&format!("/proc/{pid}/comm"))
}

fn read_trimmed(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}
