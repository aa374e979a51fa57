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
    /// With their epochs, newest first.
    all: Vec<(i64, LedgerRow)>,
    /// The last row of each lane of its newest lane assignment that has none in the present epoch.
    last: Vec<(i64, LedgerRow)>,
}

impl EarlierRows {
    /// `stamps` are the ledger's.
    pub(super) async fn read(factory: &dyn SinkFactory, who: &LedgerOf, stamps: &[Stamp]) -> Result<Self, Unavailable> {
        let mut all = Vec::new();
        for &epoch in stamps.iter().map(|row| row.epoch).collect::<BTreeSet<_>>().range(..who.epoch).rev() {
            let rows = factory.ledger(&LedgerOf { epoch, ..who.clone() }).await?;
            all.extend(rows.into_iter().flatten().map(|row| (epoch, row)));
        }
        let generation = stamps.iter().filter(|row| row.epoch <= who.epoch).max().map(|row| row.generation);
        let present = stamps.iter().filter(|row| row.epoch == who.epoch && Some(row.generation) == generation);
        let mut lanes: BTreeSet<u32> = present.map(|row| row.lane).collect();
        let last = all.iter().filter(|(_, row)| Some(row.generation) == generation && lanes.insert(row.lane));
        Ok(Self { last: last.cloned().collect(), all })
    }

    /// Whether one of them has applied events beyond the row that took its place. `rows` are those of the present epoch.
    pub(super) fn are_ahead_of(&self, rows: &[LedgerRow], lineage: &Lineage) -> bool {
        let newest = rows.iter().map(|row| row.generation).max();
        let present = rows.iter().filter(|row| Some(row.generation) == newest);
        let shared = self.all.iter().filter(|(_, old)| !old.hash.is_empty());
        let shared = shared.filter_map(|(epoch, old)| Some((old, old.seq.min(lineage.end_of(*epoch)?.head))));
        present.chain(self.last.iter().map(|(_, row)| row)).any(|row| {
            shared.clone().any(|(old, seq)| seq > row.seq && (old.generation != row.generation || old.lane == row.lane))
        })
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
            return covered(rows, history, self.all.is_empty());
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
