//! The SQL layer under statement delivery and table replication: connections, SQL text and the ledger.
//!
//! Each database has a module with a `Database`, which is a checked `connection` table, and an `errors` module that turns the
//! driver's errors into a [`Fault`]. This crate is internal and outside semantic versioning, except for what `litepost-sinks`
//! re-exports.

pub mod dialect;
pub mod ledger;
pub mod libsql;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod sqlite;
mod time_limits;

use litepost_core::{Rejection, Unavailable};

pub use self::time_limits::TimeLimits;

/// Why a single statement failed.
#[derive(Debug)]
pub enum Fault {
    /// The target says that the statement is wrong.
    Rejected(Rejection),
    /// The target cannot be used.
    Unavailable(Unavailable),
}

/// A message with its source's, without line breaks: what people see in `status`.
pub fn one_line(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let more = inner.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        source = inner.source();
    }
    text.replace(['\n', '\r'], " ")
}
