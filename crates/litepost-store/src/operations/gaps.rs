//! Lets a destination continue after a gap in the log.
//!
//! Invariant: the log is scanned without the write lock. That is safe because a missing position is never filled.

use litepost_core::Seq;
use serde_json::json;

use super::cursors::{head, settled_up_to};
use super::{Operator, refused};
use crate::snapshot::Snapshot;
use crate::{StoreError, clock};

impl Operator {
    /// Accepts that the events missing from the log are lost, so that delivery continues. Returns the ranges, inclusive.
    pub fn accept_holes(&mut self, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
        let (found, scanned_after, scanned_to) = self.read(|snapshot| {
            snapshot.split(destination)?;
            let after = log_needed_after(snapshot, destination)?;
            Ok((snapshot.gaps(after)?, after, head(snapshot)?))
        })?;
        self.with_exclusive_lanes("accept holes", destination, |tx| {
            let after = log_needed_after(&*tx, destination)?;
            let holes = if after < scanned_after {
                // The destination was rewound in the meantime.
                tx.gaps(after)?
            } else {
                let ahead = found.iter().filter(|gap| gap.1 > after).map(|gap| (gap.0.max(after.next()), gap.1));
                ahead.chain(tx.gaps(scanned_to.max(after))?).collect()
            };
            if holes.is_empty() {
                return Err(refused(
                    format!("{destination} is not stalled at a gap in the log"),
                    "run `litepost status` to see the destination's state",
                ));
            }
            tx.write(|tx| {
                holes.iter().try_for_each(|gap| tx.accept_gap(gap.0, gap.1, &self.attribution, clock::wall()))
            })?;
            let detail = json!({ "holes": holes });
            Ok((holes, detail))
        })
    }
}

/// The position after which a relay needs every event of the log.
pub(super) fn log_needed_after(snapshot: &dyn Snapshot, destination: &str) -> Result<Seq, StoreError> {
    Ok(settled_up_to(snapshot, destination)?.max(snapshot.aside_upto()?))
}
