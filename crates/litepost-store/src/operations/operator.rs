//! The operator's options and transactions.

use std::cell::Cell;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use serde_json::Value as Json;

use super::wait_notice::WaitNotice;
use super::{AuditAttribution, cursors};
use crate::admin::{AdminConnection, AdminTx, CommitOrder};
use crate::failpoint::{self, Failpoint};
use crate::lanes::DestinationFilter;
use crate::snapshot::Snapshot;
use crate::state::LanePosition;
use crate::{Store, StoreError};

/// How long a relay is given to hand over its lanes by default, unless its deliveries may take longer.
pub const DEFAULT_PATIENCE: Duration = Duration::from_secs(10);

/// Allows for the polling of a heartbeat.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// Performs operations on one outbox.
#[allow(clippy::struct_excessive_bools, reason = "they are independent options")]
pub struct Operator {
    pub(super) admin: Box<dyn AdminConnection>,
    pub(super) attribution: AuditAttribution,
    /// Identifies this operator's requests for lanes.
    pub(super) request_nonce: String,
    pub(super) handover_timeout: Duration,
    /// Whether `handover_timeout` is extended by the time that a holder's deliveries may take.
    pub(super) waits_for_calls: bool,
    /// See [`Operator::if_unused`].
    pub(super) unused_lanes: Option<Vec<LanePosition>>,
    pub(super) is_cancelled: Box<dyn Fn() -> bool + Send>,
    pub(super) progress_reporter: Box<dyn Fn(i64, i64) + Send>,
    wait_reporter: Option<fn(&str)>,
    /// See [`Operator::with_filters`].
    pub(super) configured_filters: Vec<DestinationFilter>,
    pub(super) force: bool,
    pub(super) dry_run: bool,
    pub(super) reapply: bool,
    /// See [`Operator::pause_beside_calls`].
    pub(super) pauses_beside_calls: bool,
    pub(super) has_left_calls_running: Cell<bool>,
    /// See [`Operator::keep_lanes`].
    pub(super) keeps_lanes: Cell<bool>,
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").field("admin", &self.admin).field("who", &self.attribution).finish_non_exhaustive()
    }
}

/// The transaction of an operation. A dry run gets a snapshot, so it cannot write.
#[derive(Clone, Copy)]
pub(super) enum OperationTx<'a> {
    DryRun(&'a dyn Snapshot),
    Write(&'a dyn AdminTx),
}

impl<'a> OperationTx<'a> {
    /// The write transaction; `None` in a dry run.
    pub(super) fn writer(self) -> Option<&'a dyn AdminTx> {
        match self {
            Self::DryRun(_) => None,
            Self::Write(tx) => Some(tx),
        }
    }

    /// Runs `write`, except in a dry run.
    pub(super) fn write(self, write: impl FnOnce(&dyn AdminTx) -> Result<(), StoreError>) -> Result<(), StoreError> {
        self.writer().map_or(Ok(()), write)
    }
}

impl<'a> Deref for OperationTx<'a> {
    type Target = dyn Snapshot + 'a;

    fn deref(&self) -> &Self::Target {
        match *self {
            Self::DryRun(snapshot) => snapshot,
            Self::Write(tx) => tx,
        }
    }
}

impl Operator {
    /// Connects to an outbox, which must be migrated. `attribution` goes into each audit entry. The options start at
    /// their defaults, which the builder methods change.
    pub fn open(store: &dyn Store, attribution: AuditAttribution) -> Result<Self, StoreError> {
        let admin = store.admin()?;
        Ok(Self {
            request_nonce: admin.random_id(),
            admin,
            attribution,
            handover_timeout: DEFAULT_PATIENCE,
            waits_for_calls: true,
            unused_lanes: None,
            is_cancelled: Box::new(|| false),
            progress_reporter: Box::new(|_, _| ()),
            wait_reporter: None,
            configured_filters: Vec::new(),
            force: false,
            dry_run: false,
            reapply: false,
            pauses_beside_calls: false,
            has_left_calls_running: Cell::new(false),
            keeps_lanes: Cell::new(false),
        })
    }

    /// Sets how long a relay is given to hand over its lanes. This time is not extended for deliveries in flight.
    #[must_use]
    pub fn patience(mut self, timeout: Duration) -> Self {
        self.handover_timeout = timeout;
        self.waits_for_calls = false;
        self
    }

    /// Raises the handover timeout above the destination's longest lease, so that a dead holder's lease expires first.
    pub fn outlast_leases(mut self, destination: &str) -> Result<Self, StoreError> {
        let lanes = self.read(|snapshot| cursors::read_lanes(snapshot, Some(destination)))?;
        let longest_lease_ms = lanes.iter().map(|lane| lane.lease_ms).max().unwrap_or(0);
        let longest_lease = Duration::from_millis(u64::try_from(longest_lease_ms).unwrap_or(0));

        self.handover_timeout = self.handover_timeout.max(longest_lease + LEASE_EXPIRY_MARGIN);
        Ok(self)
    }

