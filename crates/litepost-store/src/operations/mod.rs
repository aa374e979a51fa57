//! What an operator may do to delivery, written once for every store.
//!
//! Invariants: every transaction leaves the outbox consistent and includes its audit entry; long operations run in chunks; a dry
//! run commits nothing; the state of a lane changes only while nobody delivers from it, under a new fencing token.

mod backlog;
mod bulk;
mod cancel;
mod chunks;
mod cursors;
mod detach;
mod doubts;
mod epoch;
mod forget;
mod gaps;
mod in_order;
mod lanes;
mod lost;
mod occurrence;
mod operation;
mod operator;
mod outlook;
mod pause;
mod positions;
mod recopy;
mod recount;
mod rename;
mod replay;
mod retry;
mod rewind;
mod run;
mod selector;
mod skip;
mod take;
mod timeline;
mod types;

pub use backlog::{Backlog, backlog};
pub use cursors::{destinations, each_pending, head, progress};
pub use epoch::{Incarnated, Moved};
pub use forget::Forgotten;
pub use in_order::{Hold, InOrder, has_dead_letters, oldest_hold};
pub(crate) use lanes::PAUSE_NAME as LANES_PAUSE;
pub use lanes::{LanesChanged, MAX_LANES};
pub use lost::{Lost, LostLane};
pub use occurrence::Occurrence;
pub use operation::{DeadLetters, Edited, Operation, OperationError, Outcome};
pub use operator::{DEFAULT_PATIENCE, Operator};
pub use outlook::{Outlook, outlook};
pub use pause::Resumed;
pub use positions::positions_of;
pub use recopy::Recopy;
pub use rename::{Delivered, delivered_with_ledger};
pub use replay::{NewBody, Replayed};
pub use retry::Retried;
pub use rewind::{RewindTo, Rewound};
pub use selector::Selector;
pub use timeline::journeys;
pub use types::{AuditEntry, Journey, Moment, Pause, Progress, Scope, Who};

use crate::StoreError;

fn refused(message: impl Into<String>, way_out: &'static str) -> StoreError {
    StoreError::Refused { message: message.into(), way_out }
}
