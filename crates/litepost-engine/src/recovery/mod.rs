//! Compares an outbox with a destination's ledger, because either may have been restored, copied or failed over.
//!
//! 1. **Gather** the evidence: an [`Outbox`], a [`Ledger`], and the few events of the [`Log`] that the ledger names.
//! 2. **[`decide()`]**, without I/O.
//! 3. **Act** on the [`Verdict`]: a lane stops or delivers, and a command reports.
//!
//! Only `gather` and `act` do I/O. `litepost-sql` has the statements that read and write a ledger.

mod act;
mod cleanup;
mod conflict;
mod decide;
mod earlier;
mod gaps;
mod gather;
mod hash;
mod hashes;
mod inherited;
mod ledger;
#[cfg(test)]
mod model;
mod outbox;
mod progress;
mod records;
mod restored;
mod stored;

pub use self::act::{admit, dispute, refuse, require_no_conflict};
pub(crate) use self::act::{before_connecting, recheck};
pub use self::cleanup::Cleanup;
pub use self::conflict::{Conflict, lost_in_failover};
pub use self::decide::{Verdict, decide};
pub use self::gaps::{Gap, complement};
pub use self::gather::{read_ledger, read_log};
pub use self::hash::hash;
pub use self::ledger::{Ledger, Mark, Row, Stray};
pub use self::outbox::{Lane, Log, Outbox, Scope};
pub use self::progress::{Change, Progress};
pub use self::records::{Record, Records, Wanted};
pub use self::restored::lost;
pub use self::stored::{Entry, Retried, STAMP_SEQ, integer, text};
