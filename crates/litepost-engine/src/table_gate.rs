//! Lets a lane of one table in a `db_dir` wait for the files of other tables. The relay knows those files, and implements the gate.
//!
//! Invariant: a delivery passes its gate before it connects, so waiting counts towards neither `timeout` nor `rate_limit`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::{Delivery, NamedTables};
use litepost_core::{Seq, Unavailable};
use tokio_util::sync::CancellationToken;

use crate::destination::DestinationConfig;
use crate::report::DrainOutcome;

/// Returns the gate for a destination and a lane, if it needs one.
pub type TableGateFactory = Box<dyn Fn(&DestinationConfig, u32) -> Option<Arc<dyn TableGate>> + Send + Sync>;

/// One lane's part in the order of its destination's tables.
pub trait TableGate: Send + Sync {
    /// Publishes the lane's cursor in memory, and its outage, for the later tables.
    fn report_progress(&self, cursor: Seq, outage: Option<Unavailable>);

    /// The lane no longer holds its lease.
    fn report_release(&self);

    /// The lane has ended.
    fn report_end(&self, outcome: &DrainOutcome);

    /// The number of first events of `delivery` that may be sent, or an earlier table's outage. If none may be sent, it waits for a change or
    /// for `stopping`, and then returns 0: the events may have expired meanwhile, so the pipeline must offer them again.
    fn admit<'a>(
        &'a self,
        delivery: &'a Delivery,
        stopping: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<usize, Unavailable>>;

    /// Makes the earlier tables stop waiting to fill their batches, because their `table_max_wait` would add to this table's. It
    /// reaches only the lanes that are waiting now, so a lane repeats it for as long as it is held up.
    fn request_flush(&self);

    /// Returns when a later table requests a flush.
    fn flush_requested(&self) -> BoxFuture<'_, ()>;

    /// Whether a drain must leave the lane's remaining events for the next run.
    fn ends_drain(&self) -> bool;

    /// The earlier tables that had finished their drain when events were last admitted.
    fn finished_tables(&self) -> Vec<String>;
}

/// The tables of a destination, in their configured order, and how they wait for each other.
#[derive(Clone, Debug)]
pub struct TableOrder {
    /// Their names.
    pub tables: Arc<[String]>,
    /// Which tables a statement waits for.
    pub rule: TableOrderRule,
}

/// The tables whose older statements go first.
#[derive(Clone, Debug)]
pub enum TableOrderRule {
    /// Those that the statement names.
    NamedTables(Arc<dyn NamedTables>),
    /// Those before its own.
    EarlierTables,
    /// The same, but a writer's host orders them. The relay handles only the tables that have finished a drain.
    KeptByWriter,
}
