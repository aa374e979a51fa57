//! What the SQL destinations behind a network share: settings, statement planning, and delivery.
//!
//! Called by the sinks `postgres`, `mysql` and `hrana`, which bring a [`session::Session`]: one connection that
//! can run a list of statements and ledger writes in one transaction. Invariant: whatever a session is asked to apply
//! commits whole, together with the ledger, or not at all.

pub(crate) mod affinity;
mod beginning;
mod engine;
mod events_table;
mod exact;
mod floats;
mod look;
mod named;
mod options;
mod outbox_seq;
mod plan;
mod rename;
mod session;
mod statement;
mod takeover;
pub(crate) mod timeouts;

pub(crate) use beginning::Beginnings;
pub(crate) use engine::{look, open, unavailable};
pub(crate) use events_table::EventsTable;
pub(crate) use exact::{Columns, Held, Holds, Number, moment, must_keep_spelling};
pub(crate) use floats::FromFloat;
pub(crate) use look::{findings, inspect};
pub(crate) use named::Named;
pub(crate) use options::{Options, deadline};
pub(crate) use outbox_seq::{Numbers, Speak};
pub(crate) use plan::{Planned, Planner};
pub(crate) use rename::rename;
pub(crate) use session::{Failure, Fault, Session, Work};
pub(crate) use statement::statement_of;
pub(crate) use takeover::{Unconfirmed, Verdict};
pub(crate) use timeouts::Timeouts;

use super::ledger::{self, Guard};

/// A message with its source's, without line breaks: what people see in `status`.
pub(crate) fn one_line(error: &dyn std::error::Error) -> String {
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
