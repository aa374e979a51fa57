//! The litepost outbox in PostgreSQL.
//!
//! Producers insert into an intake table. A sequencer moves committed rows into a gapless log, which relays read.
//!
//! # Design
//!
//! - The checks on events and the sequencer are SQL functions in `sql/`. One statement moves a batch, so a frozen relay holds no lock on
//!   the head. The sequencer's lease only avoids contention; the head row's lock keeps the log gapless.
//! - Writers of delivery state take one transaction-level lock (`lock.rs`), which gives them SQLite's isolation. Producers never take it.
//! - Pruning raises `litepost_head.pruned`, and the sequencer later deletes the rows below it.
//! - A mark of the server's start time, the database and the table detects restarts, promotions and restores (`identity.rs`). At a known
//!   address a new term of fencing tokens begins ([`litepost_store::lineage`]), and each ledger compares itself with the log. Anywhere
//!   else the outbox is a copy.
//! - The outboxes on one server share a pool. A connection is held for a transaction, or for a short series of them.

mod admin;
mod browse;
mod cancelled;
mod charset;
pub mod contract;
mod db;
mod enqueue;
mod health;
mod identity;
mod idle;
mod import;
mod jobs;
mod lanes;
mod limits;
mod lock;
mod log;
mod other_schemas;
pub mod schema;
mod sequencer;
mod snapshot;
mod store;
mod upkeep;
mod visibility;

#[doc(hidden)]
pub use browse::LogBrowser;
#[doc(hidden)]
pub use db::ConnectFn;
#[doc(hidden)]
pub use import::OutboxImport;
#[doc(hidden)]
pub use store::PostgresStore;

pub use contract::Enqueued;
#[doc(hidden)]
pub use enqueue::refusal;
pub use enqueue::{cancel, enqueue, enqueue_many};
#[doc(hidden)]
pub use health::{OldTransaction, ServerFinding, ServerHealth};
pub use limits::EnqueueLimit;
pub use litepost::{Cancellation, EnqueueError, NewEvent, NewPayload};
#[doc(hidden)]
pub use other_schemas::{NeighbouringOutbox, NeighbouringOutboxes, name_other_outboxes};
pub use schema::{MigrationReport, SchemaState};
#[doc(hidden)]
pub use sequencer::{IntakeBacklog, Sequencer};
