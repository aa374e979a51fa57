//! What the SQL destinations behind a network share: settings, statement planning, and delivery.
//!
//! Called by the sinks `postgres`, `mysql` and `hrana`, which bring a [`session::Session`]: one connection that
//! can run a list of statements and ledger writes in one transaction. Invariant: whatever a session is asked to apply
//! commits whole, together with the ledger, or not at all.

pub(crate) mod affinity;
mod beginning;
mod claim;
mod engine;
mod events_table;
mod exact;
mod floats;
mod inspect;
mod named;
mod options;
mod outbox_seq;
mod plan;
mod records;
mod rename;
mod server;
mod session;
mod statement;
mod takeover;
pub(crate) mod timeouts;

use litepost_sql::ledger::{self, LedgerStatement};

pub(crate) use beginning::Beginnings;
pub(crate) use claim::{claim, clean_up, read_ledger};
pub(crate) use engine::unavailable;
pub(crate) use events_table::EventsTable;
pub(crate) use exact::{Columns, Held, Holds, Number, moment, must_keep_spelling};
pub(crate) use floats::FromFloat;
pub(crate) use inspect::findings;
pub(crate) use named::Named;
pub(crate) use options::Options;
pub(crate) use outbox_seq::{Numbers, Speak};
pub(crate) use plan::{Planned, Planner};
pub(crate) use server::{Server, factory, within};
pub(crate) use session::{Failure, Request, Rows, Session, Work};
pub(crate) use statement::statement_of;
pub(crate) use takeover::{Unconfirmed, Verdict};
pub(crate) use timeouts::Timeouts;
