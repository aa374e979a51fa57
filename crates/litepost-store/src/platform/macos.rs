//! Processes on macOS.
#![allow(unsafe_code, reason = "macOS has no /proc, and the standard library wraps neither sysctl nor libproc")]

use std::ffi::{CStr, c_int};
use std::mem::MaybeUninit;
use std::ptr;

use super::{ProcessState, process_exists};

pub(crate) fn host_name() -> Option<String> {
    read_sysctl(c"kern.hostname")
}

pub(crate) fn boot_id() -> Option<String> {
    read_sysctl(c"kern.bootsessionuuid")
}

/// macOS has one PID namespace.
#[allow(clippy::unnecessary_wraps, reason = "the signature is the same on every platform")]
pub(crate) fn pid_namespace() -> Option<String> {
    Some("macos".into())
}

pub(crate) fn process_state(pid: u32) -> ProcessState {
    if process_exists(pid) == Some(false) {
        return ProcessState::Gone;
    }

    match process_info(pid) {
        Some(info) if info.pbi_status == libc::SZOMB => ProcessState::Gone,
        Some(info) => ProcessState::Runs { start: info.pbi_start_tvsec * 1_000_000 + info.pbi_start_tvusec },
        None => ProcessState::Unknown,
    }
}

/// The name of the program that a process runs.
pub fn process_name(pid: u32) -> Option<String> {
    let name = process_info(pid)?.pbi_comm.map(i8::cast_unsigned);
    Some(CStr::from_bytes_until_nul(&name).ok()?.to_string_lossy().into_owned())
}

/// The kernel's information about a process; `None` for a missing process, and for another user's.
fn process_info(pid: u32) -> Option<libc::proc_bsdinfo> {
    const INCLUDE_ZOMBIES: u64 = 1;
    let pid = c_int::try_from(pid).ok()?;
    let size = c_int::try_from(size_of::<libc::proc_bsdinfo>()).ok()?;
    let mut info = MaybeUninit::<libc::proc_bsdinfo>::zeroed();

    // SAFETY: the call writes at most `size` bytes to `info`, which holds only integers and so is valid when zeroed.
    unsafe {
        let bytes_written =
            libc::proc_pidinfo(pid, libc::PROC_PIDTBSDINFO, INCLUDE_ZOMBIES, info.as_mut_ptr().cast(), size);
        (bytes_written == size).then_some(info.assume_init())
    }
}

/// Reads a kernel variable as text; `None` if that fails or the text is empty.
fn read_sysctl(name: &CStr) -> Option<String> {
    let mut value = [0_u8; 257];
    let mut length = value.len() - 1;
    // SAFETY: `name` ends with NUL, the call writes at most `length` bytes to `value`, and no new value is passed.
    let code =
        unsafe { libc::sysctlbyname(name.as_ptr(), value.as_mut_ptr().cast(), &raw mut length, ptr::null_mut(), 0) };

    let text = CStr::from_bytes_until_nul(&value).ok()?.to_str().ok()?;
    (code == 0 && !text.is_empty()).then(|| text.to_owned())
}
