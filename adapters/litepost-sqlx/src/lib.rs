//! Writes litepost events in a sqlx transaction on SQLite: with the business rows, or not at all. For PostgreSQL, enable the
//! feature `postgres` and use the module of that name.
//!
//! Called by applications that use sqlx. The statement, its values and the errors are `litepost`'s own
//! ([`litepost::contract`]); nothing is decided here. Invariant: one SQLite in the process, the one that sqlx links.
//! `litepost` is used without its own driver, so never enable its feature `rusqlite` beside this crate: cargo would
//! refuse the second `links = "sqlite3"`.
//!
//! ```no_run
//! # async fn order(pool: sqlx::SqlitePool) -> Result<(), Box<dyn std::error::Error>> {
//! let mut tx = pool.begin_with("BEGIN IMMEDIATE").await?;
//! sqlx::query("INSERT INTO orders (id, total) VALUES (501, 4999)").execute(&mut *tx).await?;
//! let event = litepost_sqlx::NewEvent::new("orders", r#"{"total":4999}"#).key("501").kind("OrderCreated");
//! litepost_sqlx::enqueue(&mut tx, &event).await?;
//! tx.commit().await?;
//! # Ok(()) }
//! ```
//!
//! `BEGIN IMMEDIATE` and not `begin()`: a transaction that begins with a read cannot write any more once another
//! connection has ([`EnqueueError::StaleSnapshot`]).

mod enqueue;
#[cfg(feature = "postgres")]
pub mod postgres;

pub use enqueue::{cancel, enqueue, enqueue_many};
pub use litepost::{Cancellation, EnqueueError, Enqueued, NewEvent, NewPayload};
