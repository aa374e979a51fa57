//! The SQL layer under statement delivery and table replication: connections, SQL text and the ledger.
//!
//! Each database has a module with a `Database`, which is a checked `connection` table, and an `errors` module that turns the
//! driver's errors into a [`SqlFault`]. This crate is internal and outside semantic versioning, except for what `litepost-sinks`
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
pub enum SqlFault {
    /// The destination has rejected the statement.
    Rejected(Rejection),
    /// The target cannot be used.
    Unavailable(Unavailable),
}
