//! What a connection knows of its outbox, lane and lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Event, Lane, Millis, Ordering, Seq, SeqRanges};
use litepost_store::Store;
use litepost_store::lanes::{FormerAssignment, Lease};
use litepost_store::lineage::OutboxLineage;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{LedgerSelector, LogPeek};
use crate::out_of_order::UnrecordedOutcomes;
use crate::table_gate::TableGate;
use crate::writer::WriterHandle;

/// Identifies the outbox, lane and lease of a connection: the values that a ledger row or a fencing check needs.
#[derive(Clone)]
pub struct SinkContext {
    /// The destination's full name, `app.name`.
    pub destination: Arc<str>,
    /// Random id of the outbox file.
    pub origin: Arc<str>,
    /// The outbox's epoch, which increases when it is restored or adopted.
    pub epoch: i64,
    /// The lane.
    pub lane: Lane,
    /// The number of the destination's current lane assignment.
    pub generation: i64,
    /// The earlier lane assignments, whose lanes may have applied more than the outbox has recorded.
    pub former: Arc<[FormerAssignment]>,
    /// Like `acked`, but for all lanes of the destination.
    pub settled_by_all: i64,
    /// The connection within the lane.
    pub slot: usize,
    /// The ordering that the destination is configured with.
    pub ordering: Ordering,
    /// Fencing token of the lease under which the lane is driven. Grows with each takeover.
    pub token: i64,
    /// How long a delivery may take before it is dropped.
    pub deadline: Duration,
    /// Cancelled when a stopping relay waits no longer. A sink that limits its own time then ends its calls, and defers them.
    pub abort: CancellationToken,
    /// The most events in one transaction, or in the destination's equivalent. A delivery is no larger, unless the destination
    /// takes several batches at once ([`super::SinkCapabilities::batches_at_once`]).
    pub batch_events: usize,
    /// The topics that the destination's filter names literally, for [`super::SinkFactory::inspect`] to check. Empty during delivery.
    pub topics: Vec<String>,
    /// Every event of the lane up to this position is durably settled in the outbox, and none is blocked. A destination may
    /// delete its records of individual events at or below this position.
    pub acked: i64,
    /// The highest [`super::Sink::confirmed`] that the outbox knows of; the destination may have confirmed more. A destination that
    /// stores positions and has a lower one has lost data.
    pub confirmed: i64,
    /// Reads single events of the log. A destination that has recorded a position above `acked` must find there the same event
    /// that it applied. Otherwise the outbox was restored or copied, and nothing may be skipped.
    pub log: LogPeek,
    /// The name for state that the destination keeps: `destination` as it was before any rename.
    pub state_name: Arc<str>,
    /// The name of the outbox file, if a `database` pattern has matched it.
    pub tenant: Option<Arc<str>>,
    /// Whether the outbox is a table's file in a `db_dir`.
    pub is_table: bool,
    /// Set if the outbox is a file of a pattern, or takes turns with others.
    pub sharing: Option<ResourceSharing>,
    /// Set if the lane waits for the earlier tables of a `db_dir`.
    pub table_gate: Option<Arc<dyn TableGate>>,
    /// The outbox, if a statement without a key is to follow a dead letter for its row.
    pub dead_rows: Option<Arc<dyn Store>>,
    /// Changes when the destination is rewound or forgotten, and so is meant to get events again.
    pub restarts: i64,
    /// The outbox's adoptions and failovers.
    pub lineage: Arc<OutboxLineage>,
    /// Receives what the destination reports to the outbox. `None` outside a relay.
    pub writer: Option<WriterHandle>,
    /// The lane's lease. `None` outside a relay.
    pub lease: Option<Lease>,
    /// See [`SinkContext::passed`].
    pub passed_positions: PassedPositions,
    /// What the outbox must record before the lane's next settlement.
    pub unrecorded: UnrecordedOutcomes,
    /// See [`SinkContext::uncertain`].
    pub uncertain_events: Arc<Mutex<Option<Arc<dyn PossiblyAppliedEvents>>>>,
}

