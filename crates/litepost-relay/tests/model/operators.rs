//! The steps that an operator takes. A command may be refused, but must not fail otherwise.

use std::cell::RefMut;

use litepost_core::Seq;
use litepost_relay::relay::{DrainOutcome, RunReport};
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::rename::rename;
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::DestinationFilter;
use litepost_store::operations::{
    NewBody, Operation, OperationError, OperationScope, Operator, ReplayOptions, RewindTo,
};
use litepost_store::routing::is_taking_over;
use litepost_store::{StoreError, clock};

use crate::layout::{Presence, is_sql, place, twin};
use crate::outbox::{key_of, number_of};
use crate::plan::{KEYS, OnReject, SLOTS, Step, TOPICS};
use crate::relays::{Background, runtime};
use crate::world::World;
use crate::{failover, observe};

fn operator<'a>(world: &'a World<'_>) -> RefMut<'a, Operator> {
    world.operator.borrow_mut()
}

/// `None` if the command was refused.
#[track_caller]
fn unless_refused<T>(result: Result<T, StoreError>) -> Option<T> {
    match result {
        Ok(answer) => Some(answer),
        Err(StoreError::Refused { .. } | StoreError::UnknownDestination { .. }) => None,
        Err(error) => panic!("failed: {error}"),
    }
}

fn open_letters(world: &World<'_>, slot: usize) -> DeadFilter {
    DeadFilter { destination: Some(world.layout.name(slot)), done: Some(false), ..DeadFilter::default() }
}

