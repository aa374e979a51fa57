//! Appends the replays of a held group to the log, and then its held events again.
//!
//! The copies are addressed to the one destination, which passes over their originals. Invariant: the whole group moves in one
//! transaction that has locked the log, so no new event can come between.

use litepost_core::Seq;

use super::groups::lane_and_group_of;
use super::{InOrderReplayRequest, append, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::DeadSummary;
use crate::operations::chunks::TransactionBudget;
use crate::operations::operator::OperationTx;
use crate::operations::replay::{ReplayAppender, read_unresolved_letter};
use crate::operations::{ReplayedDeadLetter, cursors, refused};
use crate::remedy::Remedy;
use crate::snapshot::Snapshot;

/// The most dead letters and held events in the transaction, which SQLite's producers wait for.
const EVENTS_MAX: usize = 10_000;
/// The same in bytes of payload and headers.
const BYTES_MAX: i64 = 256 << 20;

/// Replays `letters` before the held events, and ends the hold.
pub(super) fn run(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    held: &BlockedGroupInLane,
    letters: &[DeadSummary],
    appender: &mut ReplayAppender,
    chunk: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    let destination = request.destination;
    let room = EVENTS_MAX.checked_sub(letters.len()).ok_or_else(|| too_large(held))?;
    tx.write(|tx| tx.lock_log())?;
    let events = held_events(&*tx, destination, held, room)?;
    let mut total: i64 = events.iter().map(|(_, bytes)| bytes).sum();
    for letter in letters {
        total += read_unresolved_letter(&*tx, letter.dead_id)?.1;
    }
    if total > BYTES_MAX {
        return Err(too_large(held));
    }
    let replayed = append(tx, request, letters, appender, chunk)?;
    for (seq, bytes) in events {
        let copy = appender.append_copy(tx, destination, seq, bytes)?;
        chunk.add(1, bytes);
        tx.write(|tx| {
            if tx.is_skipped(destination, seq)? {
                tx.mark_skipped(destination, copy)?;
            }
            tx.mark_replaced(destination, seq)
        })?;
    }
    tx.write(|tx| {
        // The lane counts a replaced event like one for another destination.
        let mut lane = cursors::read_lane(tx, destination, held.lane)?;
        lane.counters.unrouted += held.row.waiting;
        tx.save_cursor(&lane)?;
        tx.delete_keys(&KeyFilter::of(destination).in_lane(held.lane).in_line(&held.line))
    })?;
    Ok(replayed.into_iter().map(|replay| ReplayedDeadLetter { waits: false, ..replay }).collect())
}

/// The positions and sizes of the group's pending events, including those that the lane has not read. Fails above `limit`.
fn held_events(
    snapshot: &dyn Snapshot,
    destination: &str,
    held: &BlockedGroupInLane,
    limit: usize,
) -> Result<Vec<(Seq, i64)>, StoreError> {
    if usize::try_from(held.row.waiting).is_ok_and(|waiting| waiting > limit) {
        return Err(too_large(held));
    }
    let (split, routing) = (snapshot.split(destination)?, snapshot.routing(destination, held.lane)?);
    let (lane, decisions) = (cursors::read_lane(snapshot, destination, held.lane)?, snapshot.decisions(destination)?);
    let (mut events, mut read, head) = (Vec::new(), 0, cursors::head(snapshot)?);
    for seq in snapshot.positions(destination, &scope_of(&held.line), held.row.first.prev(), head, u32::MAX)? {
        let Some(event) = snapshot.envelope(seq)? else { continue };
        let is_read = cursors::has_passed(&lane, seq);
        if lane_and_group_of(&event, &split) != (held.lane, held.line.clone())
            || routing.as_ref().is_some_and(|routing| !routing.takes(&event))
            || decisions.replayed.contains(&seq)
            || (is_read && decisions.buried.contains(&seq))
        {
            continue;
        }
        if !is_read && routing.is_none() {
            let message = format!("it is not recorded whether {destination} takes event {seq}");
            return Err(refused(message, "run the relay until it has read that event, then try again"));
        }
        if events.len() == limit {
            return Err(too_large(held));
        }
        let payload = snapshot.event_body(seq, 0)?.map_or(0, |body| body.event.payload_bytes);
        let headers = event.headers.as_ref().map_or(0, |headers| i64::try_from(headers.len()).unwrap_or(0));
        events.push((seq, payload + headers));
        read += i64::from(is_read);
    }
    if read != held.row.waiting {
        let message = format!("{} holds {} events, but {read} of them are stored", held.line, held.row.waiting);
        return Err(refused(message, "run `litepost verify`"));
    }
    Ok(events)
}

fn too_large(held: &BlockedGroupInLane) -> StoreError {
    let (line, mebibytes) = (&held.line, BYTES_MAX >> 20);
    let message =
        format!("{line} would have to be appended again, and has over {EVENTS_MAX} events or {mebibytes} MiB");
    refused(message, Remedy::ReplayOutOfOrder.hint())
}
