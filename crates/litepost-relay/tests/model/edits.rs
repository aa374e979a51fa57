//! The steps that change the configuration. Running relays reload it at once.

use litepost_core::Ordering;
use litepost_relay::relay::{DrainOutcome, RunReport};
use litepost_store::operations::destinations;

use crate::layout::{Destination, Presence, is_sql, place};
use crate::plan::Step;
use crate::world::World;

/// Takes the step if it is such a change, and applies to the current configuration.
pub(crate) fn edit(world: &mut World<'_>, step: Step) {
    let layout = world.layout.clone();
    let is_configured = |slot: usize| layout.0[slot].presence == Presence::Configured;
    let may_move = |from: usize, to: usize, topic: usize| {
        let mut without = layout.clone();
        from != to && without.0[from].topics.remove(&topic) && is_configured(from) && without.may_gain(to, topic)
    };
    match step {
        Step::Add(slot, topic) if layout.may_gain(slot, topic) => gain(world, slot, topic, false),
        Step::AddFromNow(slot, topic) if layout.may_gain(slot, topic) => gain(world, slot, topic, true),
        Step::Drop(slot, topic) if layout.0[slot].takes(topic) => give_up(world, slot, topic, None),
        Step::Move(from, to, topic) if may_move(from, to, topic) => give_up(world, from, topic, Some(to)),
        Step::Remove(slot) if layout.may_remove(slot) => remove(world, slot, None),
        Step::Replace(from, to)
            if may_replace(world, from, to) && layout.0[from].topics.iter().all(|t| may_move(from, to, *t)) =>
        {
            remove(world, from, Some(to));
        }
        Step::Lanes(slot, lanes) if is_configured(slot) => world.layout.0[slot].extra_lanes = lanes - 1,
        Step::Order(slot, ordering) if is_configured(slot) => {
            world.layout.0[slot].ordering = ordering;
            world.oracle.by_topic.insert(place(slot));
            world.oracle.unordered.extend((ordering == Ordering::None).then_some(place(slot)));
        }
        Step::Priority(slot, topic) if is_configured(slot) => {
            world.layout.0[slot].priority = Some(topic);
            world.oracle.by_topic.insert(place(slot));
        }
        Step::NewName(slot) | Step::OldName(slot) if is_configured(slot) && !is_sql(slot) => {
            return change_name(world, slot, step == Step::OldName(slot));
        }
        _ => return,
    }
    world.is_confirmed = false;
    for relay in &world.relays {
        relay.reload(world.relay_config(false));
    }
}

/// Changes only a sink's name. Its state must follow without a command, once no relay has the old name.
fn change_name(world: &mut World<'_>, slot: usize, is_rollback: bool) {
    if !world.is_confirmed {
        world.take(Step::Drain);
    }
    if !world.is_confirmed {
        return;
    }
    if is_rollback {
        world.layout.rename_back(slot);
    } else {
        world.layout.rename(slot);
    }
    for relay in &world.relays {
        relay.reload(world.relay_config(false));
    }
    if world.relays.is_empty() {
        world.take(Step::Drain);
    }
    let names = || {
        let mut names = world.read(|state| destinations(state));
        names.retain(|name| world.layout.slot_of(name) == slot);
        names
    };
    litepost_testkit::until("the sink is renamed", || names() == [world.layout.name(slot)]);
}

/// A new destination may replace the only one, but not its twin: that is a rename.
fn may_replace(world: &World<'_>, from: usize, to: usize) -> bool {
    let (old, new) = (&world.layout.0[from], &world.layout.0[to]);
    let is_new = new.presence == Presence::Absent && place(from) != place(to) && !old.topics.is_empty();
    let is_rename = is_sql(to) && place(from) == place(to) && new.registered_at.is_none();
    (world.layout.may_remove(from) && !is_rename)
        || (is_new && old.registered_at.is_some() && crate::layout::twin(from).is_none())
}

fn gain(world: &mut World<'_>, slot: usize, topic: usize, starts_now: bool) {
    let destination = &mut world.layout.0[slot];
    let is_new = matches!(destination.presence, Presence::Absent | Presence::Forgotten);
    if is_new {
        *destination = Destination { starts_now, ..Destination::default() };
    }
    destination.presence = Presence::Configured;
    destination.topics.insert(topic);
    // A new destination receives every stored event.
    world.oracle.gain(&world.layout, slot, topic, is_new && world.plan.retain);
}

fn give_up(world: &mut World<'_>, slot: usize, topic: usize, heir: Option<usize>) {
    world.layout.0[slot].topics.remove(&topic);
    world.layout.0[slot].confirmed.remove(&topic);
    // One that returns may still have the topic, so that it gains nothing.
    let gainer = heir.filter(|heir| world.layout.0[*heir].presence != Presence::Removed);
    let is_first = |heir: &usize| !world.oracle.has_offered(*heir, topic) && !world.layout.0[*heir].starts_now;
    let moved =
        gainer.filter(is_first).filter(|heir| is_sql(*heir) == is_sql(slot)).map(|heir| (place(slot), place(heir)));
    if let Some(heir) = heir {
        gain(world, heir, topic, false);
    }
    world.oracle.holds.gain(topic, moved);
    world.oracle.holds.dropped.insert((place(slot), topic));
    world.oracle.give_up(&world.layout, slot, topic, gainer);
}

fn remove(world: &mut World<'_>, slot: usize, heir: Option<usize>) {
    for topic in world.layout.0[slot].topics.clone() {
        give_up(world, slot, topic, heir);
    }
    world.layout.0[slot].presence = Presence::Removed;
}

/// Configures a removed destination again, without topics.
pub(crate) fn restore(world: &mut World<'_>, slot: usize) {
    world.layout.0[slot].presence = Presence::Configured;
    world.is_confirmed = false;
}

/// Sets `lanes`, `ordering` and `priority` back where their change is refused, as the error says.
pub(crate) fn withdraw_refused_splits(world: &mut World<'_>, report: &RunReport) {
    let is_refusal =
        |error: &str| error.contains("cannot reassign lanes") || error.contains("make one change at a time");
    for lane in &report.lanes {
        if matches!(&lane.drained, DrainOutcome::Failed { error } if is_refusal(&error.encode())) {
            let split = world.read(|state| state.split(&lane.destination));
            let slot = world.layout.slot_of(&lane.destination);
            let destination = &mut world.layout.0[slot];
            destination.extra_lanes = split.lanes - 1 - u32::from(split.priority_lane().is_some());
            destination.ordering = split.ordering;
            destination.priority = crate::plan::TOPICS.iter().position(|topic| split.priority.matches(topic));
        }
    }
}
