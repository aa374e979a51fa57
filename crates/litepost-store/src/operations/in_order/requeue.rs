//! Appends the replays of an ordering group to the log, and then its pending events again.
//!
//! The copies are addressed to the one destination, which passes over their originals. Invariant: the whole group moves in one
//! transaction that has locked the log, so no new event can come between.

use std::collections::HashMap;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{Seq, hint};

use super::groups::{count_unresolved, is_unresolved, lane_and_group_of};
use super::{InOrderReplayRequest, append_replays, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::DeadSummary;
use crate::lanes::DestinationFilter;
use crate::operations::chunks::TransactionBudget;
use crate::operations::operator::OperationTx;
use crate::operations::replay::{ReplayAppender, read_unresolved_letter};
use crate::operations::{ReplayedDeadLetter, cursors, refused};
use crate::snapshot::Snapshot;

/// The most dead letters and held events in the transaction, which SQLite's producers wait for.
const EVENTS_MAX: usize = 10_000;
/// The same in bytes of payload and headers.
const BYTES_MAX: i64 = 256 << 20;

/// A pending event of a held group.
#[derive(Clone, Copy)]
struct HeldEvent {
    seq: Seq,
    /// The size of its payload and headers.
    bytes: i64,
}

/// An ordering group whose pending events are to follow its replays.
pub(super) struct PendingGroup<'a> {
    pub(super) blocked_group: &'a BlockedGroupInLane,
    /// Its pending positions, if the caller has searched the log already.
    pub(super) known_seqs: Option<Vec<Seq>>,
    pub(super) decisions: &'a OperatorDecisions,
    /// Used if the lane has recorded no filter.
    pub(super) fallback_filter: Option<&'a DestinationFilter>,
}

