//! Test servers, conformance suites and fault injection for litepost (never linked in production).

#[cfg(unix)]
#[allow(clippy::missing_panics_doc, clippy::unwrap_used, reason = "a test fails by panicking")]
pub mod cli;
mod clock;
#[cfg(feature = "conformance")]
#[allow(clippy::missing_panics_doc, reason = "panicking is how a test suite says no")]
pub mod conformance;
#[cfg(all(target_os = "linux", feature = "disk"))]
pub mod disk;
pub mod hrana;
pub mod http;
pub mod measure;
mod patience;
pub mod proxy;
pub mod release;
pub mod sasl_front;
pub mod servers;
#[cfg(feature = "store")]
#[allow(clippy::missing_panics_doc, clippy::unwrap_used, reason = "a case fails by panicking")]
pub mod store_conformance;
pub mod tls;
pub mod tls_front;

pub use patience::{Patience, until, until_transient};

/// The SQL that creates an outbox of storage format 1.
pub const FORMAT_1: &str = concat!(
    "CREATE TABLE litepost_schema (version INTEGER PRIMARY KEY, applied_at INTEGER NOT NULL, applied_by TEXT NOT NULL) STRICT;",
    include_str!("../../litepost/sql/0001_log.sql"),
    "INSERT INTO litepost_schema VALUES (1, 0, 'ddl');"
);

/// The size of a costly test's input: `full` if `LITEPOST_FULL_SIZE` is set, and otherwise `usual`.
///
/// List the test in the profile `extended` of `.config/nextest.toml`, which runs with that variable.
pub fn sized<T>(usual: T, full: T) -> T {
    if std::env::var_os("LITEPOST_FULL_SIZE").is_some() { full } else { usual }
}
