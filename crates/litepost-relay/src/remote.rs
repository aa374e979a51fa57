//! Compares an outbox with the ledgers of its SQL destinations, for `verify --remote`, `drain`, `rewind --lost` and `skip --lost`.
//!
//! Invariants: nothing is written, here or there; a healthy outbox that is in use never fails. So each side is read after the one
//! that is written later: what a destination has confirmed before its ledger, and the log and the leases after it.

use litepost::StoreError;
use litepost_core::{Hint, Seq, Unavailable};
use litepost_engine::recovery::{self, Ledger, LedgerConflict, OutboxEvidence, decide};
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::{self, OutboxLineage};
use litepost_store::operations::DestinationLoss;
use litepost_store::out_of_order::OutOfOrderRecord;
use litepost_store::snapshot::OutboxIdentity;
use litepost_store::verify::{LedgerProblem, VerifyProblem};
use litepost_store::{LaneError, Snapshot};

use crate::config::{Destination, OutboxFile};
use crate::sink::LedgerSelector;

/// What does not fit together between `outbox` and the ledgers of its destinations.
pub async fn compare(outbox: &OutboxFile) -> Result<Vec<VerifyProblem>, StoreError> {
    let (store, mut problems) = (outbox.location.store(), Vec::new());
    for (destination, _) in &outbox.routes {
        let before = store.read(|snapshot| DestinationRecords::read(snapshot, destination))?;
        let found = match before.ask(destination, true).await {
            Ok(Some(ledger)) => {
                let conflicts = store.read(|snapshot| conflicts(&before, &ledger, snapshot, destination))?;
                conflicts.iter().filter_map(|conflict| conflict.problem(&before.who)).collect()
            }
            Ok(None) => Vec::new(),
            Err(Unavailable { message: error, .. }) => vec![(0, LedgerProblem::Unreachable { error })],
        };
        let name = &before.who.destination;
        problems.extend(found.into_iter().map(|(lane, found)| VerifyProblem::Ledger {
            destination: name.clone(),
            lane,
            found,
        }));
    }
    Ok(problems)
}

/// What the destination lacks of the state `before` its ledger was read, then what the outbox lacks in the later `snapshot`.
fn conflicts(
    before: &DestinationRecords,
    ledger: &Ledger,
    snapshot: &dyn Snapshot,
    destination: &Destination,
) -> Result<Vec<LedgerConflict>, StoreError> {
    let mut conflicts = decide(&before.outbox(), ledger, None).conflicts();
    conflicts.retain(LedgerConflict::is_loss);
    // A watermark that is behind says all there is to say about the retries.
    if conflicts.len() > 1 {
        conflicts.retain(|conflict| !matches!(conflict, LedgerConflict::LostRetries { .. }));
    }
    let after = DestinationRecords::read(snapshot, destination)?;
    let log = recovery::read_log(snapshot, &after.outbox(), ledger)?;
    conflicts.extend(
        decide(&after.outbox(), ledger, Some(&log)).conflicts().into_iter().filter(|conflict| !conflict.is_loss()),
    );
    Ok(conflicts)
}

/// The confirmed events that a destination has lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoteLoss {
    /// It keeps no ledger that could be asked.
    NoLedger,
    /// It does not answer; why.
    Unreachable(LaneError),
    /// Its ledger is older than anything that the file knows of its lanes.
    TooOld,
    /// What it lacks; [empty](DestinationLoss::is_empty) when it has everything.
    Of(DestinationLoss),
}

/// Asks a destination of `outbox` what it has lost.
pub async fn lost(outbox: &OutboxFile, destination: &Destination) -> Result<RemoteLoss, StoreError> {
    let store = outbox.location.store();
    let known = store.read(|snapshot| DestinationRecords::read(snapshot, destination))?;
    let ledger = match known.ask(destination, false).await {
        Ok(Some(ledger)) => ledger,
        Ok(None) => return Ok(RemoteLoss::NoLedger),
        Err(unavailable) => return Ok(RemoteLoss::Unreachable(unavailable.into())),
    };
    let log = store.read(|snapshot| recovery::read_log(snapshot, &known.outbox(), &ledger))?;
    Ok(recovery::lost(&known.outbox(), &ledger, &log).map_or(RemoteLoss::TooOld, RemoteLoss::Of))
}

/// What an operator can do if some of the events in `loss` are pruned; `None` if the log has them all.
#[doc(hidden)]
pub fn pruned_loss_remedy(
    outbox: &OutboxFile,
    destination: &str,
    loss: &DestinationLoss,
) -> Result<Option<Hint>, StoreError> {
    let is_table = outbox.table.is_some();
    let store = outbox.location.store();
    store.read(|snapshot| recovery::pruned_loss_remedy(snapshot.stored(), destination, loss, is_table))
}

/// The outbox's records of a destination at one moment.
struct DestinationRecords {
    who: LedgerSelector,
    lineage: OutboxLineage,
    history: LaneHistory,
    record: OutOfOrderRecord,
    /// The lowest settled position, and its lane. A destination without lanes has settled nothing.
    slowest: (Seq, u32),
}

impl DestinationRecords {
    fn read(snapshot: &dyn Snapshot, destination: &Destination) -> Result<Self, StoreError> {
        let (OutboxIdentity { origin, epoch }, name) = (snapshot.identity()?, &*destination.name);
        let lanes = snapshot.cursors()?.into_iter().filter(|lane| lane.destination == name);
        let settled = lanes.map(|lane| Ok((lineage::settled(snapshot, &lane)?, lane.lane)));
        Ok(Self {
            who: LedgerSelector { origin, epoch, destination: name.to_owned() },
            lineage: OutboxLineage::read(snapshot.stored(), name)?,
            history: LaneHistory::read(snapshot, name)?,
            record: OutOfOrderRecord::read(snapshot.stored(), name)?,
            slowest: settled.collect::<Result<Vec<_>, StoreError>>()?.into_iter().min().unwrap_or_default(),
        })
    }

    fn outbox(&self) -> OutboxEvidence<'_> {
        let outbox = OutboxEvidence::of_destination(self.who.epoch, &self.lineage, &self.history, self.slowest);
        OutboxEvidence { out_of_order: Some(&self.record), ..outbox }
    }

    async fn ask(&self, destination: &Destination, with_events: bool) -> Result<Option<Ledger>, Unavailable> {
        recovery::read_ledger(&*destination.factory, &self.who, &self.outbox(), with_events).await
    }
}
