//! Writes litepost events in a sqlx 0.8 transaction. The API is that of `litepost-sqlx`, which needs sqlx 0.9.
//!
//! This is a separate crate because Cargo would resolve a version range to sqlx 0.9, even in an application on 0.8.

mod enqueue;
#[cfg(feature = "postgres")]
pub mod postgres;

pub use enqueue::{cancel, enqueue, enqueue_many};
pub use litepost::{Cancellation, EnqueueError, Enqueued, NewEvent, NewPayload};
