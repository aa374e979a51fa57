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

/// What a lane has found at its destination.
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

/// Ends the stop, after an operator's decision.
pub fn clear(store: &dyn StoredState, state_name: &str) -> Result<(), StoreError> {
    store.delete_setting(&meta::lost_data(state_name))
}

/// See [`crate::LaneWrite::report_loss`].
pub fn report(store: &dyn StoredState, lease: &Lease, generation: i64, report: LossReport) -> Result<(), StoreError> {
    let (name, own) = (state_name(store, &lease.destination)?, (generation, lease.lane));
    let changed = || {
        let stored = store.setting(&meta::lost_data(&name))?.map(|json| serde_json::from_str::<StoppedLanes>(&json));
        let bad = |_| StoreError::BadState { table: "litepost_meta", column: "value" };
        let before = stored.transpose().map_err(bad)?.unwrap_or_default();
        // Every lane also checks what the lanes of earlier generations confirmed.
        let others = before.iter().copied().filter(|stop| stop.0 == generation && *stop != own);
        let after: StoppedLanes = others.chain((report == LossReport::Stopped).then_some(own)).collect();
        Ok::<_, StoreError>((after != before).then_some(after))
    };
    if matches!(report, LossReport::Connected | LossReport::Stopped) && changed()?.is_none() {
        return Ok(());
    }
    let tx = store.begin_write("recording a destination's loss")?;
    let held = (&*lease.destination, lease.lane, lease.token);
    let lanes = store.lane_positions()?;
    let lost = match report {
        LossReport::Lost(last) => Some(last),
        LossReport::LostSettled => {
            lanes.iter().filter(|at| *at.destination == *lease.destination).map(|at| at.acked).max()
        }
        LossReport::Connected | LossReport::Stopped => None,
    };
    if let Some(last) = lost {
        undelivered::record(store, &name, UndeliveredReason::PossiblyLost, Seq(1)..=last)?;
    } else if lanes.iter().any(|at| (&*at.destination, at.lane, at.token) == held) {
        match changed()? {
            Some(stops) if stops.is_empty() => clear(store, &name)?,
            Some(stops) => store.save_setting(&meta::lost_data(&name), &serde_json::json!(stops).to_string())?,
            None => {}
        }
    }
    tx.commit()
}
