//! How far a SQL destination's ledger may forget a lane's events.
//!
//! A ledger forgets only what the outbox had settled a whole period earlier, so a backup from within that period has settled it too.
//! Invariant: the outbox stores the horizon before the ledger forgets. A ledger that has forgotten more shows a restore in place.

use serde::{Deserialize, Serialize};

use crate::StoreError;
use crate::StoredState;
use crate::lineage::{read, save, state_name};
use crate::meta;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{LaneHorizon as Horizon, SettledPositions as Settled};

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
    /// What may be forgotten.
    pub forgettable: SettledPositions,
    /// What may be forgotten one period after `sampled_at`.
    pub sample: SettledPositions,
    /// In milliseconds.
    pub sampled_at: i64,
}

impl LaneHorizon {
    /// The horizon at the time `now`. A period of zero forgets what is `settled` at once.
    #[must_use]
    pub fn advance(self, settled: SettledPositions, now: i64, period_ms: i64) -> Self {
        let due = match period_ms {
            0 => return Self { forgettable: highest(self.forgettable, settled), ..self },
            _ if now < self.sampled_at => SettledPositions::default(),
            _ if now - self.sampled_at < period_ms => return self,
            _ => self.sample,
        };
        Self { forgettable: highest(self.forgettable, due), sample: settled, sampled_at: now, ..self }
    }

    /// Reads that of a lane.
    pub fn read(store: &dyn StoredState, destination: &str, lane: u32) -> Result<Option<Self>, StoreError> {
        read(store, &setting(store, destination, lane)?)
    }

    /// Replaces that of a lane.
    pub fn save(&self, store: &dyn StoredState, destination: &str, lane: u32) -> Result<(), StoreError> {
        let tx = store.begin_write("recording what a ledger may forget")?;
        save(store, &setting(store, destination, lane)?, self)?;
        tx.commit()
    }
}

fn setting(store: &dyn StoredState, destination: &str, lane: u32) -> Result<String, StoreError> {
    Ok(meta::ledger_horizon(&state_name(store, destination)?, lane))
}

fn highest(one: SettledPositions, other: SettledPositions) -> SettledPositions {
    SettledPositions { lane: one.lane.max(other.lane), all: one.all.max(other.all) }
}
