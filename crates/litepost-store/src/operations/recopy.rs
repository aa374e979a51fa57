//! Moves a replica's cursor past its backlog, so that the log can be pruned. The replica notices the gap, and copies its tables again.
//!
//! Invariant: the replica stays as late as it was. It keeps a pending event, its error, and the time of its oldest change.

use litepost_core::{Millis, Seq};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::epoch::move_cursor_to;
use super::{Operator, cursors};
use crate::StoreError;
use crate::meta;
use crate::snapshot::{Cursor, Snapshot};

/// The record of a backlog that was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecopyRecord {
    /// The event that stays pending until the replica has caught up.
    pub marker: Seq,
    /// When the oldest dropped event was written.
    pub since: Millis,
}

impl RecopyRecord {
    /// Reads the record of a replica's dropped backlog, unless its lane has caught up since.
    pub(crate) fn read_pending(snapshot: &dyn Snapshot, lane: &Cursor) -> Result<Option<Self>, StoreError> {
        let setting = snapshot.stored().setting(&meta::replica_recopy(&lane.destination))?;
        let record = setting.and_then(|text| serde_json::from_str::<Self>(&text).ok());
        Ok(record.filter(|record| lane.acked < record.marker))
    }
}

impl Operator {
    /// Drops the pending events of the replica `destination` before `marker`, so that it copies its tables again. The
    /// event at `marker` stays pending until it has caught up. The oldest dropped event was written at `since`.
    pub fn drop_backlog(&mut self, destination: &str, marker: Seq, since: Millis) -> Result<(), StoreError> {
        self.with_exclusive_lanes_of("drop-backlog", Some(destination), |tx| {
            let last_dropped_seq = Seq(marker.0 - 1);
            let record = json!(RecopyRecord { marker, since });
            let lanes = cursors::read_valid_lanes(&*tx, Some(destination))?;

            for mut lane in lanes.into_iter().filter(|lane| lane.furthest() < last_dropped_seq) {
                // The events were not delivered, so they count like those that are not for this destination.
                lane.counters.unrouted += last_dropped_seq.0 - lane.furthest().0;
                move_cursor_to(tx, lane, last_dropped_seq)?;

                tx.write(|tx| {
                    tx.stored().save_setting(&meta::replica_recopy(destination), &record.to_string())?;
                    // The per-topic counters must agree with the moved cursor.
                    tx.rebase_tallies(destination)
                })?;
            }
            Ok(((), record))
        })
    }
}
