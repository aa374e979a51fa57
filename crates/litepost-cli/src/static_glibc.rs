//! Name lookup in a binary that links glibc statically.
//!
//! glibc loads the modules named in the host's `/etc/nsswitch.conf` (`systemd`, `myhostname`, `mdns`) with `dlopen`. They
//! are built for the host's glibc and can crash a static binary. Since glibc 2.34, `files` and `dns` are built in.

#![allow(unsafe_code, reason = "no crate wraps this glibc function")]

use std::ffi::{c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Restricts lookups to the built-in modules. Call it before any thread starts.
pub(crate) fn use_builtin_lookups() {
    let databases = [(c"hosts", c"files dns"), (c"services", c"files"), (c"passwd", c"files"), (c"group", c"files")];
    for (database, services) in databases {
        // SAFETY: both arguments are NUL-terminated static strings, and no other thread is running.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