/// Appends the replays of `letters` to the log, then copies of the group's pending events, and ends any hold. The replay
/// of a resolved dead letter is one of the pending events, and its copy takes the place of that dead letter.
///
/// Returns `None`, and changes nothing, if that is too much for one transaction.
pub(super) fn requeue_group(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    pending_group: PendingGroup<'_>,
    letters: &[DeadSummary],
    appender: &mut ReplayAppender,
    budget: &mut TransactionBudget,
) -> Result<Option<Vec<ReplayedDeadLetter>>, StoreError> {
    let destination = request.destination;
    let held_group = pending_group.blocked_group;
    let Some(max_held_events) = EVENTS_MAX.checked_sub(count_unresolved(letters)) else { return Ok(None) };

    // A new event of the group must not be appended before the copies.
    tx.write(|tx| tx.lock_log())?;
    if pending_group.known_seqs.is_none() {
        budget.add_scan(held_group.row.first, cursors::head(&*tx)?);
    }
    let Some(mut held_events) = list_held_events(&*tx, destination, pending_group, max_held_events)? else {
        return Ok(None);
    };

    let mut total_bytes: i64 = held_events.iter().map(|event| event.bytes).sum();
    for letter in letters.iter().filter(|letter| is_unresolved(letter)) {
        let (_, bytes) = read_unresolved_letter(&*tx, letter.dead_id)?;
        total_bytes += bytes;
    }
    if total_bytes > BYTES_MAX {
        return Ok(None);
    }

    let waiting_replays = take_waiting_replays(&mut held_events, letters)?;
    let mut held_events = held_events.into_iter().peekable();
    let mut replays = Vec::new();
    for letter in letters {
        // After a rewind, events from before the dead letter may be held too.
        while let Some(earlier_event) = held_events.next_if(|event| event.seq < letter.seq) {
            replace_with_copy(tx, destination, earlier_event, appender, budget)?;
        }

        let Some(&waiting_replay) = waiting_replays.get(&letter.dead_id) else {
            replays.extend(append_replays(tx, request, std::slice::from_ref(letter), appender, budget)?);
            continue;
        };
        let copy_seq = replace_with_copy(tx, destination, waiting_replay, appender, budget)?;
        replays.push(ReplayedDeadLetter::new(letter, copy_seq));
    }
    for event in held_events {
        replace_with_copy(tx, destination, event, appender, budget)?;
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
    Ok(Some(replays.into_iter().map(|replay| ReplayedDeadLetter { waits: false, ..replay }).collect()))
}

/// Removes the replays of the resolved `letters` from `held_events`, and returns them by the ids of their dead letters.
fn take_waiting_replays(
    held_events: &mut Vec<HeldEvent>,
    letters: &[DeadSummary],
) -> Result<HashMap<i64, HeldEvent>, StoreError> {
    let mut waiting_replays = HashMap::new();
    for letter in letters {
        let Some(replay_seq) = letter.replayed_as else { continue };
        let Ok(index) = held_events.binary_search_by_key(&replay_seq, |event| event.seq) else {
            return Err(refused(
                format!("the replay of dead letter {} is no longer held", letter.dead_id),
                hint!("run `litepost status` to see whether its key is still held"),
            ));
        };
        waiting_replays.insert(letter.dead_id, held_events.remove(index));
    }
    Ok(waiting_replays)
}

/// Appends a copy of `event` that the destination gets in its place, and returns the position of the copy.
fn replace_with_copy(
    tx: OperationTx<'_>,
    destination: &str,
    event: HeldEvent,
    appender: &mut ReplayAppender,
    budget: &mut TransactionBudget,
) -> Result<Seq, StoreError> {
    let copy_seq = appender.append_copy(tx, destination, event.seq, event.bytes)?;
    budget.add_rows(1);
    budget.add_bytes(event.bytes);

    tx.write(|tx| {
        if tx.is_skipped(destination, event.seq)? {
            tx.mark_skipped(destination, copy_seq)?;
        }
        tx.mark_replaced(destination, event.seq)
    })?;
    Ok(copy_seq)
}

/// Lists the group's pending events in order, including those that the lane has not read. `None` if
/// there are more than `max_events`.
fn list_held_events(
    snapshot: &dyn Snapshot,
    destination: &str,
    PendingGroup { blocked_group, known_seqs, decisions, fallback_filter }: PendingGroup<'_>,
    max_events: usize,
) -> Result<Option<Vec<HeldEvent>>, StoreError> {
    let BlockedGroupInLane { lane, line: group, row } = blocked_group;
    if usize::try_from(row.waiting).is_ok_and(|held_count| held_count > max_events) {
        return Ok(None);
    }

    let assignment = snapshot.split(destination)?;
    let routing_filter = snapshot.routing(destination, *lane)?.or_else(|| fallback_filter.cloned());
    let cursor = cursors::read_lane(snapshot, destination, *lane)?;
    let settled_seqs = &decisions.buried;
    let replaced_seqs = &decisions.replayed;
    let log_head = cursors::head(snapshot)?;

    let mut events = Vec::new();
    let mut read_count = 0;
    let search_log =
        || snapshot.positions(destination, &scope_of(group), row.first.prev(), log_head, /* limit */ u32::MAX);
    for seq in known_seqs.map_or_else(search_log, Ok)? {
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
            return Ok(None);
        }

        let payload_bytes_to_read = 0;
        let payload_bytes = snapshot.event_body(seq, payload_bytes_to_read)?.map_or(0, |body| body.event.payload_bytes);
        let header_bytes = event.headers.as_ref().map_or(0, |headers| i64::try_from(headers.len()).unwrap_or(0));
        events.push(HeldEvent { seq, bytes: payload_bytes + header_bytes });
        read_count += i64::from(is_read);
    }

    // The group's row counts only the events that the lane has read.
    if read_count != row.waiting {
        let message = format!("{} holds {} events, but {read_count} of them are stored", group, row.waiting);
        return Err(refused(message, hint!("run `litepost verify`")));
    }
    Ok(Some(events))
}

/// The refusal to requeue an ordering group that exceeds the limits of one transaction.
pub(super) fn too_large_error(destination: &str, held_group: &BlockedGroupInLane) -> StoreError {
    let group = &held_group.line;
    let mebibytes = BYTES_MAX >> 20;
    let message =
        format!("{group} would have to be appended again, and has over {EVENTS_MAX} events or {mebibytes} MiB");
    super::out_of_order_only(destination, message)
}
