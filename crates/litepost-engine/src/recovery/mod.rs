//! Compares an outbox with a destination's ledger, because either may have been restored, copied or failed over.
//!
//! 1. **Gather** the evidence: an [`OutboxEvidence`], a [`Ledger`], and the few events of the [`LogEvidence`] that the ledger names.
//! 2. **[`decide()`]**, without I/O.
//! 3. **Act** on the [`RecoveryVerdict`]: a lane stops or delivers, and a command reports.
//!
//! Only `gather`, `act` and `pruned` do I/O. `litepost-sql` has the statements that read and write a ledger.
//!
//! The relay and the commands share all three steps. `stored.rs` alone decodes ledger rows, and [`litepost_core::DeliveryStop`] alone reads a stored
//! stop, so no message's wording affects recovery.
//!
//! Each side records what a restore of the other would lose. The ledger has the positions that it passed without applying them, and the
//! adoption that began each epoch. The outbox has each watermark, and each transaction out of log order ([`litepost_store::out_of_order`]).
//! If a destination lacks events that it had confirmed, the outbox stores that loss ([`litepost_store::loss`]), so that a later outage
//! cannot hide it.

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
mod pruned;
mod records;
mod restored;
mod stored;

pub use self::act::{admit, dispute, refuse, require_no_conflict};
pub(crate) use self::act::{check_before_connecting, check_for_loss};
pub use self::cleanup::LedgerCleanup;
pub use self::conflict::{LedgerConflict, lost_in_failover, pruned_loss_remedy};
pub use self::decide::{RecoveryVerdict, decide};
pub use self::gaps::{LedgerGap, complement};
pub use self::gather::{read_ledger, read_log};
pub use self::hash::hash;
pub use self::ledger::{LaneLedgerRow, Ledger, LedgerMark, StrayLedgerEvent};
pub use self::outbox::{LeasedLane, LogEvidence, OutboxEvidence, VerdictScope};
pub use self::progress::{LedgerChange, LedgerProgress};
pub(crate) use self::pruned::adapt_stop_to_pruning;
pub use self::records::{LoadedRecords, RecordRange, TransactionRecord};
pub use self::restored::lost;
pub use self::stored::{LedgerEventRow, RetriedEvent, STAMP_SEQ, integer, text};
