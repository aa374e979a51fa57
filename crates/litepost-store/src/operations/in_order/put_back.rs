//! Makes dead letters pending again at their own positions, in a time that does not depend on the number of held events.
//!
//! Invariant: the group stays held until its oldest dead letter is back.

use std::collections::BTreeSet;

use litepost_core::Event;
use litepost_core::pipeline::{BlockedGroup, BlockedState};

use super::groups::lane_and_group_of;
use super::{InOrderReplayRequest, claim, scope_of};
use crate::admin::BlockedGroupInLane;
use crate::dead::DeadSummary;
use crate::operations::ReplayedDeadLetter;
use crate::operations::chunks::TransactionBudget;
use crate::operations::cursors::{self, PendingEventFilter};
use crate::operations::operator::OperationTx;
use crate::operations::replay::replay_envelope;
use crate::snapshot::Snapshot;
use crate::{StoreError, clock, routing};

/// Whether the events of `letters` equal their replays, and are all that the group has from the first of them up to its held
/// events. A blocked key records only its first pending event, so it cannot leave one out.
pub(super) fn is_possible(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    held: &BlockedGroupInLane,
    letters: &[DeadSummary],
) -> Result<bool, StoreError> {
    let (destination, Some(first)) = (request.destination, letters.first()) else { return Ok(false) };
    let (split, routing) = (snapshot.split(destination)?, snapshot.routing(destination, held.lane)?);
    let is_member = |event: &Event| {
        lane_and_group_of(event, &split) == (held.lane, held.line.clone())
            && routing.as_ref().is_none_or(|routing| routing.takes(event))
    };
    let mut members = BTreeSet::new();
    for seq in
        snapshot.positions(destination, &scope_of(&held.line), first.seq.prev(), held.row.first.prev(), u32::MAX)?
    {
        members.extend(snapshot.envelope(seq)?.filter(is_member).map(|event| event.seq));
    }
    let (lane, names) = (cursors::read_lane(snapshot, destination, held.lane)?, cursors::destinations(snapshot)?);
    let others = names.iter().filter(|name| *name != destination).map(|name| PendingEventFilter::read(snapshot, name));
    let others = others.collect::<Result<Vec<_>, _>>()?;
    let oldest = if snapshot.can_set_aside()? { snapshot.bounds()?.map(|(oldest, _)| oldest) } else { None };
    for letter in letters {
        let Some((whole, _)) = snapshot.dead_letter(letter.dead_id, 0)? else { return Ok(false) };
        if request.edited_body_of(letter).is_some()
            || whole.deliver_after.is_some()
            || whole.expires_at.is_some()
            || !cursors::has_passed(&lane, letter.seq)
            || snapshot.is_skipped(destination, letter.seq)?
        {
            return Ok(false);
        }
        if oldest.is_none_or(|oldest| letter.seq >= oldest) || snapshot.envelope(letter.seq)?.is_some() {
            continue;
        }
        // A pruned event is stored again, where another destination's blocked key must not take it for a pending one.
        let mut event = replay_envelope(letter, letter.seq);
        (event.kind, event.headers) = (letter.kind.as_str().into(), whole.headers.map(Into::into));
        for other in &others {
            if other.find_blocked_group(snapshot, &event)?.is_some() {
                return Ok(false);
            }
        }
        members.extend((is_member(&event) && letter.seq < held.row.first).then_some(letter.seq));
    }
    Ok(members.into_iter().eq(letters.iter().map(|letter| letter.seq)))
}

/// Makes `letters` the first pending events of their group, and removes them from the counts of dead letters.
pub(super) fn run(
    tx: OperationTx<'_>,
    mut held: BlockedGroupInLane,
    letters: &[DeadSummary],
    release: bool,
    chunk: &mut TransactionBudget,
) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
    letters.iter().try_for_each(|letter| claim(&*tx, letter, chunk).map(drop))?;
    tx.write(|tx| {
        let (destination, now) = (&letters[0].destination, clock::wall());
        let mut lane = cursors::read_lane(tx, destination, held.lane)?;
        for letter in letters {
            tx.reinstate(letter.dead_id, now)?;
            match letter.reason.as_str() {
                "expired" => lane.counters.expired -= 1,
                "skipped" => lane.counters.skipped -= 1,
                _ => lane.counters.dead -= 1,
            }
            lane.purged -= 1;
            held.row.waiting += 1;
        }
        held.row.first = letters[0].seq;
        if release {
            let state = BlockedState::Releasing;
            held.row =
                BlockedGroup { state, attempts: 0, error_code: None, error: None, next_attempt: now, ..held.row };
        }
        let events: Vec<_> = letters.iter().map(|letter| letter.seq).collect();
        routing::after_reinstating(tx.stored(), destination, &events)?;
        tx.save_cursor(&lane)?;
        tx.save_key(destination, &held)
    })?;
    Ok(letters.iter().map(|letter| ReplayedDeadLetter::new(letter, letter.seq)).collect())
}
