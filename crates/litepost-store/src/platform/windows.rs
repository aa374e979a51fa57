//! Processes on Windows.
#![allow(unsafe_code, reason = "the standard library has no process times")]

use std::io;
use std::os::windows::io::{FromRawHandle as _, OwnedHandle};

use winapi_util::sysinfo::{ComputerNameKind, get_computer_name};
use windows_sys::Win32::Foundation::{ERROR_INVALID_PARAMETER, FILETIME, STILL_ACTIVE};
use windows_sys::Win32::System::Threading::{
    GetExitCodeProcess, GetProcessTimes, OpenProcess, PROCESS_QUERY_LIMITED_INFORMATION,
};

use super::ProcessState;

pub(crate) fn host_name() -> Option<String> {
    get_computer_name(ComputerNameKind::PhysicalDnsHostname).ok()?.into_string().ok()
}

/// Start times are absolute on Windows and so differ between boots. Only the machine has to be identified.
pub(crate) fn boot_id() -> Option<String> {
    host_name()
}

/// A Windows container has its own host name, which `boot_id` covers.
#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn pid_namespace() -> Option<String> {
    Some("windows".into())
}

pub(crate) fn process_state(pid: u32) -> ProcessState {
    let not_inheritable = 0;
    // SAFETY: the arguments are integers.
    let handle = unsafe { OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, not_inheritable, pid) };
    if handle.is_null() {
        // Any other error, such as denied access, may come from a live process.
        let is_missing = io::Error::last_os_error().raw_os_error() == Some(ERROR_INVALID_PARAMETER.cast_signed());
        return if is_missing { ProcessState::Gone } else { ProcessState::Unknown };
    }
    // SAFETY: the handle was just opened and has no other owner.
    let _closed_on_return = unsafe { OwnedHandle::from_raw_handle(handle) };

    let mut exit_code = 0;
    let [mut creation_time, mut exit_time, mut kernel_time, mut user_time] = [FILETIME::default(); 4];
    // SAFETY: the handle is open, and each pointer is to a local of the expected type.
    let queries_succeeded = unsafe {
        GetExitCodeProcess(handle, &raw mut exit_code) != 0
            && GetProcessTimes(
                handle,
                &raw mut creation_time,
                &raw mut exit_time,
                &raw mut kernel_time,
                &raw mut user_time,
            ) != 0
    };

    if !queries_succeeded {
        ProcessState::Unknown
    } else if exit_code == STILL_ACTIVE.cast_unsigned() {
        ProcessState::Runs {
            start: (u64::from(creation_time.dwHighDateTime) << 32) | u64::from(creation_time.dwLowDateTime),
        }
    } else {
        // It has exited, and an open handle keeps its id reserved.
        ProcessState::Gone
    }
}
