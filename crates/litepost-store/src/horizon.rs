//! How far a SQL destination's ledger may forget a lane's events.
//!
//! A ledger forgets only what the outbox had settled a whole period earlier, so a backup from within that period has settled it too.
//! Invariant: the outbox stores the horizon before the ledger forgets. A ledger that has forgotten more shows a restore in place.

use serde::{Deserialize, Serialize};

use crate::StoreError;
use crate::StoredState;
use crate::lineage::{read_json_setting, save_json_setting, state_name};
use crate::meta;

/// The positions up to which every event is settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettledPositions {
    /// In the lane.
    pub lane: i64,
    /// In all lanes of the destination.
    pub all: i64,
}

/// The horizon of one lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneHorizon {
    /// The epoch and the lane assignment of the ledger's row.
    pub row: (i64, i64),
    /// The positions up to which the ledger may forget events.
    pub forgettable: SettledPositions,
    /// The positions that become forgettable one period after `sampled_at`.
    pub sample: SettledPositions,
    /// When `sample` was taken, in milliseconds.
    pub sampled_at: i64,
}

impl LaneHorizon {
    /// Advances the positions up to which the ledger may forget events. Once per period, the previous sample becomes
    /// forgettable and `settled_positions` becomes the new sample. With a period of zero, they are forgettable at once.
    #[must_use]
    pub fn advance(self, settled_positions: SettledPositions, now: i64, period_ms: i64) -> Self {
        let expired_sample = match period_ms {
            0 => return Self { forgettable: max_positions(self.forgettable, settled_positions), ..self },
            // The clock was set back, so the sample's age is unknown.
            _ if now < self.sampled_at => SettledPositions::default(),
            _ if now - self.sampled_at < period_ms => return self,
            _ => self.sample,
        };

        let forgettable = max_positions(self.forgettable, expired_sample);
        Self { forgettable, sample: settled_positions, sampled_at: now, ..self }
    }

    /// Reads a lane's stored horizon.
    pub fn read(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<Self>, StoreError> {
        read_json_setting(store, &setting_name(store, destination, lane)?)
    }

    /// Replaces a lane's stored horizon.
    pub fn save(&self, store: &dyn StoredState, destination: &str, lane: u32) -> Result<(), StoreError> {
        let tx = store.begin_write("recording what a ledger may forget")?;
        save_json_setting(store, &setting_name(store, destination, lane)?, self)?;
        tx.commit()
    }
}

/// The name of the `litepost_meta` row that holds a lane's horizon.
fn setting_name(store: &dyn StoredState, destination: &str, lane: u32) -> Result<String, StoreError> {
    Ok(meta::ledger_horizon(&state_name(store, destination)?, lane))
}

/// The maximum of each field.
fn max_positions(a: SettledPositions, b: SettledPositions) -> SettledPositions {
    SettledPositions { lane: a.lane.max(b.lane), all: a.all.max(b.all) }
}
