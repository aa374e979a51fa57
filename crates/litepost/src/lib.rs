//! A transactional outbox for SQLite: write events in the transaction that writes your rows.
//!
//! An application calls [`enqueue()`] with its open transaction. A relay (the `litepost` binary, or the crate
//! `litepost-relay`) reads the log and delivers. Everything here is synchronous and built on rusqlite; without the
//! feature `rusqlite`, only the driver-independent part remains, for adapters to other drivers.

mod clock;
pub mod contract;
mod enqueue_error;
#[cfg(feature = "rusqlite")]
mod error;
mod event;
mod fault;
pub mod ids;
#[doc(hidden)]
pub mod location;
pub mod schema;
#[doc(hidden)]
pub mod statements;

#[cfg(feature = "rusqlite")]
mod admin;
#[cfg(feature = "rusqlite")]
pub mod aside;
#[cfg(feature = "rusqlite")]
pub mod backup;
#[cfg(feature = "rusqlite")]
mod busy;
#[cfg(feature = "rusqlite")]
mod cached;
#[cfg(feature = "rusqlite")]
mod cancelled;
#[cfg(feature = "rusqlite")]
pub mod connection;
#[cfg(feature = "rusqlite")]
mod digest;
#[cfg(feature = "rusqlite")]
mod durable;
#[cfg(feature = "rusqlite")]
mod enqueue;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod export;
#[cfg(feature = "rusqlite")]
mod group;
#[cfg(feature = "rusqlite")]
pub mod incarnation;
#[cfg(feature = "rusqlite")]
mod integrity;
#[cfg(feature = "rusqlite")]
mod jobs;
#[cfg(feature = "rusqlite")]
pub mod lanes;
#[cfg(feature = "rusqlite")]
pub mod limits;
#[cfg(feature = "rusqlite")]
pub mod log;
#[cfg(feature = "rusqlite")]
mod outbox;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod ownership;
#[cfg(all(test, feature = "rusqlite"))]
mod plans;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod platform;
#[cfg(feature = "rusqlite")]
pub mod process;
#[cfg(feature = "rusqlite")]
mod reserve;
#[cfg(feature = "rusqlite")]
mod snapshot;
#[cfg(feature = "rusqlite")]
pub mod sqloutbox;
#[cfg(feature = "rusqlite")]
mod store;
#[cfg(feature = "rusqlite")]
mod stored;
#[cfg(feature = "rusqlite")]
mod value;

pub use contract::Enqueued;
pub use enqueue_error::EnqueueError;
pub use event::{NewEvent, NewPayload};
pub use litepost_core::{Hint, HintScope};
#[doc(hidden)]
pub use litepost_store::failpoint;
pub use litepost_store::{Cancellation, StoreError};

#[cfg(feature = "rusqlite")]
pub use enqueue::{InTransaction, cancel, enqueue, enqueue_many};
#[cfg(feature = "rusqlite")]
pub use group::{GroupWriter, PendingEnqueue};
#[cfg(feature = "rusqlite")]
pub use outbox::{Durability, Outbox};
#[cfg(feature = "rusqlite")]
pub use store::SqliteStore;
#[cfg(feature = "rusqlite")]
mod verify;
#[cfg(feature = "rusqlite")]
mod vfs;
#[cfg(feature = "rusqlite")]
pub mod views;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod wal_sharing;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod write_lock;
#[cfg(feature = "rusqlite")]
pub use verify::verify;