    /// Makes operations request no handover, and take lanes only if their heartbeats still equal those in `lanes`. The
    /// caller has found each of those lanes free or expired.
    #[must_use]
    pub fn if_unused(self, lanes: Vec<LanePosition>) -> Self {
        Self { unused_lanes: Some(lanes), ..self.patience(Duration::ZERO) }
    }

    /// Tells a replay which events a destination takes if no relay has recorded that yet, as after an import.
    #[must_use]
    pub fn with_filters(self, configured_filters: Vec<DestinationFilter>) -> Self {
        Self { configured_filters, ..self }
    }

    /// Stops waiting for lanes as soon as `is_cancelled` returns true.
    #[must_use]
    pub fn until(mut self, is_cancelled: impl Fn() -> bool + Send + 'static) -> Self {
        self.is_cancelled = Box::new(is_cancelled);
        self
    }

    /// Calls `report` with the work done and the total during long operations. Both are equal when a step has ended.
    #[must_use]
    pub fn on_progress(mut self, report: impl Fn(i64, i64) + Send + 'static) -> Self {
        self.progress_reporter = Box::new(report);
        self
    }

    /// Calls `report` from another thread with a message, when an operation has waited two seconds for a relay or a lock.
    #[must_use]
    pub fn on_wait(mut self, report: fn(&str)) -> Self {
        self.wait_reporter = Some(report);
        self
    }

    /// Whether lanes that are not handed over in time are taken anyway. Events in flight may then reach a broker twice; a
    /// destination with a ledger refuses them.
    #[must_use]
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Whether operations change nothing, and return what they would have done. Only `cancel` and `run_recurring` then
    /// take the write lock, and they roll back.
    #[must_use]
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Whether a rewind may make a destination with a ledger apply events again.
    #[must_use]
    pub fn reapply(mut self, reapply: bool) -> Self {
        self.reapply = reapply;
        self
    }

    /// Lets a pause, and the resume of a whole destination, succeed although a lane is not handed over in time. Its
    /// running calls then go on.
    #[must_use]
    pub fn pause_beside_calls(self) -> Self {
        Self { pauses_beside_calls: true, ..self }
    }

    /// Whether an operation has succeeded only because of [`Operator::pause_beside_calls`].
    #[must_use]
    pub fn has_left_calls_running(&self) -> bool {
        self.has_left_calls_running.get()
    }

    /// Runs `read` in one snapshot.
    pub fn read<T>(&self, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> Result<T, StoreError> {
        read(&*self.admin.snapshot()?)
    }

    /// Adds something that was done elsewhere to the audit trail, such as a reload of the configuration.
    pub fn record(&mut self, action: &'static str, detail: &Json) -> Result<(), StoreError> {
        self.run_audited(action, None, CommitOrder::DurableFirst, |_| Ok(((), detail.clone())))
    }

    /// Reports `message` to the user after a delay, unless the returned notice is dropped first.
    pub(super) fn announce_wait(&self, message: impl FnOnce() -> String) -> Option<WaitNotice> {
        self.wait_reporter.map(|report| WaitNotice::schedule(report, message()))
    }

    pub(super) fn begin_write(
        &self,
        doing: &'static str,
        order: CommitOrder,
    ) -> Result<Box<dyn AdminTx + '_>, StoreError> {
        let _notice =
            self.announce_wait(|| "waiting for the outbox's write lock, which another connection holds".into());
        self.admin.begin(doing, order)
    }

    /// Runs an operation that needs no handover of lanes, in one transaction with its audit entry. `operation` returns
    /// its result and the detail for that entry.
    pub(super) fn run_audited<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        order: CommitOrder,
        operation: impl FnOnce(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.dry_run {
            return self.read(|snapshot| operation(OperationTx::DryRun(snapshot))).map(|(result, _)| result);
        }

        let tx = self.begin_write(action, order)?;
        let (result, mut audit_detail) = operation(OperationTx::Write(&*tx))?;

        // The destination of dead letters that were selected by id is only known now.
        let reported_destination = audit_detail.as_object_mut().and_then(|fields| fields.remove("destination"));
        let destination = destination.or_else(|| reported_destination.as_ref()?.as_str());
        tx.audit(&self.attribution, action, destination, &audit_detail)?;

        commit(tx, action)?;
        Ok(result)
    }
}

/// Commits `tx` between two failpoints, at which tests inject faults.
pub(super) fn commit(tx: Box<dyn AdminTx + '_>, action: &'static str) -> Result<(), StoreError> {
    failpoint::pass(Failpoint::OperateBeforeCommit, action)?;
    tx.commit()?;
    failpoint::hit(Failpoint::OperateAfterCommit);
    Ok(())
}