impl SinkContext {
    /// The context of a connection that only checks a destination: it has no outbox, lease or positions.
    #[must_use]
    pub fn for_check(destination: Arc<str>, deadline: Duration) -> Self {
        Self {
            state_name: Arc::clone(&destination),
            destination,
            origin: "check".into(),
            epoch: 0,
            lane: Lane::ONLY,
            generation: 0,
            former: Arc::default(),
            settled_by_all: 0,
            slot: 0,
            ordering: Ordering::Key,
            token: 0,
            deadline,
            abort: CancellationToken::new(),
            batch_events: 500,
            topics: Vec::new(),
            acked: 0,
            confirmed: 0,
            log: LogPeek::default(),
            tenant: None,
            is_table: false,
            sharing: None,
            table_gate: None,
            dead_rows: None,
            restarts: 0,
            lineage: Arc::default(),
            writer: None,
            lease: None,
            passed_positions: Arc::default(),
            unrecorded: UnrecordedOutcomes::default(),
            uncertain_events: Arc::default(),
        }
    }

    /// Names the lane's destination and epoch in a ledger.
    #[must_use]
    pub fn ledger_of(&self) -> LedgerSelector {
        LedgerSelector { origin: self.origin.to_string(), epoch: self.epoch, destination: self.destination.to_string() }
    }

    /// Includes the lane's events that a watermark passes without applying them: dead letters, and blocked or scheduled events.
    #[must_use]
    pub fn passed(&self) -> Arc<SeqRanges> {
        Arc::clone(&self.passed_positions.lock())
    }

    /// What a connection has last given to [`SinkContext::set_uncertain`].
    #[must_use]
    pub fn uncertain(&self) -> Option<Arc<dyn PossiblyAppliedEvents>> {
        self.uncertain_events.lock().clone()
    }

    /// Reports the result of comparing a ledger's earlier epochs with the log.
    pub fn set_uncertain(&self, uncertain: Option<Arc<dyn PossiblyAppliedEvents>>) {
        *self.uncertain_events.lock() = uncertain;
    }

    /// Reports to the outbox that the destination's records of `epoch` contradict it.
    pub(crate) fn record_dispute(&self, epoch: i64) {
        if let Some(writer) = &self.writer {
            writer.record_dispute(epoch);
        }
    }
}

impl fmt::Debug for SinkContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkContext")
            .field("destination", &self.destination)
            .field("origin", &self.origin)
            .field("epoch", &self.epoch)
            .field("lane", &self.lane)
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// How a destination keeps processes and clients that outlive its connections, and serve all of its files.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceSharing {
    /// Whether `sleep` is set, so that they should soon be closed too.
    pub sleeps: bool,
    /// The wall time of the last command for the destination. Processes that are older must be replaced.
    pub operated_at: Option<Millis>,
    /// Whether the connection only tests that a process starts. It must then not leave the start to its first call.
    pub is_trial: bool,
}

/// See [`SinkContext::passed`]. The lane replaces it before each delivery.
pub(crate) type PassedPositions = Arc<Mutex<Arc<SeqRanges>>>;

/// The events that a destination may have applied before the outbox was adopted, although its ledger cannot prove it.
pub trait PossiblyAppliedEvents: Send + Sync {
    /// The highest position that one of them can have.
    fn last(&self) -> Seq;

    /// Whether the ledger proves that `event` was applied before the adoption.
    fn is_applied(&self, event: &Event, order: DeliveryOrder) -> bool;

    /// Whether `event` is one of them.
    fn contains(&self, event: &Event, order: DeliveryOrder) -> bool;

    /// Whether the event that `replay` repeats is one of them. `original` is that event's position, if its dead letter still exists.
    fn contains_original(&self, replay: &Event, original: Option<Seq>) -> bool;
}
