//! Records that a destination lacks events that it had confirmed.
//!
//! Invariant: a stop for lost data stays recorded, whatever error follows, until the lane's check passes or an operator decides.

use std::collections::BTreeSet;

use litepost_core::Seq;

use crate::StoreError;
use crate::StoredState;
use crate::lanes::Lease;
use crate::lineage::state_name;
use crate::meta;
use crate::routing::undelivered::{self, UndeliveredReason};

/// The result of a lane's check for lost data at its destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReport {
    /// It has connected, so no loss stops it.
    Connected,
    /// It has stopped, because confirmed events are missing.
    Stopped,
    /// Events up to here may be missing, and litepost cannot send just those again.
    Lost(Seq),
    /// The same for every event that a cursor has passed, at a destination that confirms no position.
    LostSettled,
}

/// The generation and the number of each stopped lane.
type StoppedLanes = BTreeSet<(i64, u32)>;

/// Whether a lane of the destination with this state name is stopped for lost data.
pub fn is_stopped(store: &dyn StoredState, state_name: &str) -> Result<bool, StoreError> {
    Ok(store.setting(&meta::lost_data(state_name))?.is_some())
}

/// Ends the destination's stop for lost data, after an operator's decision.
pub fn clear(store: &dyn StoredState, state_name: &str) -> Result<(), StoreError> {
    store.delete_setting(&meta::lost_data(state_name))
}

/// Records the result of a lane's check for lost data: either the events that may be lost or, if the lease is still
/// held, whether the lane is stopped. Implements [`crate::LaneWrite::report_loss`].
pub fn report(store: &dyn StoredState, lease: &Lease, generation: i64, report: LossReport) -> Result<(), StoreError> {
    let state_name = state_name(store, &lease.destination)?;
    let this_lane = (generation, lease.lane);

    // Returns the new set of stopped lanes, or `None` if the report does not change it.
    let plan_stops = || -> Result<Option<StoppedLanes>, StoreError> {
        let old_stops = read_stopped_lanes(store, &state_name)?;
        // Stops of earlier generations are dropped, because every lane also checks the events that those confirmed.
        let other_stops = old_stops
            .iter()
            .copied()
            .filter(|&(stop_generation, lane)| stop_generation == generation && lane != lease.lane);
        let own_stop = (report == LossReport::Stopped).then_some(this_lane);
        let new_stops: StoppedLanes = other_stops.chain(own_stop).collect();
        Ok((new_stops != old_stops).then_some(new_stops))
    };
    // Avoid a write transaction if nothing changes. Otherwise the plan is made again inside it.
    if matches!(report, LossReport::Connected | LossReport::Stopped) && plan_stops()?.is_none() {
        return Ok(());
    }

    let tx = store.begin_write("recording a destination's loss")?;
    let lanes = store.lane_positions()?;
    let last_lost_seq = match report {
        LossReport::Lost(last_seq) => Some(last_seq),
        // The destination confirms no position, so any event that a cursor has passed may be lost.
        LossReport::LostSettled => {
            lanes.iter().filter(|lane| *lane.destination == *lease.destination).map(|lane| lane.acked).max()
        }
        LossReport::Connected | LossReport::Stopped => None,
    };

    if let Some(last_lost_seq) = last_lost_seq {
        undelivered::record(store, &state_name, UndeliveredReason::PossiblyLost, Seq(1)..=last_lost_seq)?;
    } else if lanes.iter().any(|lane| lane.matches_lease(lease)) {
        match plan_stops()? {
            Some(stops) if stops.is_empty() => clear(store, &state_name)?,
            Some(stops) => store.save_setting(&meta::lost_data(&state_name), &serde_json::json!(stops).to_string())?,
            None => {}
        }
    }
    tx.commit()
}

/// The destination's lanes that are stopped for lost data.
fn read_stopped_lanes(store: &dyn StoredState, state_name: &str) -> Result<StoppedLanes, StoreError> {
    let Some(json) = store.setting(&meta::lost_data(state_name))? else { return Ok(StoppedLanes::new()) };
    serde_json::from_str(&json).map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
}
