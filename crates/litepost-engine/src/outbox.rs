//! What the delivery loop needs of an open outbox beyond the store's traits.

use std::any::Any;
use std::sync::Arc;

use litepost_core::{HintScope, Seq};
use litepost_store::{LaneError, LaneWrite, Store, StoreError};

use crate::coverage::TopicCoverage;
use crate::reader::ReaderThread;
use crate::writer::WriterThread;

/// Called when the outbox may have been written to. It must return quickly.
pub type WriteHint = Arc<dyn Fn() + Send + Sync>;

/// Hints arrive until this is dropped.
pub type HintSubscription = Box<dyn Send>;

/// An outbox while a relay has it open.
pub trait Outbox: Send + Sync {
    /// Opens further connections.
    fn store(&self) -> &dyn Store;

    /// The scope of the commands in log lines about it.
    fn hint_scope(&self) -> &HintScope;

    /// Subscribes to writes. A hint may come shortly before its commit is visible, or not at all.
    fn watch(&self, hint: WriteHint) -> HintSubscription;

    /// Whether every new event is followed by a hint once it is visible, so that the reader need not check repeatedly.
    fn hints_are_exact(&self) -> bool {
        false
    }

    /// Whether it is a file on this machine, so that a write can be late only because of its lock or its disk.
    fn is_local(&self) -> bool {
        false
    }

    /// Called when a drain has read the log up to `read_seq`. If events that were committed before the outbox was
    /// opened have no position yet, the log ends after `read_seq` when this returns. May block.
    fn extend_log(&self, _read_seq: Seq) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether the open connections must not be used again, for example because the database was deleted or replaced.
    fn is_replaced(&self) -> bool;

    /// Fails, with instructions, if a destination with one of these names may have applied events after `settled` without
    /// recording them in its ledger. May block.
    fn require_settled(&self, names: &[Arc<str>; 2], origin: &str, settled: Seq) -> Result<(), LaneError>;
}

/// The relay's writing connection, with the maintenance that its kind of database needs.
pub trait LaneConnection: Any + Send {
    /// The delivery state.
    fn lanes(&mut self) -> &mut dyn LaneWrite;

    /// Called whenever receipts and pruning are due.
    fn before_housekeeping(&mut self) -> Result<(), StoreError>;

    /// Whether receipts and pruning are left to another relay, whose retention settings this one does not know.
    fn leaves_housekeeping(&mut self) -> bool {
        false
    }

    /// Whether receipts and pruning should wait until there is much to do, because each commit may disturb the application.
    fn writes_rarely(&self) -> bool {
        false
    }

    /// How many rounds of receipts and pruning to leave out after one that found nothing to do, unless something is settled.
    fn idle_rounds_to_skip(&self) -> u32 {
        0
    }

    /// Called between settlements; `has_more_pruning` if pruning has more to do. Returns true if it should be called
    /// again soon.
    fn maintain(&mut self, has_more_pruning: bool) -> bool;

    /// Records the `outbox_seq` from which a destination numbers a table.
    fn record_base(&mut self, table: String, base: i64);

    /// Called once before the last rounds of pruning.
    fn closing(&mut self);
}

/// An outbox with its two threads. Dropping it waits for them.
pub struct OpenOutbox {
    /// Reads the log for all lanes.
    pub reader: ReaderThread,
    /// Writes for all lanes.
    pub writer: WriterThread,
    /// Which destination takes which topics.
    pub coverage: TopicCoverage,
    /// The outbox itself.
    pub outbox: Arc<dyn Outbox>,
}
