//! The pauses that were set for all files of a pattern or a `db_dir`, which a new file inherits.
//!
//! Each file has a mark for such a pause. A file that is resumed on its own keeps the mark, so any one file shows
//! whether the others need to be searched. Invariant: a pause that was set for one file has no mark, and never spreads.

use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::{OperationScope, Operator, PauseRecord, cursors};
use crate::admin::AdminTx;
use crate::lineage::{read_json_setting, save_json_setting, state_name};
use crate::{Snapshot, StoreError, StoredState, meta};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PauseMark {
    kind: String,
    name: String,
    /// Tells the pause from a later one of this file alone.
    paused_at: i64,
}

impl PauseMark {
    fn of(pause: &PauseRecord) -> Self {
        Self { kind: pause.kind.clone(), name: pause.name.clone(), paused_at: pause.paused_at.0 }
    }

    fn is_for(&self, kind: &str, name: &str) -> bool {
        self.kind == kind && self.name == name
    }
}

/// What one file shows of the pauses of all files.
#[derive(Debug)]
pub enum SharedPauses {
    /// The file is new to the destination, so it shows nothing.
    Unknown,
    /// There are none.
    None,
    /// These are in force here. Those that were resumed here may still be in force in other files.
    Some(Vec<PauseRecord>),
}

/// Reads the destination's shared pauses in one file.
pub fn read_shared_pauses(snapshot: &dyn Snapshot, destination: &str) -> Result<SharedPauses, StoreError> {
    let marks = read_marks(snapshot.stored(), destination)?;
    if marks.is_empty() {
        let is_registered = !cursors::read_lanes(snapshot, Some(destination))?.is_empty();
        return Ok(if is_registered { SharedPauses::None } else { SharedPauses::Unknown });
    }

    let mut pauses = snapshot.pauses()?;
    pauses.retain(|pause| pause.destination == destination && marks.contains(&PauseMark::of(pause)));
    Ok(SharedPauses::Some(pauses))
}

fn read_marks(store: &dyn StoredState, destination: &str) -> Result<Vec<PauseMark>, StoreError> {
    read_json_setting(store, &meta::shared_pauses(&state_name(store, destination)?))
}

fn save_marks(store: &dyn StoredState, destination: &str, marks: &[PauseMark]) -> Result<(), StoreError> {
    let name = meta::shared_pauses(&state_name(store, destination)?);
    if marks.is_empty() { store.delete_setting(&name) } else { save_json_setting(store, &name, &marks) }
}

/// Marks `pause` as one of all files.
pub(super) fn mark(tx: &dyn AdminTx, pause: &PauseRecord) -> Result<(), StoreError> {
    let mut marks = read_marks(tx.stored(), &pause.destination)?;
    marks.retain(|mark| !mark.is_for(&pause.kind, &pause.name));
    marks.push(PauseMark::of(pause));
    save_marks(tx.stored(), &pause.destination, &marks)
}

/// Deletes the mark of a pause, if it has one.
pub(super) fn unmark(tx: &dyn AdminTx, destination: &str, scope: &OperationScope) -> Result<(), StoreError> {
    let mut marks = read_marks(tx.stored(), destination)?;
    marks.retain(|mark| !mark.is_for(scope.kind(), scope.name()));
    save_marks(tx.stored(), destination, &marks)
}

impl Operator {
    /// Copies another file's shared pause into this one, which has no lanes for the destination yet. Returns false if
    /// this file has had that pause already.
    pub fn inherit_pause(&mut self, pause: &PauseRecord) -> Result<bool, StoreError> {
        self.with_exclusive_lanes_of("pause", Some(&pause.destination), |tx| {
            let marks = read_marks(tx.stored(), &pause.destination)?;
            if marks.iter().any(|mark| mark.is_for(&pause.kind, &pause.name)) {
                return Ok((false, Json::Null));
            }

            tx.write(|tx| tx.save_pause(pause).and_then(|()| mark(tx, pause)))?;
            Ok((true, json!({ "scope": pause.kind, "name": pause.name, "new": true, "inherited": true })))
        })
    }
}
