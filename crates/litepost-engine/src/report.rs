//! The result of a run, which the command line turns into messages and an exit status.

use std::path::PathBuf;

use litepost_core::Seq;
use litepost_core::pipeline::DeliveryCounters;
use litepost_store::LaneError;
use litepost_store::stored_error::serialize_lane_error;
use serde::Serialize;

/// How a lane's run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum DrainOutcome {
    /// Every event that was due is delivered or dead-lettered.
    Everything,
    /// The lane was stopped before it had finished.
    Stopped,
    /// Events wait in blocked keys for their next attempt.
    Blocked {
        /// The number of blocked keys.
        lines: usize,
    },
    /// The destination cannot be used.
    Unavailable {
        /// The destination's error.
        #[serde(serialize_with = "serialize_lane_error")]
        error: LaneError,
    },
    /// The log has a gap.
    Stalled {
        /// The missing position.
        expected: Seq,
        /// The position found instead.
        found: Seq,
    },
    /// Another relay delivers this lane.
    HeldElsewhere {
        /// That relay's description of itself.
        by: String,
    },
    /// An operator has paused the destination.
    Paused,
    /// The outbox file could not be read or written.
    Failed {
        /// Why.
        #[serde(serialize_with = "serialize_lane_error")]
        error: LaneError,
    },
}

/// One lane's run.
#[derive(Clone, Debug, Serialize)]
pub struct LaneReport {
    /// The destination's full name.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// How it ended.
    #[serde(flatten)]
    pub drained: DrainOutcome,
    /// Confirmed by the destination in this run.
    pub delivered: i64,
    /// Moved to the dead letters in this run, whatever the reason.
    pub dead: i64,
    /// The number of keys that were blocked at the end.
    pub blocked_lines: usize,
    /// How often this relay took over an expired lease of the lane, or lost its own.
    pub takeovers: u32,
    /// The number of events that the lane has left out.
    #[serde(skip)]
    pub left_out: usize,
    /// The lane's file, if it belongs to a pattern or a `db_dir`.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// The statements that a drain has left, because they wait for an earlier table. The first lane counts for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_for_next_run: Option<i64>,
}

impl LaneReport {
    pub(crate) fn new(destination: &str, lane: u32) -> Self {
        Self {
            destination: destination.to_owned(),
            lane,
            drained: DrainOutcome::Stopped,
            delivered: 0,
            dead: 0,
            blocked_lines: 0,
            takeovers: 0,
            left_out: 0,
            file: None,
            left_for_next_run: None,
        }
    }

    /// Merges the report of a later restart of the lane in the same run.
    pub fn goes_on(&mut self, later: Self) {
        let (delivered, dead, takeovers) = (self.delivered, self.dead, self.takeovers);
        *self = later;
        self.delivered += delivered;
        self.dead += dead;
        self.takeovers += takeovers;
    }

    pub(crate) fn add(&mut self, totals: DeliveryCounters, blocked_lines: usize) {
        self.delivered += totals.delivered;
        self.dead += totals.dead + totals.expired + totals.skipped;
        self.blocked_lines = blocked_lines;
    }
}

/// A whole run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunReport {
    /// One per lane, in the order of the configuration.
    pub lanes: Vec<LaneReport>,
}

impl RunReport {
    /// Whether every lane delivered everything that was due.
    #[must_use]
    pub fn drained_everything(&self) -> bool {
        self.lanes.iter().all(|lane| lane.drained == DrainOutcome::Everything)
    }

    /// Events confirmed in this run.
    #[must_use]
    pub fn delivered(&self) -> i64 {
        self.lanes.iter().map(|lane| lane.delivered).sum()
    }
}
