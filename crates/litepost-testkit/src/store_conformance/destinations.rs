//! Retrying, renaming, forgetting and recovering a destination.

use litepost_core::pipeline::{BlockedState, Settlement};
use litepost_core::{DeadReason, Millis, Seq};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::StartPosition;
use litepost_store::operations::{
    self, CommandSelector, DestinationLoss, ForgetReport, LostLane, NewBody, OperationScope, RewindReport, RewindTo,
};

use super::Create;
use super::fixture::{D, Outbox, key, refused, settlement, waits};

/// Twenty events are passed. 5 is dead and holds 15 (key `k4`); 8 and 18 (key `k7`) wait for a retry in the far future.
fn troubled(create: Create) -> Outbox {
    let mut outbox = Outbox::new(create, 30, 1);
    let mut failed = waits(8, 2, BlockedState::Backoff);
    failed.next_attempt = Millis(i64::MAX);
    let blocked = vec![(key("k4"), waits(15, 1, BlockedState::Held)), (key("k7"), failed)];
    outbox.settle(0, &Settlement { reached: Seq(20), ..settlement(20, &[(5, DeadReason::Permanent)], blocked) });
    outbox
}

pub(super) fn a_retry_makes_failed_keys_due_and_leaves_held_ones(create: Create) {
    let outbox = troubled(create);
    let message = refused(outbox.operator().retry_only(D, Some("k7"), Some(Seq(18))));
    assert_eq!(message, "the selected key is not waiting for a retry at shop.audit");
    let state = || outbox.keys(|key| (key.row.state, key.row.next_attempt.0 < i64::MAX));
    assert_eq!(outbox.operator().dry_run(true).retry_only(D, None, Some(Seq(8))).unwrap().keys, 1);
    assert_eq!(state(), [(BlockedState::Backoff, false), (BlockedState::Held, true)]);
    let done = outbox.operator().retry(D).unwrap();
    assert_eq!((done.keys, done.held, done.paused), (1, 1, false));
    assert_eq!(state(), [(BlockedState::Backoff, true), (BlockedState::Held, true)]);
}

pub(super) fn a_rewind_keeps_a_key_held_only_behind_an_earlier_dead_letter(create: Create) {
    for (to, kept) in [(6, vec![(6, 0, BlockedState::Held)]), (5, vec![])] {
        let outbox = troubled(create);
        outbox.operator().rewind(D, RewindTo::Seq(Seq(to))).unwrap();
        assert_eq!(outbox.keys(|key| (key.row.first.0, key.row.waiting, key.row.state)), kept);
        outbox.healthy();
    }
}

pub(super) fn only_lost_events_are_applied_again(create: Create) {
    let outbox = troubled(create);
    assert_eq!(
        refused(outbox.operator().reapply_lost(D, &DestinationLoss::default(), None)),
        "no data loss was detected at shop.audit"
    );
    let lost = DestinationLoss {
        lanes: vec![LostLane { generation: 0, lane: 0, remembered: Some(Seq(3)) }],
        ..DestinationLoss::default()
    };
    for dry_run in [true, false] {
        let done = outbox.operator().dry_run(dry_run).reapply_lost(D, &lost, None).unwrap();
        assert_eq!(done, RewindReport { first: Seq(4), from: Seq(20), events: 17, reapplied: false });
    }
    let lanes = outbox.cursors(|lane| (lane.acked.0, lane.reached.0, lane.acked_above.unwrap().as_slice().to_vec()));
    assert_eq!(lanes, [(3, 3, [5, 8, 15, 18].map(|seq| (Seq(seq), Seq(seq))).to_vec())]);
    outbox.healthy();
}

pub(super) fn a_rename_moves_all_state_and_keeps_the_state_name(create: Create) {
    const NEW: &str = "shop.new";
    let mut outbox = troubled(create);
    outbox.write(|tx| tx.append_replay(1, &NewBody::default(), Millis(1)).map(drop));
    outbox.lanes.register(NEW, 1.into(), StartPosition::Earliest).unwrap();
    assert_eq!(
        refused(outbox.operator().begin_rename(NEW, D)),
        "shop.audit already has delivered events or dead letters"
    );
    let (before, rows) =
        (outbox.lanes.load(D, 0).unwrap().0, outbox.operator().dry_run(true).begin_rename(D, NEW).unwrap());
    assert_eq!(outbox.operator().begin_rename(D, NEW).unwrap(), rows);
    assert_eq!(outbox.read(|state| state.unfinished_renames()), [(D.into(), NEW.into())]);
    assert!(!outbox.operator().has_renamed(D, NEW).unwrap());
    outbox.operator().finish_rename(D, NEW, false).unwrap();
    assert!(outbox.operator().has_renamed(D, NEW).unwrap());
    assert_eq!(outbox.read(|state| state.unfinished_renames()), []);
    assert_eq!(outbox.cursors(|lane| (lane.destination, lane.reached)), [(NEW.into(), Seq::ZERO)]);
    assert_eq!(outbox.lanes.load(NEW, 0).unwrap().0, before);
    assert_eq!(outbox.read(|state| state.envelope(Seq(31))).unwrap().only_for.as_deref(), Some(NEW));
    assert_eq!(outbox.lanes.state_name(NEW).unwrap(), D);
    assert_ne!(outbox.lanes.state_name(D).unwrap(), D);
    outbox.healthy();
}

pub(super) fn a_destination_is_forgotten_once_its_dead_letters_are_resolved(create: Create) {
    let mut outbox = troubled(create);
    assert_eq!(refused(outbox.operator().forget(D)), "shop.audit has 1 unresolved dead letters");
    outbox.operator().discard(&DeadFilter::default()).unwrap();
    outbox.operator().skip(D, &[Seq(25)]).unwrap();
    for dry_run in [true, false] {
        assert_eq!(
            outbox.operator().dry_run(dry_run).forget(D).unwrap(),
            ForgetReport { acked: Seq(7), events: 23, letters: 1 }
        );
    }
    assert_eq!(outbox.read(|state| state.count_state(D)), 0);
    outbox.lanes.register(D, 2.into(), StartPosition::Now).unwrap();
    outbox.healthy();
}

pub(super) fn the_outlook_names_gaps_and_pauses(create: Create) {
    let outbox = troubled(create);
    outbox.harness.lose(&[25]);
    outbox.operator().pause(D, &OperationScope::Destination).unwrap();
    let outlook = outbox.read(|state| operations::outlook(state, D, &2.into(), StartPosition::Now));
    let obstacles: Vec<_> = outlook.obstacles.iter().map(ToString::to_string).collect();
    assert_eq!(
        obstacles,
        ["shop.audit stops at a gap in the log: events 25 to 25 are missing", "shop.audit is paused"]
    );
    assert_eq!(outlook.generation, 1);
}

pub(super) fn selectors_are_checked_against_the_stored_values(create: Create) {
    let outbox = troubled(create);
    let check = |selector: CommandSelector<'_>| selector.check(&[outbox.store()]);
    assert_eq!(check(CommandSelector::Pattern("*")).unwrap(), [""; 0]);
    let filter = DeadFilter { destination: Some(D.into()), key: Some("k1".into()), ..DeadFilter::default() };
    assert_eq!(
        check(CommandSelector::Dead(&filter)).unwrap(),
        [r#"no dead letter has the key "k1"; known values: "k4""#]
    );
    let message = refused(check(CommandSelector::Events(&OperationScope::Topic("ord*".into()))));
    assert_eq!(message, r#"the topic "ord*" is a pattern, but an exact name is required; known values: "orders""#);
}
