//! Finds the position from which a restored ledger continues, for the lanes that have no row in it.
//!
//! Invariant: no event is read again that only a row of an earlier epoch would keep from being applied twice. Such a row may have
//! lost its gaps, and then proves nothing to a lane that connects.

use std::collections::BTreeSet;

use litepost_core::{Seq, Unavailable};
use litepost_engine::out_of_order::Stamp;
use litepost_sql::ledger;
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::Lineage;
use litepost_store::{Snapshot, StoreError};

use crate::sink::{LedgerOf, LedgerRow, SinkFactory};

/// What a ledger has of the epochs before the present one.
#[derive(Debug, Default)]
pub(super) struct EarlierRows {
    exist: bool,
    /// With their epochs: the last row of each lane of its newest lane assignment that has none in the present epoch.
    last: Vec<(i64, LedgerRow)>,
}

impl EarlierRows {
    /// `stamps` are the ledger's.
    pub(super) async fn read(factory: &dyn SinkFactory, who: &LedgerOf, stamps: &[Stamp]) -> Result<Self, Unavailable> {
        let mut stamps: Vec<&Stamp> = stamps.iter().filter(|row| row.epoch <= who.epoch).collect();
        stamps.sort_unstable_by(|a, b| b.cmp(a));
        let (mut lanes, mut last) = (BTreeSet::new(), Vec::new());
        for stamp in stamps.iter().filter(|row| row.generation == stamps[0].generation) {
            if lanes.insert(stamp.lane) && stamp.epoch < who.epoch {
                let rows = factory.ledger(&LedgerOf { epoch: stamp.epoch, ..who.clone() }).await?.unwrap_or_default();
                let row = rows.into_iter().find(|row| (row.generation, row.lane) == (stamp.generation, stamp.lane));
                last.extend(row.map(|row| (stamp.epoch, row)));
            }
        }
        Ok(Self { exist: stamps.iter().any(|row| row.epoch < who.epoch), last })
    }

    /// Whether each watermark is an event of this log.
    pub(super) fn agree_with(&self, log: &dyn Snapshot, lineage: &Lineage) -> Result<bool, StoreError> {
        for (epoch, row) in &self.last {
            let event = log.event(Seq(row.seq))?.filter(|_| !row.hash.is_empty());
            let is_shared = lineage.end_of(*epoch).is_some_and(|end| row.seq <= end.head);
            if !is_shared || event.is_some_and(|event| ledger::hash(&event) != row.hash) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the ledger's newest rows are all of the present epoch.
    pub(super) fn are_superseded(&self) -> bool {
        self.last.is_empty()
    }

    /// Adds them to the rows of the present epoch, and returns the position up to which all of those cover every lane. `None` if
    /// the lanes cannot be moved back exactly.
    pub(super) fn complete(self, rows: &mut Vec<LedgerRow>, history: &LaneHistory) -> Option<Seq> {
        let Some(generation) = self.last.first().map(|(_, row)| row.generation) else {
            return covered(rows, history, !self.exist);
        };
        let is_present = history.tokens().iter().any(|lane| lane.2 == generation);
        rows.retain(|row| row.generation == generation);
        rows.extend(self.last.into_iter().map(|(_, row)| row));
        covered(rows, history, false).filter(|_| is_present || rows.len() == 1)
    }
}

/// Goes back to the newest lane assignment that has a row for each lane, or to the start of the log if `rows` are all there are.
fn covered(rows: &[LedgerRow], history: &LaneHistory, are_all: bool) -> Option<Seq> {
    let mut least = i64::MAX;
    for generation in rows.iter().map(|row| row.generation).collect::<BTreeSet<_>>().into_iter().rev() {
        let own = rows.iter().filter(|row| row.generation == generation);
        least = own.clone().map(|row| row.seq).fold(least, i64::min);
        if own.count() >= history.lane_count(generation)? {
            return Some(Seq(least));
        }
    }
    are_all.then_some(Seq::ZERO)
}