/// Takes the step if it is a command.
pub(crate) fn operate(world: &mut World<'_>, step: Step) {
    observe::note_dead_letters(world);
    note_releases(world, step);
    let layout = world.layout.clone();
    let (name, key) = (|slot| layout.name(slot), |key| OperationScope::Key(key_of(key)));
    match step {
        Step::Pause(slot) => drop(unless_refused(operator(world).pause(&name(slot), &OperationScope::Destination))),
        Step::PauseKey(slot, k) => drop(unless_refused(operator(world).pause(&name(slot), &key(k)))),
        Step::PauseTopic(slot, topic) => {
            unless_refused(operator(world).pause(&name(slot), &OperationScope::Topic(TOPICS[topic].into())));
        }
        Step::Resume => resume(world),
        Step::Retry(slot) => drop(unless_refused(operator(world).retry(&name(slot)))),
        // A skipped copy of a statement that the twin has applied could be replayed, which is the operator's wish.
        Step::Skip(slot, k) if twin(slot).is_none() => {
            drop(unless_refused(operator(world).skip_all(&name(slot), &key(k), None)));
        }
        Step::Replay(slot) => drop(unless_refused(operator(world).replay(&open_letters(world, slot)))),
        Step::ReplayInOrder(slot, 1) => edit_in_order(world, slot, 1),
        Step::ReplayInOrder(slot, k) => {
            let done = unless_refused(operator(world).replay_in_order(&name(slot), &key_of(k)));
            let put_back = done.iter().flat_map(|done| &done.replayed).filter(|one| one.replayed_as == one.seq);
            world.oracle.holds.put_back.extend(put_back.map(|one| (place(slot), number_of(&one.id))));
        }
        Step::Edit(slot) => {
            let body = NewBody { headers: Some(Some(r#"{"edited":true}"#.into())), ..NewBody::default() };
            if let Some(letter) = world.read(|state| state.dead_letters(&open_letters(world, slot))).first() {
                unless_refused(operator(world).replay_edited(letter.dead_id, &body));
            }
        }
        Step::Adopt => {
            world.relays.drain(..).for_each(Background::stop);
            failover::adopt(world);
        }
        Step::FastForward(slot) if !world.oracle.may_repeat && is_alone_and_running(world, slot) => {
            world.relays.drain(..).for_each(Background::stop);
            operator(world).fast_forward(Some(&name(slot)), None).unwrap();
            world.oracle.has_new_epoch = true;
            let topics = &layout.0[slot].topics;
            world.oracle.waive(slot, |_, event| topics.contains(&event.topic));
        }
        Step::AcceptLoss(slot) | Step::ReapplyLost(slot) if is_sql(slot) && is_alone_and_running(world, slot) => {
            lose_database(world, slot, matches!(step, Step::ReapplyLost(_)));
        }
        Step::BackUp(slot) => world.places.back_up(slot),
        Step::Discard(slot) => discard(world, slot),
        Step::Rewind(slot) if !is_sql(slot) => {
            let oldest = world.read(|state| state.bounds()).map_or(Seq(1), |(oldest, _)| oldest);
            let rewound = unless_refused(operator(world).rewind(&name(slot), RewindTo::Seq(oldest)));
            if rewound.is_some() {
                // It now receives older events of the topics that it has gained.
                world.oracle.unordered.insert(slot);
                world.oracle.may_repeat = true;
            }
        }
        Step::Rename(slot) if layout.0[slot].presence == Presence::Configured => give_new_name(world, slot),
        Step::Forget(slot) if layout.0[slot].presence == Presence::Removed => drop(forget(world, slot)),
        _ => {}
    }
}

fn edit_in_order(world: &World<'_>, slot: usize, key: usize) {
    let letters = DeadFilter { key: Some(key_of(key)), ..open_letters(world, slot) };
    let Some(dead_id) = world.read(|state| state.dead_letters(&letters)).first().map(|letter| letter.dead_id) else {
        return;
    };
    let body = NewBody { headers: Some(Some(format!(r#"{{"edit":{dead_id}}}"#))), ..NewBody::default() };
    if let Err(OperationError::Store(error)) =
        operator(world).run(&Operation::Edit { dead_id, body, in_order: true, out_of_order: false }, drop)
    {
        unless_refused::<()>(Err(error));
    }
}

fn note_releases(world: &mut World<'_>, step: Step) {
    use Step::{AcceptLoss, Edit, FastForward, ReapplyLost, Replay, Resume, Skip};
    match step {
        Resume => (0..SLOTS).for_each(|slot| world.oracle.release(slot)),
        Skip(slot, _) | Replay(slot) | Edit(slot) | FastForward(slot) | AcceptLoss(slot) | ReapplyLost(slot) => {
            world.oracle.release(slot);
        }
        _ => {}
    }
}

/// Whether the destination has a place of its own, and its configuration is in effect.
fn is_alone_and_running(world: &World<'_>, slot: usize) -> bool {
    world.is_confirmed && twin(slot).is_none() && world.layout.0[slot].presence == Presence::Configured
}

/// Restores a SQL destination's database, and lets it continue as `litepost rewind --lost` or `skip --lost` does.
fn lose_database(world: &mut World<'_>, slot: usize, reapplies: bool) {
    world.relays.drain(..).for_each(Background::stop);
    let (name, file, lost) = (world.layout.name(slot), world.config().files().remove(0), world.places.restore(slot));
    let (destination, _) = file.routes.iter().find(|(destination, _)| *destination.name == name).unwrap();
    let loss = match runtime().block_on(remote::lost(&file, destination)).unwrap() {
        RemoteLoss::Of(loss) => Some(loss),
        RemoteLoss::TooOld if world.oracle.has_new_epoch => None,
        other => panic!("{other:?}"),
    };
    // Only the events that were confirmed in this epoch and under the current filter, are applied again.
    let is_exact = !world.oracle.has_new_epoch && !world.oracle.by_topic.contains(&slot);
    let reapply = |loss: litepost_store::operations::DestinationLoss| {
        loss.is_empty() || unless_refused(operator(world).reapply_lost(&name, &loss, None)).is_some()
    };
    let is_reapplied = reapplies && loss.is_some_and(reapply);
    if !is_reapplied {
        unless_refused(operator(world).accept_loss(&name));
    }
    let topics = &world.layout.0[slot].topics;
    let is_owed = |topic| is_reapplied && is_exact && topics.contains(&topic);
    world.oracle.waive(slot, |number, event| lost.contains(&number) && !is_owed(event.topic));
}

/// Ends every pause, and releases every key that is held.
fn resume(world: &World<'_>) {
    for pause in world.read(|state| state.pauses()) {
        let scope = match &*pause.kind {
            "topic" => OperationScope::Topic(pause.name),
            "key" => OperationScope::Key(pause.name),
            _ => OperationScope::Destination,
        };
        operator(world).resume(&pause.destination, &scope).unwrap();
    }
    for held in observe::status(world).iter().filter(|status| status.held_keys > 0) {
        let topics = TOPICS.iter().map(|topic| OperationScope::Topic((*topic).into()));
        for scope in (0..KEYS).map(|key| OperationScope::Key(key_of(key))).chain(topics) {
            unless_refused(operator(world).resume(&held.destination, &scope));
        }
    }
}

/// Resumes everything, and replays the dead letters of the configured destinations, in order where it can.
pub(crate) fn release_everything(world: &mut World<'_>) {
    let mut places: Vec<usize> = observe::note_dead_letters(world).into_iter().map(|(place, _)| place).collect();
    places.dedup();
    for slot in world.layout.with(Presence::Configured).into_iter().filter(|slot| places.contains(&place(*slot))) {
        operate(world, Step::Replay(slot));
        let options = ReplayOptions { out_of_order: true, ..ReplayOptions::default() };
        unless_refused(operator(world).replay_each(&open_letters(world, slot), options, drop));
    }
    note_releases(world, Step::Resume);
    resume(world);
}

/// Takes the lanes of the removed SQL destinations from killed relays. Their successors ask for that, but only after a long wait.
pub(crate) fn free_removed_ledgers(world: &World<'_>) {
    let removed = world.layout.with(Presence::Removed).into_iter().filter(|slot| is_sql(*slot));
    let lanes = world.read(|state| state.cursors());
    for name in removed.map(|slot| world.layout.name(slot)) {
        if lanes.iter().any(|lane| lane.destination == name && lane.owner.is_some()) {
            operator(world).pause(&name, &OperationScope::Destination).unwrap();
        }
    }
}

/// Skips the replays that keep a table from moving, as the error suggests. A removed destination makes no dead letter of them.
pub(crate) fn skip_refused_replays(world: &mut World<'_>, report: &RunReport) {
    for lane in &report.lanes {
        let DrainOutcome::Unavailable { error } = &lane.drained else { continue };
        let error = error.encode();
        if let ["event", seq, "is", "a", "replay", "that", name, ..] = error.split(' ').collect::<Vec<_>>()[..] {
            assert_eq!(world.plan.on_reject, OnReject::Hold, "stuck: {error}");
            let (seq, slot) = (Seq(seq.parse().unwrap()), world.layout.slot_of(name));
            let is_skipped = unless_refused(operator(world).skip(name, &[seq])).is_some();
            if is_skipped && world.layout.0[slot].presence == Presence::Removed {
                let number = number_of(&world.read(|state| state.event(seq)).unwrap().id);
                world.oracle.given_up.insert((place(slot), number));
            }
        }
    }
}

/// Discards the dead letters of a destination, and purges them.
fn discard(world: &mut World<'_>, slot: usize) {
    world.oracle.release(slot);
    let letters = open_letters(world, slot);
    let discarded = unless_refused(operator(world).discard(&letters));
    for letter in discarded.unwrap_or_default() {
        world.oracle.given_up.insert((place(slot), number_of(&letter.id)));
    }
    observe::note_dead_letters(world);
    unless_refused(operator(world).purge(&DeadFilter { done: None, ..letters }, 0));
}

fn give_new_name(world: &mut World<'_>, slot: usize) {
    if world.layout.0[slot].registered_at.is_none() {
        return;
    }
    world.relays.drain(..).for_each(Background::stop);
    let from = world.layout.name(slot);
    world.layout.rename(slot);
    let file = world.config().files().remove(0);
    let (to, _) = file.routes.iter().find(|(to, _)| *to.name == world.layout.name(slot)).unwrap();
    runtime().block_on(rename(&mut operator(world), &file, &from, to, false)).unwrap();
}

/// Forgets a removed destination, unless `litepost forget` would refuse.
pub(crate) fn forget(world: &mut World<'_>, slot: usize) -> bool {
    let name = world.layout.name(slot);
    let is_heir =
        |routing: &&DestinationFilter| twin(slot).is_some_and(|twin| routing.destination == world.layout.name(twin));
    let state = world.store.stored_state().unwrap();
    if observe::routing(world)
        .iter()
        .filter(is_heir)
        .any(|heir| is_taking_over(&*state, &name, heir, Seq(i64::MAX)).unwrap())
    {
        return false;
    }
    discard(world, slot);
    if matches!(operator(world).forget(&name), Err(StoreError::Refused { .. })) {
        return false;
    }
    assert!(observe::status(world).iter().all(|status| status.destination != name), "not forgotten: {name}");
    world.layout.0[slot].presence = Presence::Forgotten;
    world.oracle.may_repeat = true;
    world.oracle.unordered.extend((!is_sql(slot)).then_some(place(slot)));
    if !world.is_confirmed {
        world.oracle.forget_early(slot);
    }
    true
}

/// Does what `litepost prune` does.
pub(crate) fn prune(world: &World<'_>) {
    if world.layout.with(Presence::Configured).is_empty() {
        return;
    }
    let (keep, mut lanes) = (world.config().relay().sources[0].outbox.retention, world.store.lanes().unwrap());
    while lanes.write_receipts(86_400_000, clock::wall(), 1_000).unwrap() > 0 {}
    while lanes.tend_aside(20, clock::wall()).unwrap().more {}
    while lanes.prune_some(keep, clock::wall()).unwrap().rows > 0 {}
}
