//! Checks that the running relays deliver. The final drain uses a new relay, which hides every stall that a restart cures.

use std::time::Duration;

use litepost_core::Ordering;
use litepost_store::clock;
use litepost_store::health::HealthProblem;

use crate::layout::{Presence, place};
use crate::observe;
use crate::plan::{KEYS, Kind, Step, TOPICS};
use crate::world::World;

const ARRIVES_WITHIN: Duration = Duration::from_secs(60);

/// Parts of the errors with which a change of filters stops a destination until an operator acts.
const NEEDS_OPERATOR: [&str; 3] = ["has been resumed", "behind a dead letter", "the previous configuration"];

/// Repairs the faults, and writes an event with a new key for each topic. Each must arrive, unless an operator is needed.
pub(crate) fn check(world: &mut World<'_>) {
    world.take(Step::Repair);
    let mut awaited = Vec::new();
    for topic in 0..TOPICS.len() {
        let takers =
            world.layout.with(Presence::Configured).into_iter().filter(|slot| world.layout.0[*slot].takes(topic));
        awaited.extend(takers.map(|slot| (slot, topic, world.oracle.events.len())));
        world.take(Step::Write(topic, KEYS + 1 + topic, Kind::Plain));
    }
    let deadline = clock::instant() + ARRIVES_WITHIN;
    while !awaited.is_empty() {
        assert!(clock::instant() < deadline, "stalled: {awaited:?} {:?}", observe::status(world));
        world.take(Step::Wait);
        awaited.retain(|&(slot, topic, event)| {
            !world.places.received(place(slot)).contains(&event) && !needs_operator(world, slot, topic)
        });
    }
}

/// Whether the destination or the topic is paused or stopped, or the topic's events are ordered behind a held one.
fn needs_operator(world: &World<'_>, slot: usize, topic: usize) -> bool {
    let name = world.layout.name(slot);
    // A held event postpones a change of ordering.
    let stored_ordering = world.read(|state| Ok(state.split(&name).ok())).map(|stored| stored.ordering);
    let is_strict = stored_ordering.unwrap_or(world.layout.0[slot].ordering) == Ordering::Strict;
    let all = observe::status(world);
    // A move waits for the destination that gives the table up.
    let waits_for_paused = |error: &str| {
        let givers = all.iter().filter(|other| error.starts_with(&format!("{} may still", other.destination)));
        givers.flat_map(|other| &other.problems).any(|problem| matches!(problem, HealthProblem::Paused(_)))
    };
    let own = all.iter().filter(|status| status.destination == name);
    own.flat_map(|status| &status.problems).any(|problem| match problem {
        HealthProblem::Stopped { .. } | HealthProblem::Copied => true,
        HealthProblem::Unavailable { error } => {
            waits_for_paused(&error.encode()) || NEEDS_OPERATOR.iter().any(|part| error.encode().contains(part))
        }
        HealthProblem::Paused(pauses) => {
            is_strict || pauses.iter().any(|pause| pause.name.is_empty() || pause.name == TOPICS[topic])
        }
        HealthProblem::Held { .. } => is_strict,
        _ => false,
    })
}
