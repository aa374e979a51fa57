//! Appends the replays of a held group to the log, and then its held events again.
//!
//! The copies are addressed to the one destination, which passes over their originals. Invariant: the whole group moves in one
//! transaction that has locked the log, so no new event can come between.

use litepost_core::Seq;

use super::groups::lane_and_group_of;
use super::{InOrderReplayRequest, append_replays, scope_of};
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

/// Appends the replays of `letters` to the log, then copies of the group's held events, and ends the hold.
pub(super) fn requeue_group(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    held_group: &BlockedGroupInLane,
    letters: &[DeadSummary],
    appender: &mut ReplayAppender,
    budget: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    let destination = request.destination;
    let max_held_events = EVENTS_MAX.checked_sub(letters.len()).ok_or_else(|| too_large_error(held_group))?;

    // A new event of the group must not be appended before the copies.
    tx.write(|tx| tx.lock_log())?;
    let held_events = list_held_events(&*tx, destination, held_group, max_held_events)?;

    let mut total_bytes: i64 = held_events.iter().map(|(_, bytes)| bytes).sum();
    for letter in letters {
        let (_, bytes) = read_unresolved_letter(&*tx, letter.dead_id)?;
        total_bytes += bytes;
    }
    if total_bytes > BYTES_MAX {
        return Err(too_large_error(held_group));
    }

    let replays = append_replays(tx, request, letters, appender, budget)?;
    for (original_seq, bytes) in held_events {
        let copy_seq = appender.append_copy(tx, destination, original_seq, bytes)?;
        budget.add_rows(1);
        budget.add_bytes(bytes);
        tx.write(|tx| {
            if tx.is_skipped(destination, original_seq)? {
                tx.mark_skipped(destination, copy_seq)?;
            }
            tx.mark_replaced(destination, original_seq)
        })?;
    }

    tx.write(|tx| {
        // The lane counts a replaced event like one for another destination.
        let mut cursor = cursors::read_lane(tx, destination, held_group.lane)?;
        cursor.counters.unrouted += held_group.row.waiting;
        tx.save_cursor(&cursor)?;

        // Deleting the group's row ends the hold, so no replay waits for an operator.
        let group = &held_group.line;
        tx.delete_keys(&KeyFilter::of(destination).in_lane(held_group.lane).in_line(group))
    })?;
    Ok(replays.into_iter().map(|replay| ReplayedDeadLetter { waits: false, ..replay }).collect())
}

/// Lists the positions and sizes of the group's pending events, including those that the lane has not read. Fails if
/// there are more than `max_events`.
fn list_held_events(
    snapshot: &dyn Snapshot,
    destination: &str,
    held_group: &BlockedGroupInLane,
    max_events: usize,
) -> Result<Vec<(Seq, i64)>, StoreError> {
    let BlockedGroupInLane { lane, line: group, row } = held_group;
    if usize::try_from(row.waiting).is_ok_and(|held_count| held_count > max_events) {
        return Err(too_large_error(held_group));
    }

    let assignment = snapshot.split(destination)?;
    let routing_filter = snapshot.routing(destination, *lane)?;
    let cursor = cursors::read_lane(snapshot, destination, *lane)?;
    let decisions = snapshot.decisions(destination)?;
    let settled_seqs = &decisions.buried;
    let replaced_seqs = &decisions.replayed;
    let log_head = cursors::head(snapshot)?;

    let mut events = Vec::new();
    let mut read_count = 0;
    let no_limit = u32::MAX;
    for seq in snapshot.positions(destination, &scope_of(group), row.first.prev(), log_head, no_limit)? {
        let Some(event) = snapshot.envelope(seq)? else { continue };
        let is_read = cursors::has_passed(&cursor, seq);
        let is_in_group = lane_and_group_of(&event, &assignment) == (*lane, group.clone())
            && routing_filter.as_ref().is_none_or(|filter| filter.takes(&event));
        if !is_in_group || replaced_seqs.contains(&seq) || (is_read && settled_seqs.contains(&seq)) {
            continue;
        }

        if !is_read && routing_filter.is_none() {
            let message = format!("it is not recorded whether {destination} takes event {seq}");
            return Err(refused(message, "run the relay until it has read that event, then try again"));
        }
        if events.len() == max_events {
            return Err(too_large_error(held_group));
        }

        let payload_bytes_to_read = 0;
        let payload_bytes = snapshot.event_body(seq, payload_bytes_to_read)?.map_or(0, |body| body.event.payload_bytes);
        let header_bytes = event.headers.as_ref().map_or(0, |headers| i64::try_from(headers.len()).unwrap_or(0));
        events.push((seq, payload_bytes + header_bytes));
        read_count += i64::from(is_read);
    }

    // The group's row counts only the events that the lane has read.
    if read_count != row.waiting {
        let message = format!("{} holds {} events, but {read_count} of them are stored", group, row.waiting);
        return Err(refused(message, "run `litepost verify`"));
    }
    Ok(events)
}

/// The refusal to requeue an ordering group that exceeds the limits of one transaction.
fn too_large_error(held_group: &BlockedGroupInLane) -> StoreError {
    let group = &held_group.line;
    let mebibytes = BYTES_MAX >> 20;
    let message =
        format!("{group} would have to be appended again, and has over {EVENTS_MAX} events or {mebibytes} MiB");
    refused(message, Remedy::ReplayOutOfOrder.hint())
}
