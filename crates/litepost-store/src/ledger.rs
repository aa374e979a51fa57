//! What an outbox expects to find in the ledger of one destination.

use litepost_core::Seq;

use crate::lanes::FormerSplit;
use crate::snapshot::Cursor;
use crate::{Snapshot, StoreError};

/// The present and earlier lanes of a destination.
#[derive(Clone, Debug)]
pub struct LaneHistory {
    cursors: Vec<Cursor>,
    former: Vec<FormerSplit>,
}

impl LaneHistory {
    /// Reads the history; it is empty for a destination that was never registered.
    pub fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let mut cursors = snapshot.cursors()?;
        cursors.retain(|cursor| cursor.destination == destination);
        Ok(Self { cursors, former: snapshot.former_splits(destination)? })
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

    /// The generations whose ledger rows a rewind has invalidated.
    pub fn forgotten_splits(&self) -> Vec<i64> {
        self.former.iter().filter(|former| !former.counts).map(|former| former.generation).collect()
    }
}
