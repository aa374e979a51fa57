//! Process-wide settings for a program that runs only litepost.
//!
//! The CLI and the benchmarks apply them at start. A library must not do so on its own, because they affect the whole
//! process. Invariant: they only tune performance, and nothing relies on them.
#![allow(unsafe_code, reason = "there is no safe way to say this to the C library and to SQLite")]

/// Buffers from this size on are the kernel's again when they are free, and so is as much at the end of the heap. With less,
/// payloads of a mebibyte take twice as long.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const KEPT_BYTES: libc::c_int = 8 << 20;

/// Tunes the allocator and SQLite. Call it first: it does nothing once there is a second thread, or where that cannot be known.
///
/// - glibc returns large buffers to the kernel as soon as they are freed. By default it keeps up to 64 MiB for each
///   thread that once held one: with 16 MiB payloads, a relay uses 72 MiB instead of 104 to 154. It keeps smaller
///   buffers from the start, instead of requesting them from the kernel again.
/// - SQLite keeps no memory statistics, for which its threads would contend on a lock at each allocation.
pub fn tune() {
    // SQLite must not be in use by another thread meanwhile.
    if !std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() == 1) {
        return;
    }
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for setting in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: takes two numbers and changes how the allocator behaves from now on. It refuses what it does not know.
        unsafe { libc::mallopt(setting, KEPT_BYTES) };
    }
    let count_memory: std::ffi::c_int = 0;
    // SAFETY: this option takes one int, and no other thread is there to use SQLite, which refuses it once it was begun with.
    unsafe { rusqlite::ffi::sqlite3_config(rusqlite::ffi::SQLITE_CONFIG_MEMSTATUS, count_memory) };
}
