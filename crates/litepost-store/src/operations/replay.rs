//! Replays a dead letter as a new event at the end of the log.
//!
//! The new event has the id, body and key of the old one and is addressed to the one destination that missed it. It
//! keeps a `deliver_after` that is still ahead. Ordering, crash
//! safety and ledgers therefore need no special case. Invariant: the event and the dead letter change in one transaction.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, OrderingGroup, Seq, hint};
use serde::Serialize;

use super::cursors::head;
use super::operator::OperationTx;
use super::refused;
use crate::admin::KeyFilter;
use crate::dead::DeadSummary;
use crate::snapshot::Snapshot;
use crate::{StoreError, StoredValue, clock};

/// A dead letter that is delivered again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplayedDeadLetter {
    /// The dead letter's id.
    pub dead_id: i64,
    /// Its destination.
    pub destination: String,
    /// The event's id, which it keeps.
    pub id: String,
    /// Its old position in the log.
    pub seq: Seq,
    /// Its new position; the old one if it was put back into its ordering group.
    pub replayed_as: Seq,
    /// Whether its key is paused or held, so that it waits until an operator resumes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
}

impl ReplayedDeadLetter {
    pub(super) fn new(letter: &DeadSummary, replayed_as: Seq) -> Self {
        let destination = letter.destination.clone();
        let id = letter.id.clone();
        Self { dead_id: letter.dead_id, destination, id, seq: letter.seq, replayed_as, waits: false }
    }
}

/// What an edited replay changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewBody {
    /// Text or bytes; `None` keeps the payload.
    pub payload: Option<StoredValue>,
    /// A JSON object as text; `Some(None)` removes the headers, `None` keeps them.
    pub headers: Option<Option<String>>,
}

/// A dead letter and its size. Fails unless it exists and is neither replayed nor discarded.
pub(super) fn read_unresolved_letter(snapshot: &dyn Snapshot, dead_id: i64) -> Result<(DeadSummary, i64), StoreError> {
    let Some((letter, bytes)) = snapshot.dead_summary(dead_id)? else { return Err(unknown_letter_error(dead_id)) };

    if let Some(seq) = letter.replayed_as {
        return Err(refused(
            format!("dead letter {dead_id} was already replayed as event {seq}"),
            hint!("if the replay also failed, find its new dead letter with `litepost dead list`"),
        ));
    }
    if letter.discarded_at.is_some() {
        return Err(refused(format!("dead letter {dead_id} was discarded"), "enqueue a new event instead"));
    }
    Ok((letter, bytes))
}

pub(super) fn unknown_letter_error(dead_id: i64) -> StoreError {
    refused(format!("there is no dead letter {dead_id}"), hint!("run `litepost dead list` to see the dead letters"))
}

pub(super) fn unregistered_destination_error(letter: &DeadSummary) -> StoreError {
    refused(
        format!("destination {} of dead letter {} is no longer registered", letter.destination, letter.dead_id),
        "start the relay once to register that destination, or export the dead letter and enqueue its event again",
    )
}

/// Builds a stand-in for the replay of `letter` at `seq`, with only the fields that decide its lane and ordering group.
pub(super) fn replay_envelope(letter: &DeadSummary, seq: Seq) -> Event {
    let mut event = Event::new(seq, "", &letter.topic, "");
    event.key = letter.key.as_deref().map(Into::into);
    event
}

fn outbox_full_error(action: &str) -> StoreError {
    refused(
        format!("cannot {action}: the outbox is full"),
        "wait for the backlog to drain, skip unwanted events, or raise max_pending",
    )
}

/// Appends replays to the log. In a dry run, it predicts their positions.
#[derive(Default)]
pub(super) struct ReplayAppender(Option<PredictedLog>);

/// The log as it would be after the replays so far.
struct PredictedLog {
    newest_seq: Seq,
    /// The last position that `max_pending` allows.
    last_allowed_seq: Seq,
    free_bytes: i64,
}

impl ReplayAppender {
    /// Appends the replay of `letter` to the log, or predicts its position in a dry run. `bytes` is the size of the
    /// payload and headers.
    pub(super) fn append(
        &mut self,
        tx: OperationTx<'_>,
        letter: &DeadSummary,
        bytes: i64,
        body: &NewBody,
    ) -> Result<ReplayedDeadLetter, StoreError> {
        // Nobody would deliver or miss a replay for an unknown destination.
        let lane_assignment = tx.split(&letter.destination).map_err(|error| match error {
            StoreError::UnknownDestination { .. } => unregistered_destination_error(letter),
            other_error => other_error,
        })?;

        let replay_seq = match tx.writer() {
            Some(tx) => tx.append_replay(letter.dead_id, body, clock::wall())?,
            None => self.predict_append(&*tx, bytes)?,
        };
        let Some(replay_seq) = replay_seq else {
            return Err(outbox_full_error(&format!("replay dead letter {}", letter.dead_id)));
        };

        // The report says whether the replay must wait because its ordering group (`line`) is held.
        let event = replay_envelope(letter, replay_seq);
        let group = OrderingGroup::of(&event, lane_assignment.ordering);
        let group_filter = KeyFilter::of(&letter.destination).in_lane(lane_assignment.lane_of(&event)).in_line(&group);
        let is_group_held = tx.key_totals(&group_filter.in_state(BlockedState::Held))?.keys > 0;
        Ok(ReplayedDeadLetter { waits: is_group_held, ..ReplayedDeadLetter::new(letter, replay_seq) })
    }

    /// Appends a stored event again for one destination, and returns the position of the copy.
    pub(super) fn append_copy(
        &mut self,
        tx: OperationTx<'_>,
        destination: &str,
        seq: Seq,
        bytes: i64,
    ) -> Result<Seq, StoreError> {
        let copy_seq = match tx.writer() {
            Some(tx) => tx.append_copy(destination, seq)?,
            None => self.predict_append(&*tx, bytes)?,
        };
        copy_seq.ok_or_else(|| outbox_full_error(&format!("append the held event {seq} after the replay")))
    }

    /// Simulates an append for a dry run. Returns the new position, or `None` if the outbox would be full.
    fn predict_append(&mut self, snapshot: &dyn Snapshot, bytes: i64) -> Result<Option<Seq>, StoreError> {
        let Self(predicted_log) = self;
        let log = if let Some(log) = predicted_log {
            log
        } else {
            let slowest_cursor = snapshot.cursors()?.iter().map(|lane| lane.acked.0).min().unwrap_or(0);
            let newest_seq = head(snapshot)?;
            let max_pending = snapshot.max_pending()?;
            predicted_log.insert(PredictedLog {
                newest_seq,
                last_allowed_seq: Seq(max_pending.map_or(i64::MAX, |limit| slowest_cursor.saturating_add(limit))),
                free_bytes: snapshot.free_bytes()?.unwrap_or(i64::MAX),
            })
        };
        if log.newest_seq >= log.last_allowed_seq || log.free_bytes <= 0 {
            return Ok(None);
        }

        log.newest_seq = log.newest_seq.next();
        log.free_bytes -= bytes;
        Ok(Some(log.newest_seq))
    }
}
