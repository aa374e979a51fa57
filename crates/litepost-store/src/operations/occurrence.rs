//! Appends an occurrence of a recurring event, for a relay or for an operator.
//!
//! Invariant: the database decides whether it has room. A dry run therefore appends, and rolls back.

use litepost_core::{Millis, Seq, hint};
use serde::Serialize;
use serde_json::json;

use super::operator::commit;
use super::{Operator, refused};
use crate::admin::{AdminTx, CommitOrder, RelayEvent};
use crate::{StoreError, clock};

const ACTION: &str = "run recurring";

/// The event of one occurrence. Its JSON is a preview, without the payload, which may contain a variable's value.
#[derive(Clone, Debug, Default, Serialize)]
#[allow(missing_docs, reason = "the other fields are the event's columns")]
pub struct RecurringOccurrence {
    /// The name of the recurring event, which is also the key.
    pub name: String,
    #[serde(skip)]
    pub id: String,
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip)]
    pub payload: String,
    /// The value of the header `occurrence`.
    #[serde(rename = "occurrence")]
    pub time: String,
}

impl RecurringOccurrence {
    /// Fails on a copy of an outbox, where no occurrence may be enqueued.
    pub fn require_original(tx: &dyn AdminTx) -> Result<(), StoreError> {
        if tx.is_copy() { Err(refused("the outbox is a copy", hint!("see `litepost adopt`"))) } else { Ok(()) }
    }

    /// Appends this occurrence to the log, and returns its position. Fails if the outbox is full.
    pub fn append(&self, tx: &dyn AdminTx, now: Millis) -> Result<Seq, StoreError> {
        let Self { name, id, topic, kind, payload, time } = self;
        let headers = &json!({ "occurrence": time }).to_string();
        tx.append_event(RelayEvent { id, topic, key: name, kind, payload, headers }, now)?.ok_or_else(|| {
            refused("the outbox is full", "deliver the pending events, or raise max_pending or max_pending_bytes")
        })
    }
}

impl Operator {
    /// Enqueues an extra occurrence of a recurring event, and leaves its schedule alone. Returns its position, except
    /// in a dry run. Fails on a copy of an outbox.
    pub fn run_recurring(&mut self, occurrence: &RecurringOccurrence) -> Result<Option<Seq>, StoreError> {
        let tx = self.begin_write(ACTION, CommitOrder::DurableFirst)?;
        RecurringOccurrence::require_original(&*tx)?;
        let seq = occurrence.append(&*tx, clock::wall())?;

        // A dry run rolls back. It has appended only to learn whether the outbox has room.
        if self.dry_run {
            return Ok(None);
        }

        let no_destination = None;
        tx.audit(
            &self.attribution,
            ACTION,
            no_destination,
            &json!({ "name": occurrence.name, "id": occurrence.id, "seq": seq }),
        )?;
        commit(tx, ACTION).map(|()| Some(seq))
    }
}
