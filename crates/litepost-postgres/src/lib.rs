//! The litepost outbox in PostgreSQL.
//!
//! Producers insert into an intake table. A sequencer moves committed rows into a gapless log, which relays read.

mod admin;
mod db;
mod lanes;
mod log;
mod snapshot;
mod store;

#[doc(hidden)]
pub use db::Connect;
#[doc(hidden)]
pub use store::PostgresStore;
