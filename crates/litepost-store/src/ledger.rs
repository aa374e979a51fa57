//! What an outbox expects to find in the ledger of one destination.

use litepost_core::Seq;
use serde::{Deserialize, Serialize};

use crate::StoredState;
use crate::lanes::FormerAssignment;
use crate::meta;
use crate::snapshot::Cursor;
use crate::{Snapshot, StoreError};

/// The positions that a destination had confirmed when an epoch ended. Its ledger must still show them when the next
/// epoch first connects.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EpochCarryover {
    /// The last epoch in which it confirmed anything.
    pub epoch: i64,
    /// Whether it was stopped for lost data, so that an empty ledger is not that of a new database.
    pub was_stopped: bool,
    /// Each lane's number, generation and confirmed position.
    lanes: Vec<(u32, i64, i64)>,
}

impl EpochCarryover {
    /// Builds the record from the watermarks that a restored ledger has in the epochs up to `epoch`.
    pub(crate) fn from_restored_ledger(epoch: i64, watermarks: &[(i64, u32, Seq)]) -> Self {
        Self {
            epoch,
            // The destination has lost data, so an empty ledger must not be taken for that of a new database.
            was_stopped: true,
            lanes: watermarks.iter().map(|&(generation, lane, seq)| (lane, generation, seq.0)).collect(),
        }
    }

    /// Reads the record of the destination with this state name.
    pub fn read(store: &dyn StoredState, state_name: &str) -> Result<Option<Self>, StoreError> {
        let record = store.setting(&meta::carried_over(state_name))?.map(|json| serde_json::from_str(&json));
        record.transpose().map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    /// Replaces the record of the destination with this state name, or deletes it if `record` is `None`.
    pub fn save(store: &dyn StoredState, state_name: &str, record: Option<&Self>) -> Result<(), StoreError> {
        match record {
            Some(record) => store.save_setting(&meta::carried_over(state_name), &serde_json::json!(record).to_string()),
            None => store.delete_setting(&meta::carried_over(state_name)),
        }
    }

    /// Each lane's number, generation and confirmed position, as in [`LaneHistory::confirmed`].
    pub fn confirmed(&self) -> Vec<(u32, i64, Seq)> {
        self.lanes.iter().map(|&(lane, generation, position)| (lane, generation, Seq(position))).collect()
    }

    /// Replaces each confirmed position with the result of `lower_position(generation, lane, position)`.
    pub(crate) fn lower_positions(&mut self, lower_position: impl Fn(i64, u32, Seq) -> Seq) {
        for (lane, generation, position) in &mut self.lanes {
            *position = lower_position(*generation, *lane, Seq(*position)).0;
        }
    }
}

/// The present and earlier lanes of a destination.
#[derive(Clone, Debug)]
pub struct LaneHistory {
    cursors: Vec<Cursor>,
    former_assignments: Vec<FormerAssignment>,
    carried_over: Option<EpochCarryover>,
}

impl LaneHistory {
    /// Reads the history; it is empty for a destination that was never registered.
    pub fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let mut cursors = snapshot.cursors()?;
        cursors.retain(|cursor| cursor.destination == destination);

        Ok(Self {
            cursors,
            former_assignments: snapshot.former_splits(destination)?,
            carried_over: snapshot.carried_over(destination)?,
        })
    }

    /// The positions that the destination confirmed in an earlier epoch; `None` once it confirms one in this epoch.
    pub fn carried_over(&self) -> Option<&EpochCarryover> {
        self.carried_over.as_ref().filter(|_| self.confirmed().is_empty())
    }

    /// The confirmed positions to carry into the next epoch when `epoch` ends; `None` if there are none.
    /// `was_stopped` is true if the destination is stopped for lost data.
    pub(crate) fn build_carryover(&self, epoch: i64, was_stopped: bool) -> Option<EpochCarryover> {
        // An earlier epoch's record is returned only while this epoch has confirmed nothing. It is then passed on.
        if let Some(earlier_record) = self.carried_over() {
            let was_stopped = was_stopped || earlier_record.was_stopped;
            return Some(EpochCarryover { was_stopped, ..earlier_record.clone() });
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
        // `reached` is the highest position that a lane has confirmed. A former assignment lists it by lane.
        let current_positions = self.cursors.iter().map(|cursor| (cursor.lane, cursor.generation, cursor.reached));
        let former_positions = self.valid_former_assignments().flat_map(|assignment| {
            (0..).zip(&assignment.reached).map(|(lane, position)| (lane, assignment.generation, *position))
        });
        current_positions.chain(former_positions).filter(|(_, _, position)| *position > Seq::ZERO).collect()
    }

    /// The generations of the lane assignments whose ledger rows are valid, including the current one.
    pub fn splits_that_count(&self) -> Vec<i64> {
        let former_generations = self.valid_former_assignments().map(|assignment| assignment.generation);
        self.cursors.iter().map(|cursor| cursor.generation).chain(former_generations).collect()
    }

    /// The number of lanes in the lane assignment `generation`; `None` if that is unknown or invalidated by a rewind.
    pub fn lane_count(&self, generation: i64) -> Option<usize> {
        let former_assignment = self.valid_former_assignments().find(|assignment| assignment.generation == generation);
        let former_lane_count = former_assignment.map(|assignment| assignment.split.lanes as usize);
        let is_current = self.cursors.iter().any(|cursor| cursor.generation == generation);
        former_lane_count.or(is_current.then_some(self.cursors.len()))
    }

    /// The generations of the lane assignments whose ledger rows a rewind has invalidated.
    pub fn forgotten_splits(&self) -> Vec<i64> {
        // `counts` is false after a rewind.
        let invalid_assignments = self.former_assignments.iter().filter(|assignment| !assignment.counts);
        invalid_assignments.map(|assignment| assignment.generation).collect()
    }

    /// The former lane assignments whose ledger rows still count, because no rewind has invalidated them.
    fn valid_former_assignments(&self) -> impl Iterator<Item = &FormerAssignment> {
        self.former_assignments.iter().filter(|assignment| assignment.counts)
    }
}
