//! What an outbox expects to find in the ledger of one destination.

use litepost_core::Seq;
use serde::{Deserialize, Serialize};

use crate::StoredState;
use crate::lanes::FormerAssignment;
use crate::meta;
use crate::snapshot::Cursor;
use crate::{Snapshot, StoreError};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::EpochCarryover as CarriedOver;

/// What a destination had confirmed when an epoch ended. Its ledger must still show that when the next epoch first connects.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EpochCarryover {
    /// The last epoch in which it confirmed anything.
    pub epoch: i64,
    /// Whether it was stopped for lost data, so that an empty ledger is not that of a new database.
    pub was_stopped: bool,
    lanes: Vec<(u32, i64, i64)>,
}

impl EpochCarryover {
    /// What a restored ledger has in the epochs up to `epoch`: its watermarks, by generation and lane.
    pub(crate) fn restored(epoch: i64, marks: &[(i64, u32, Seq)]) -> Self {
        Self {
            epoch,
            was_stopped: true,
            lanes: marks.iter().map(|&(generation, lane, seq)| (lane, generation, seq.0)).collect(),
        }
    }

    /// Reads the record of the destination with this state name.
    pub fn read(store: &dyn StoredState, state_name: &str) -> Result<Option<Self>, StoreError> {
        let found = store.setting(&meta::carried_over(state_name))?.map(|json| serde_json::from_str(&json));
        found.transpose().map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    /// Replaces or deletes that record.
    pub fn save(store: &dyn StoredState, state_name: &str, record: Option<&Self>) -> Result<(), StoreError> {
        match record {
            Some(record) => store.save_setting(&meta::carried_over(state_name), &serde_json::json!(record).to_string()),
            None => store.delete_setting(&meta::carried_over(state_name)),
        }
    }

    /// See [`LaneHistory::confirmed`].
    pub fn confirmed(&self) -> Vec<(u32, i64, Seq)> {
        self.lanes.iter().map(|&(lane, generation, reached)| (lane, generation, Seq(reached))).collect()
    }

    /// Replaces each position with what `lower` returns for its generation, lane and position.
    pub(crate) fn lower(&mut self, lower: impl Fn(i64, u32, Seq) -> Seq) {
        for (lane, generation, reached) in &mut self.lanes {
            *reached = lower(*generation, *lane, Seq(*reached)).0;
        }
    }
}

/// The present and earlier lanes of a destination.
#[derive(Clone, Debug)]
pub struct LaneHistory {
    cursors: Vec<Cursor>,
    former: Vec<FormerAssignment>,
    carried_over: Option<EpochCarryover>,
}

impl LaneHistory {
    /// Reads the history; it is empty for a destination that was never registered.
    pub fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let mut cursors = snapshot.cursors()?;
        cursors.retain(|cursor| cursor.destination == destination);
        Ok(Self {
            cursors,
            former: snapshot.former_splits(destination)?,
            carried_over: snapshot.carried_over(destination)?,
        })
    }

    /// What it confirmed in an earlier epoch, unless it has confirmed something in this one.
    pub fn carried_over(&self) -> Option<&EpochCarryover> {
        self.carried_over.as_ref().filter(|_| self.confirmed().is_empty())
    }

    /// What to carry over when `epoch` ends.
    pub(crate) fn carry_over(&self, epoch: i64, was_stopped: bool) -> Option<EpochCarryover> {
        if let Some(earlier) = self.carried_over() {
            return Some(EpochCarryover { was_stopped: was_stopped || earlier.was_stopped, ..earlier.clone() });
        }
        let lanes: Vec<_> =
            self.confirmed().into_iter().map(|(lane, generation, seq)| (lane, generation, seq.0)).collect();
        (!lanes.is_empty()).then_some(EpochCarryover { epoch, was_stopped, lanes })
    }

    /// The lane, fencing token and generation of each present lane.
    pub fn tokens(&self) -> Vec<(u32, i64, i64)> {
        self.cursors.iter().map(|cursor| (cursor.lane, cursor.token, cursor.generation)).collect()
    }

    /// The lane, generation and position of everything that the destination has confirmed and must still have.
    pub fn confirmed(&self) -> Vec<(u32, i64, Seq)> {
        let present = self.cursors.iter().map(|cursor| (cursor.lane, cursor.generation, cursor.reached));
        let earlier =
            self.former.iter().filter(|former| former.counts).flat_map(|former| {
                (0..).zip(&former.reached).map(|(lane, reached)| (lane, former.generation, *reached))
            });
        present.chain(earlier).filter(|(_, _, reached)| *reached > Seq::ZERO).collect()
    }

    /// The generations whose ledger rows are valid, including the present one.
    pub fn splits_that_count(&self) -> Vec<i64> {
        let earlier = self.former.iter().filter(|former| former.counts).map(|former| former.generation);
        self.cursors.iter().map(|cursor| cursor.generation).chain(earlier).collect()
    }

    /// The number of lanes of one of those.
    pub fn lane_count(&self, generation: i64) -> Option<usize> {
        let earlier = self.former.iter().find(|former| former.counts && former.generation == generation);
        let is_present = self.cursors.iter().any(|cursor| cursor.generation == generation);
        earlier.map(|former| former.split.lanes as usize).or(is_present.then_some(self.cursors.len()))
    }

    /// The generations whose ledger rows a rewind has invalidated.
    pub fn forgotten_splits(&self) -> Vec<i64> {
        self.former.iter().filter(|former| !former.counts).map(|former| former.generation).collect()
    }
}
