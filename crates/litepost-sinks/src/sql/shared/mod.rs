//! What the SQL destinations behind a network share: settings, statement planning, and delivery.
//!
//! Called by the sinks `postgres`, `mysql` and `hrana`, which bring a [`session::SqlSession`]: one connection that
//! can run a list of statements and ledger writes in one transaction. Invariant: whatever a session is asked to apply
//! commits whole, together with the ledger, or not at all.

pub(crate) mod affinity;
mod claim;
mod dead_rows;
mod engine;
mod events_table;
mod exact;
mod floats;
mod inspect;
mod options;
mod outbox_seq;
mod plan;
mod prefix_search;
mod records;
mod rename;
mod server;
mod session;
mod statement;
mod statement_names;
mod takeover;
pub(crate) mod timeouts;

use litepost_sql::ledger::{self, LedgerStatement};

pub(crate) use claim::{claim, clean_up, read_ledger};
pub(crate) use dead_rows::{DeadRows, RowVerdict};
pub(crate) use engine::unavailable;
pub(crate) use events_table::EventsTable;
pub(crate) use exact::{ColumnCache, ColumnPrecision, DecimalNumber, TargetColumn, moment, must_keep_spelling};
pub(crate) use floats::FloatConversion;
pub(crate) use inspect::findings;
pub(crate) use options::SqlSinkOptions;
pub(crate) use outbox_seq::{OutboxSeqNumbering, SchemaConnection};
pub(crate) use plan::{PlannedStatement, StatementPlanner};
pub(crate) use prefix_search::PrefixSearch;
pub(crate) use server::{ServerBackend, factory, within};
pub(crate) use session::{InternalStatement, QueryRows, SqlSession, TransactionFailure, TransactionPlan};
pub(crate) use statement::statement_of;
pub(crate) use statement_names::StatementNames;
pub(crate) use takeover::{TakeoverVerdict, UnconfirmedHeader};
pub(crate) use timeouts::TimeoutTracker;

/// The SQLSTATE with which a value is rejected if its column would change it.
pub(crate) const INVALID_PARAMETER_VALUE: &str = "22023";
