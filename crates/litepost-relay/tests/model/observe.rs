//! Reads what an operator can see, and checks that `status`, `where` and `verify` agree with the receivers.

use std::collections::BTreeSet;

use litepost_core::{HintScope, Seq};
use litepost_store::dead::{DeadFilter, DeadSummary};
use litepost_store::lanes::DestinationFilter;
use litepost_store::locate::{DeliveryState, locate};
use litepost_store::status::{self, DestinationStatus};
use litepost_store::{clock, verify};

use crate::layout::{Presence, RESCUE, place};
use crate::oracle::Seen;
use crate::outbox::{id_of, number_of};
use crate::plan::Kind;
use crate::world::World;

pub(crate) fn status(world: &World<'_>) -> Vec<DestinationStatus> {
    world.read(|state| status::read(state, clock::wall())).destinations
}

/// The configured filters.
pub(crate) fn routing(world: &World<'_>) -> Vec<DestinationFilter> {
    let destinations = world.config().relay().sources.remove(0).destinations;
    let of = |name: &str, filter: litepost_core::PipelineConfig| DestinationFilter {
        destination: name.into(),
        topics: filter.topics,
        headers: filter.headers,
        statements_only: filter.statements_only,
    };
    destinations.into_iter().map(|destination| of(&destination.name, destination.pipeline)).collect()
}

/// Tells the model which events have been dead letters, and returns the open ones.
pub(crate) fn note_dead_letters(world: &mut World<'_>) -> Vec<(usize, usize)> {
    let letters = world.read(|state| state.dead_letters(&DeadFilter::default()));
    let at = |letter: &DeadSummary| (place(world.layout.slot_of(&letter.destination)), number_of(&letter.id));
    world.oracle.ever_dead.extend(letters.iter().map(at));
    world.oracle.holds.skipped.extend(letters.iter().filter(|letter| letter.reason == "skipped").map(at));
    let mut superseded = BTreeSet::new();
    for letter in letters.iter().filter(|letter| letter.error_code.as_deref() == Some("superseded")) {
        assert!(superseded.insert((&letter.destination, &letter.id)), "superseded again after a replay: {letter:?}");
        world.oracle.holds.skipped.insert(at(letter));
    }
    letters.iter().filter(|letter| letter.replayed_at.is_none()).map(at).collect()
}

/// Whether the event, or its replay, has a row among the blocked keys.
fn is_blocked(state: &DeliveryState) -> bool {
    match state {
        DeliveryState::Dead { replay: Some(replay), .. } => is_blocked(replay),
        state => matches!(state, DeliveryState::Blocked { .. }),
    }
}

/// No relay may be running. Fails if `where` calls an event delivered that is not.
pub(crate) fn everything(world: &mut World<'_>) -> Seen {
    let received = (0..=RESCUE).map(|place| world.places.received(place)).collect();
    let dead = note_dead_letters(world).into_iter().chain(world.oracle.given_up.iter().copied()).collect();
    let (mut seen, routing) = (Seen { received, dead, ..Seen::default() }, routing(world));
    let mut reader = world.reader.borrow_mut();
    let state = reader.snapshot().unwrap();
    for (number, event) in world.oracle.events.iter().enumerate() {
        for fate in locate(&*state, &id_of(number), &routing, &HintScope::default(), |_, _| ()).unwrap().destinations {
            let at = (place(world.layout.slot_of(&fate.destination)), number);
            match fate.state {
                _ if event.kind == Kind::Later && is_blocked(&fate.state) => drop(seen.scheduled.insert(at)),
                DeliveryState::Delivered { routed: true, .. } => {
                    let is_there = seen.received[at.0].contains(&number)
                        || world.oracle.ever_dead.contains(&at)
                        || world.oracle.given_up.contains(&at);
                    assert!(is_there, "where: {number} is not at {}: {seen:?}", fate.destination);
                }
                _ => {}
            }
        }
    }
    for unrouted in state.unrouted_after(None, Seq::ZERO, i64::MAX).unwrap() {
        seen.unrouted.insert(number_of(&state.event(unrouted.seq).unwrap().unwrap().id));
    }
    seen
}

/// The checks after a drain.
pub(crate) fn check_reports(world: &mut World<'_>) {
    let seen = everything(world);
    world.oracle.check_arrivals(&seen.received);
    world.oracle.holds.check(&world.oracle, &seen.received);
    let problems = verify::verify(&*world.store).unwrap().problems;
    assert!(problems.is_empty(), "verify: {problems:?}");
    for status in status(world).iter().filter(|status| world.is_confirmed && status.pending == 0) {
        world.oracle.check_claims(&seen, Some(world.layout.slot_of(&status.destination)));
    }
}

/// Whether the configured destinations have no dead letters, and only the events of next month are pending.
pub(crate) fn is_idle(world: &mut World<'_>) -> bool {
    let scheduled = everything(world).scheduled;
    status(world).iter().all(|status| {
        let slot = world.layout.slot_of(&status.destination);
        let later = scheduled.iter().filter(|(at, _)| *at == place(slot)).count();
        world.layout.0[slot].presence != Presence::Configured
            || (status.dead == 0
                && status.pending == status.scheduled
                && usize::try_from(status.pending).unwrap() <= later)
    })
}
