//! SQL databases: each executes statement events together with their ledger rows.
//!
//! A database has `mod.rs` (its type and factory), `session.rs` (one connection) and, if it has checks of its own, `inspect.rs`.
//! `time_limit.rs` stops a slow statement where no setting of the server can. Its `connection` table and its errors are in
//! `litepost-sql`.

pub(crate) mod libsql;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod shared;
pub(crate) mod sqlite;
