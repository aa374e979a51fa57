//! Lets a destination continue after a gap in the log.
//!
//! Invariant: the log is scanned without the write lock. That is safe because a missing position is never filled.

use litepost_core::{Seq, hint};
use serde_json::json;

use super::cursors::{head, settled_up_to};
use super::{Operator, refused};
use crate::snapshot::Snapshot;
use crate::{StoreError, clock};

impl Operator {
    /// Accepts that the events missing from the log are lost, so that delivery continues. Returns the ranges, inclusive.
    pub fn accept_holes(&mut self, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
        // The log can be scanned without the write lock, because a missing position is never filled.
        let (scanned_gaps, scan_start, scan_end) = self.read(|snapshot| {
            // This fails if the destination is not registered.
            snapshot.split(destination)?;
            let scan_start = log_needed_after(snapshot, destination)?;
            Ok((snapshot.gaps(scan_start)?, scan_start, head(snapshot)?))
        })?;

        self.with_exclusive_lanes("accept holes", destination, |tx| {
            let needed_after_seq = log_needed_after(&*tx, destination)?;
            let gaps = if needed_after_seq < scan_start {
                // The destination was rewound in the meantime.
                tx.gaps(needed_after_seq)?
            } else {
                let remaining_gaps = scanned_gaps
                    .iter()
                    .filter(|&&(_, end)| end > needed_after_seq)
                    .map(|&(start, end)| (start.max(needed_after_seq.next()), end));
                let newer_gaps = tx.gaps(scan_end.max(needed_after_seq))?;
                remaining_gaps.chain(newer_gaps).collect()
            };
            if gaps.is_empty() {
                return Err(refused(
                    format!("{destination} is not stalled at a gap in the log"),
                    hint!("run `litepost status` to see the destination's state"),
                ));
            }

            tx.write(|tx| {
                gaps.iter().try_for_each(|&(start, end)| tx.accept_gap(start, end, &self.attribution, clock::wall()))
            })?;
            let audit_detail = json!({ "holes": gaps });
            Ok((gaps, audit_detail))
        })
    }
}

/// The position after which a relay needs every event of the log. Earlier events are settled, or were set aside in
/// another table if they are still needed.
pub(super) fn log_needed_after(snapshot: &dyn Snapshot, destination: &str) -> Result<Seq, StoreError> {
    Ok(settled_up_to(snapshot, destination)?.max(snapshot.aside_upto()?))
}
