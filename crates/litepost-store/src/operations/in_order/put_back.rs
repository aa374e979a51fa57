//! Makes dead letters pending again at their own positions, in a time that does not depend on the number of held events.
//!
//! Invariant: the group stays held until its oldest dead letter is back.

use std::collections::BTreeSet;

use litepost_core::Event;
use litepost_core::pipeline::{BlockedGroup, BlockedState};

use super::groups::lane_and_group_of;
use super::key_positions::KeyPositions;
use super::{InOrderReplayRequest, recheck_and_add_to_budget, scope_of};
use crate::admin::BlockedGroupInLane;
use crate::dead::DeadSummary;
use crate::operations::ReplayedDeadLetter;
use crate::operations::chunks::TransactionBudget;
use crate::operations::cursors::{self, PendingEventFilter};
use crate::operations::operator::OperationTx;
use crate::operations::replay::replay_envelope;
use crate::snapshot::Snapshot;
use crate::{StoreError, clock, routing};

/// Whether `letters` can become pending again at their own positions. The original events are then delivered, so none
/// may be edited, scheduled, expiring or marked to be skipped. They must also be the group's only events from the first
/// of them up to its held events: a blocked group records only its first pending event, so it cannot leave one out.
pub(super) fn is_possible(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    held_group: &BlockedGroupInLane,
    letters: &[DeadSummary],
    key_positions: &mut KeyPositions,
    budget: &mut TransactionBudget,
) -> Result<bool, StoreError> {
    let destination = request.destination;
    let Some(first_letter) = letters.first() else { return Ok(false) };
    let BlockedGroupInLane { lane, line: group, row } = held_group;
    let first_held_seq = row.first;

    let assignment = snapshot.split(destination)?;
    let routing_filter = snapshot.routing(destination, *lane)?;
    let is_in_group = |event: &Event| {
        lane_and_group_of(event, &assignment) == (*lane, group.clone())
            && routing_filter.as_ref().is_none_or(|filter| filter.takes(event))
    };
    let scope = scope_of(group);
    let mut group_seqs = BTreeSet::new();
    let range = (first_letter.seq.prev(), first_held_seq.prev());
    for seq in key_positions.find(snapshot, destination, &scope, range, budget)? {
        let is_for_destination = |event: &Event| event.only_for.as_deref().is_none_or(|name| name == destination);
        group_seqs
            .extend(snapshot.envelope(seq)?.filter(is_for_destination).filter(is_in_group).map(|event| event.seq));
    }

    let cursor = cursors::read_lane(snapshot, destination, *lane)?;
    let destinations = cursors::destinations(snapshot)?;
    let other_destinations = destinations
        .iter()
        .filter(|name| *name != destination)
        .map(|name| PendingEventFilter::read(snapshot, name))
        .collect::<Result<Vec<_>, _>>()?;
    let log_start = snapshot.bounds()?.map(|(oldest_seq, _)| oldest_seq);

    for letter in letters {
        // The payload is not needed, so zero bytes of it are read.
        let Some((dead_event, _)) = snapshot.dead_letter(letter.dead_id, 0)? else { return Ok(false) };
        let replay_would_differ = request.edited_body_of(letter).is_some()
            || dead_event.deliver_after.is_some()
            || dead_event.expires_at.is_some();
        if replay_would_differ
            || !cursors::has_passed(&cursor, letter.seq)
            || snapshot.is_skipped(destination, letter.seq)?
        {
            return Ok(false);
        }

        let would_be_stored_again =
            log_start.is_some_and(|start| letter.seq < start) && snapshot.envelope(letter.seq)?.is_none();
        if !would_be_stored_again {
            continue;
        }

        // Another destination's blocked group must not mistake the event for a pending one once it is stored again.
        let mut event = replay_envelope(letter, letter.seq);
        event.kind = letter.kind.as_str().into();
        event.headers = dead_event.headers.map(Into::into);
        for other_destination in &other_destinations {
            if other_destination.find_blocked_group(snapshot, &event)?.is_some() {
                return Ok(false);
            }
        }
        if is_in_group(&event) && letter.seq < first_held_seq {
            group_seqs.insert(letter.seq);
        }
    }

    Ok(group_seqs.into_iter().eq(letters.iter().map(|letter| letter.seq)))
}

/// Makes `letters` the first pending events of their group, and removes them from the counts of dead letters.
pub(super) fn reinstate_letters(
    tx: OperationTx<'_>,
    mut held_group: BlockedGroupInLane,
    letters: &[DeadSummary],
    releases_group: bool,
    budget: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    letters.iter().try_for_each(|letter| recheck_and_add_to_budget(&*tx, letter, budget).map(drop))?;

    tx.write(|tx| {
        let destination = &letters[0].destination;
        let now = clock::wall();
        let mut cursor = cursors::read_lane(tx, destination, held_group.lane)?;
        for letter in letters {
            tx.reinstate(letter.dead_id, now)?;
            match letter.reason.as_str() {
                "expired" => cursor.counters.expired -= 1,
                "skipped" => cursor.counters.skipped -= 1,
                _ => cursor.counters.dead -= 1,
            }
            // The counters above, minus `purged`, must equal the number of stored dead letters, and this one stays.
            cursor.purged -= 1;
            held_group.row.waiting += 1;
        }

        held_group.row.first = letters[0].seq;
        if releases_group {
            held_group.row = BlockedGroup {
                state: BlockedState::Releasing,
                attempts: 0,
                error_code: None,
                error: None,
                next_attempt: now,
                ..held_group.row
            };
        }

        let reinstated_seqs: Vec<_> = letters.iter().map(|letter| letter.seq).collect();
        routing::after_reinstating(tx.stored(), destination, &reinstated_seqs)?;
        tx.save_cursor(&cursor)?;
        tx.save_key(destination, &held_group)
    })?;

    Ok(letters.iter().map(|letter| ReplayedDeadLetter::new(letter, letter.seq)).collect())
}
