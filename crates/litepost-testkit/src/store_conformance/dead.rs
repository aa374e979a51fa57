//! Replaying, editing, discarding and purging dead letters.

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, LaneAssignment, Seq, TopicFilter};
use litepost_store::StoredValue;
use litepost_store::admin::BlockedGroupInLane;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{NewBody, ReplayedDeadLetter, head, oldest_hold};

use super::fixture::{D, Outbox, ids, key, letter, refused, settlement, waits};
use super::{Create, Input};

/// Twenty events, all passed; 3 expired, 5 and 15 (key `k4`) are dead.
fn three_dead(create: Create) -> Outbox {
    let mut outbox = Outbox::new(create, 20, 1);
    outbox.delivered(20, &[(3, DeadReason::Expired), (15, DeadReason::Permanent), (5, DeadReason::MaxAttempts)]);
    outbox.healthy();
    outbox
}

/// Thirty events. Of the key `k4` (5, 15, 25), some are dead and the rest are blocked.
fn held(create: Create, dead: &[(i64, DeadReason)], line: BlockedGroup) -> Outbox {
    let mut outbox = Outbox::new(create, 30, 1);
    outbox.settle(0, &settlement(30, dead, vec![(key("k4"), line)]));
    outbox.healthy();
    outbox
}

pub(super) fn an_edit_changes_the_replay_and_not_the_dead_letter(create: Create) {
    let outbox = three_dead(create);
    let body = NewBody { payload: Some(StoredValue::Text("8".into())), headers: Some(Some(r#"{"a":"b"}"#.into())) };
    assert_eq!(outbox.operator().replay_edited(3, &body).unwrap().replayed_as, Seq(21));
    let replay = outbox.read(|state| state.event(Seq(21))).unwrap();
    assert_eq!((replay.payload.as_str(), replay.headers.as_deref()), (Some("8"), Some(r#"{"a":"b"}"#)));
    let letter = outbox.read(|state| state.dead_letter(3, usize::MAX)).unwrap().0;
    assert_eq!((letter.payload, letter.headers), (StoredValue::Text(r#"{"n":4}"#.into()), None));
}

pub(super) fn a_replay_repeats_the_event_for_one_destination(create: Create) {
    let outbox = three_dead(create);
    let dry = outbox.replay_out_of_order(&DeadFilter::default(), true).unwrap();
    let done = outbox.replay_out_of_order(&DeadFilter::default(), false).unwrap();
    assert_eq!(dry, done);
    let id = outbox.read(|state| state.event(Seq(3))).unwrap().id.to_string();
    assert_eq!(
        done[0],
        ReplayedDeadLetter { dead_id: 1, destination: D.into(), id, seq: Seq(3), replayed_as: Seq(21), waits: false }
    );
    // In the order of the log, whatever their numbers are.
    assert_eq!(done.iter().map(|one| (one.dead_id, one.seq.0)).collect::<Vec<_>>(), [(1, 3), (3, 5), (2, 15)]);
    let content = |seq| {
        let event = outbox.read(|state| state.event(seq)).unwrap();
        (
            event.id.clone(),
            event.topic.clone(),
            event.key.clone(),
            event.kind.clone(),
            event.payload.bytes().to_vec(),
            event.created_at,
        )
    };
    for one in &done {
        assert_eq!(content(one.replayed_as), content(one.seq));
        assert_eq!(outbox.read(|state| state.envelope(one.replayed_as)).unwrap().only_for.as_deref(), Some(D));
    }
    assert_eq!(refused(outbox.operator().replay(&ids(&[2]))), "dead letter 2 was already replayed as event 23");
    assert_eq!(refused(outbox.operator().replay(&ids(&[9]))), "there is no dead letter 9");
    assert_eq!(refused(outbox.operator().replay_edited(9, &NewBody::default())), "there is no dead letter 9");
    assert_eq!(outbox.operator().replay(&DeadFilter::default()).unwrap(), [], "each once");
    assert_eq!(outbox.audit(), ["ann replay shop.audit why"], "a refusal and an empty selection leave no entry");
    outbox.healthy();
}

pub(super) fn only_resolved_dead_letters_are_purged_and_counted(create: Create) {
    let outbox = three_dead(create);
    let some = ids(&[1, 3]);
    assert_eq!(outbox.operator().purge(&DeadFilter::default(), 0).unwrap(), 0, "nobody has dealt with them");
    assert_eq!(outbox.operator().discard(&some).unwrap().len(), 2);
    assert_eq!(refused(outbox.operator().discard(&some)), "dead letter 1 was discarded");
    assert_eq!(refused(outbox.operator().replay(&some)), "dead letter 1 was discarded");
    assert_eq!(refused(outbox.operator().replay(&ids(&[2, 1]))), "dead letter 1 was discarded", "all or nothing");
    outbox.operator().replay(&ids(&[2])).unwrap();
    let hour = 3_600_000;
    // They died at 1, the beginning of 1970; "older than" counts from now.
    assert_eq!(
        outbox
            .operator()
            .purge(&DeadFilter { destination: Some("shop.none".into()), ..DeadFilter::default() }, hour)
            .unwrap(),
        0
    );
    assert_eq!(outbox.operator().purge(&DeadFilter::default(), i64::MAX).unwrap(), 0, "none is that old");
    assert_eq!(outbox.operator().dry_run(true).purge(&DeadFilter::default(), hour).unwrap(), 3);
    assert_eq!(outbox.operator().purge(&DeadFilter { limit: 2, ..DeadFilter::default() }, hour).unwrap(), 2);
    assert_eq!(outbox.cursors(|lane| lane.purged), [2]);
    outbox.healthy();
    assert_eq!(outbox.operator().purge(&DeadFilter::default(), hour).unwrap(), 1);
    assert_eq!(outbox.cursors(|lane| lane.purged), [3]);
    assert_eq!(outbox.tallies(|tally| tally.purged), [3]);
    outbox.healthy();
}

pub(super) fn dead_letters_go_back_in_front_of_their_held_key(create: Create) {
    use DeadReason::{Expired, MaxAge, Permanent, Skipped};
    for (older, newer) in [(Permanent, MaxAge), (Expired, MaxAge), (MaxAge, Skipped)] {
        let outbox = held(create, &[(5, older), (15, newer)], waits(25, 1, BlockedState::Held));
        let done = outbox.operator().replay_in_order(D, "k4").unwrap();
        assert!(done.put_back);
        assert_eq!(
            done.replayed.iter().map(|one| (one.seq.0, one.replayed_as.0)).collect::<Vec<_>>(),
            [(5, 5), (15, 15)]
        );
        assert_eq!(
            outbox.keys(|BlockedGroupInLane { row, .. }| (
                row.first.0,
                row.waiting,
                row.state,
                row.attempts,
                row.error
            )),
            [(5, 3, BlockedState::Releasing, 0, None)]
        );
        let standing = |seq| outbox.journeys(seq).remove(0).standing;
        assert_eq!((&*standing(5), &*standing(25)), ("releasing", "behind"));
        assert_eq!(outbox.read(head), Seq(30), "nothing is appended");
        assert_eq!(
            outbox.cursors(|lane| lane.counters),
            [DeliveryCounters { delivered: 27, ..DeliveryCounters::default() }]
        );
        assert_eq!(outbox.tallies(|tally| tally.dead), [0]);
        outbox.healthy();
        assert!(refused(outbox.operator().replay_in_order(D, "k4")).contains("no dead letter with the key k4"));
    }
}

pub(super) fn an_event_that_was_skipped_before_a_hold_stays_a_dead_letter(create: Create) {
    let outbox = held(create, &[(5, DeadReason::Skipped), (15, DeadReason::MaxAge)], waits(25, 1, BlockedState::Held));
    let hold = outbox.read(|state| oldest_hold(state, D)).unwrap();
    assert_eq!((hold.refusal, hold.holding_letter.unwrap().dead_id), (None, 2));

    let report = outbox.operator().replay_in_order(D, "k4").unwrap();
    assert_eq!(report.replayed.iter().map(|one| one.seq).collect::<Vec<_>>(), [Seq(15)]);
    assert_eq!(outbox.keys(|key| (key.row.first, key.row.state)), [(Seq(15), BlockedState::Releasing)]);
    outbox.healthy();
}

pub(super) fn a_dead_letter_that_holds_nothing_goes_ahead_of_blocked_events(create: Create) {
    let outbox = held(create, &[(5, DeadReason::Permanent)], waits(15, 2, BlockedState::Backoff));
    let done = outbox.operator().replay_in_order(D, "k4").unwrap();
    assert_eq!((done.put_back, done.replayed[0].replayed_as), (true, Seq(5)));
    assert_eq!(outbox.keys(|key| key.row.waiting), [3]);
    outbox.healthy();
    let outbox = held(create, &[(25, DeadReason::Permanent)], waits(5, 2, BlockedState::Held));
    assert_eq!(refused(outbox.operator().replay_in_order(D, "k4")), "dead letter 1 is newer than the held event 5");
    let outbox = held(create, &[(5, DeadReason::Permanent)], waits(15, 2, BlockedState::Held));
    assert!(refused(outbox.operator().replay_in_order(D, "k5")).contains("no dead letter with the key k5"));
    assert!(refused(outbox.operator().replay_in_order("shop.none", "k4")).contains("shop.none is not registered"));
}

pub(super) fn held_events_are_appended_again_when_a_settled_event_is_between(create: Create) {
    let outbox = held(create, &[(5, DeadReason::Permanent)], waits(25, 1, BlockedState::Held));
    assert_eq!(outbox.operator().replay_in_order(D, "k4").unwrap().replayed, [], "15 has overtaken it");

    let dry = outbox.replay_out_of_order(&ids(&[1]), true).unwrap();
    assert_eq!(outbox.replay_out_of_order(&ids(&[1]), false).unwrap(), dry);
    assert_eq!((dry[0].replayed_as, outbox.read(head)), (Seq(31), Seq(32)));
    let [original, copy] = [25, 32].map(|seq| outbox.read(|state| state.event(Seq(seq))).unwrap());
    assert_eq!((&*copy.id, copy.payload.bytes()), (&*original.id, original.payload.bytes()));
    assert_eq!(copy.only_for.as_deref(), Some(D));
    assert_eq!(outbox.journeys(25).remove(0).standing, "replayed");
    assert!(outbox.keys(|key| key.lane).is_empty());
    outbox.healthy();
}

pub(super) fn dead_letters_are_put_back_after_pruning(create: Create) {
    let outbox =
        held(create, &[(5, DeadReason::Permanent), (15, DeadReason::Permanent)], waits(25, 1, BlockedState::Held));
    outbox.harness.lose(&[1, 2, 3, 4, 5]);
    assert!(outbox.operator().replay_in_order(D, "k4").unwrap().put_back);
    assert_eq!(outbox.read(|state| state.event(Seq(5))).unwrap().seq, Seq(5));
    assert_eq!(outbox.keys(|key| key.row.first), [Seq(5)]);
}

pub(super) fn priority_topics_are_put_back_in_their_own_lane(create: Create) {
    let split = LaneAssignment { lanes: 2, priority: TopicFilter::parse(["alarms"]).unwrap(), ..1.into() };
    let mut outbox = Outbox::new(create, 0, split);
    outbox.harness.enqueue(&["orders", "alarms", "orders", "alarms"].map(|topic| Input::new(topic, "k", "1")));
    // Lane 1 has the alarms.
    for (lane, topic, dead, waiting) in [(0, "orders", 1, 3), (1, "alarms", 2, 4)] {
        let settlement = Settlement {
            acked: Seq(4),
            added: DeliveryCounters { dead: 1, unrouted: 2, ..DeliveryCounters::default() },
            dead: vec![letter(dead, DeadReason::Permanent)],
            blocked: vec![(key("k"), waits(waiting, 1, BlockedState::Held))],
            ..Settlement::default()
        };
        outbox.settle(lane, &settlement);
        assert_eq!(outbox.read(|state| state.dead_letters_at(D, Seq(dead)))[0].topic, topic);
    }
    outbox.healthy();
    let done = outbox.operator().replay_in_order(D, "k").unwrap();
    assert!(done.put_back);
    assert_eq!(done.replayed.iter().map(|one| one.replayed_as.0).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(outbox.keys(|key| (key.lane, key.row.first.0, key.row.waiting)), [(0, 1, 2), (1, 2, 2)]);
    outbox.healthy();
}
