//! What a settlement writes, and what a lane is loaded with.

use litepost_core::pipeline::{
    BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, OperatorDecisions, Settlement, WitnessEvent,
};
use litepost_core::{DeadReason, LaneAssignment, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::{FormerAssignment, SettlementOutcome, StartPosition};
use litepost_store::operations::{AuditAttribution, OperationScope};
use litepost_store::{LaneWrite, StoreError, StoredValue, status};

use super::Create;
use super::fixture::{D, Outbox, claim, granted, held};

fn acked(seq: i64) -> Settlement {
    Settlement {
        acked: Seq(seq),
        added: DeliveryCounters { delivered: seq, ..DeliveryCounters::default() },
        ..Settlement::default()
    }
}

fn former() -> FormerAssignment {
    let split = LaneAssignment { ordering: Ordering::Strict, ..5.into() };
    FormerAssignment { generation: 0, split, counts: true, reached: vec![Seq(7), Seq(0), Seq(12)] }
}

pub(super) fn a_settlement_is_refused_if_its_witness_is_not_in_the_log(create: Create) {
    let outbox = Outbox::new(create, 3, 1);
    let mut store = outbox.store().lanes().unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let id = outbox.read(|state| state.event(Seq(2))).unwrap().id.to_string();
    let about = |seq, id: &str| Settlement { witness: Some(WitnessEvent { seq: Seq(seq), id: id.into() }), ..acked(2) };
    for (seq, id) in [(2, "another"), (9, id.as_str()), (1, id.as_str())] {
        assert_eq!(store.settle(&[(&lease, &about(seq, id))], Millis(1)).unwrap(), [SettlementOutcome::LeaseLost]);
        assert_eq!(outbox.cursors(|lane| lane.acked), [Seq(0)]);
    }
    assert_eq!(store.settle(&[(&lease, &about(2, &id))], Millis(1)).unwrap(), [SettlementOutcome::Committed]);
}

pub(super) fn a_lost_lease_writes_nothing_and_harms_no_other(create: Create) {
    let outbox = Outbox::new(create, 9, 1);
    let mut one = outbox.store().lanes().unwrap();
    one.register("shop.other", 1.into(), StartPosition::Earliest).unwrap();
    let lost = granted(one.acquire(D, 0, &claim("a"), None).unwrap());
    let seen = held(one.acquire(D, 0, &claim("b"), None).unwrap());
    granted(one.acquire(D, 0, &claim("b"), Some(&seen)).unwrap());
    let other = granted(one.acquire("shop.other", 0, &claim("a"), None).unwrap());
    let letter = DeadLetter {
        seq: Seq(2),
        reason: DeadReason::Permanent,
        attempts: 1,
        error_code: Some("400".into()),
        error: Some("no".into()),
    };
    let full = Settlement { dead: vec![letter], durable: true, ..acked(5) };
    let answer = one.settle(&[(&lost, &full), (&other, &full)], Millis(77)).unwrap();
    assert_eq!(answer, [SettlementOutcome::LeaseLost, SettlementOutcome::Committed]);
    assert_eq!(one.load(D, 0).unwrap().0.acked, Seq(0));
    assert_eq!(one.load("shop.other", 0).unwrap().0.acked, Seq(5));
    let letters = outbox.read(|state| state.dead_letters(&DeadFilter::default()));
    let [only] = letters.as_slice() else { panic!("{letters:?}") };
    assert_eq!((only.destination.as_str(), only.seq, only.reason.as_str()), ("shop.other", Seq(2), "permanent"));
    let whole = outbox.read(|state| state.dead_letter(only.dead_id, usize::MAX)).unwrap().0;
    assert_eq!(whole.payload, StoredValue::Text("{\"n\":1}".into()));
    assert_eq!(outbox.read(|state| state.dead_letter(99, 0)), None);
}

pub(super) fn what_was_settled_is_loaded_again(create: Create) {
    let outbox = Outbox::new(create, 30, 1);
    let mut store = outbox.store().lanes().unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let line = OrderingGroup { kind: OrderingGroupKind::Key, name: "k1".into() };
    let waits = BlockedGroup {
        first: Seq(3),
        waiting: 2,
        state: BlockedState::Backoff,
        attempts: 4,
        error_code: Some("500".into()),
        error: None,
        blocked_at: Millis(5),
        next_attempt: Millis(6),
    };
    let mut above = SeqRanges::default();
    above.insert_range(Seq(12), Seq(14));
    let settlement =
        Settlement { acked_above: above.clone(), blocked: vec![(line.clone(), waits.clone())], ..acked(10) };
    assert_eq!(store.settle(&[(&lease, &settlement)], Millis(9)).unwrap(), [SettlementOutcome::Committed]);
    let (state, row) = store.load(D, 0).unwrap();
    assert_eq!((state.acked, &state.acked_above), (Seq(10), &above));
    assert_eq!(state.blocked.get(&line), Some(&waits));
    assert_eq!((row.counters.delivered, row.updated_at), (10, Millis(9)));
    let status = outbox.read(|state| status::read(state, Millis(0)));
    assert_eq!((status.destinations[0].pending, status.destinations[0].blocked_keys), (30 - 10 - 3 + 2, 1));
    let released = Settlement { released: vec![line], ..acked(11) };
    store.settle(&[(&lease, &released)], Millis(9)).unwrap();
    assert!(store.load(D, 0).unwrap().0.blocked.is_empty());
    let back = store.settle(&[(&lease, &acked(4))], Millis(9)).unwrap_err();
    assert!(matches!(back, StoreError::CursorBack { found: Seq(11), .. }), "{back}");
    let letter = DeadLetter { seq: Seq(99), reason: DeadReason::Expired, attempts: 0, error_code: None, error: None };
    let gone = Settlement { dead: vec![letter], ..acked(20) };
    let error = store.settle(&[(&lease, &gone)], Millis(9)).unwrap_err();
    assert_eq!(error.to_string(), "event 99 is not in the log");
    assert_eq!(store.load(D, 0).unwrap().0.acked, Seq(11), "a settlement that fails writes nothing");
}

pub(super) fn a_scheduled_event_ages_only_from_its_due_time(create: Create) {
    let outbox = Outbox::new(create, 3, 1);
    let mut store = outbox.store().lanes().unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let line = |name: &str| OrderingGroup { kind: OrderingGroupKind::Key, name: name.into() };
    let waits = |first, state, next| BlockedGroup {
        first: Seq(first),
        waiting: 1,
        state,
        attempts: 0,
        error_code: None,
        error: None,
        blocked_at: Millis(5),
        next_attempt: Millis(next),
    };
    let settle = |store: &mut Box<dyn LaneWrite>, name: &str, waits| {
        let settlement = Settlement { acked: Seq(3), blocked: vec![(line(name), waits)], ..Settlement::default() };
        assert_eq!(store.settle(&[(&lease, &settlement)], Millis(9)).unwrap(), [SettlementOutcome::Committed]);
    };
    let at = |now| {
        let status = outbox.read(|state| status::read(state, Millis(now)));
        let found = &status.destinations[0];
        (found.pending, found.scheduled, found.blocked_keys, found.oldest_age_ms, found.blocked_age_ms)
    };
    settle(&mut store, "k1", waits(2, BlockedState::Scheduled, 1_000));
    assert_eq!(at(999), (1, 1, 0, None, None), "written long ago, and nobody waits for it yet");
    assert_eq!(at(1_600), (1, 1, 0, Some(600), None));
    settle(&mut store, "k2", waits(3, BlockedState::Backoff, 2_000));
    // It was written after these times by the machine's clock.
    assert_eq!(at(405), (2, 1, 1, Some(0), Some(400)));
}

pub(super) fn only_the_named_key_is_released(create: Create) {
    let outbox = Outbox::new(create, 30, 2);
    let mut store = outbox.store().lanes().unwrap();
    let lanes = [0, 1].map(|lane| granted(store.acquire(D, lane, &claim("a"), None).unwrap()));
    let line = |kind| OrderingGroup { kind, name: "k1".into() };
    let waits = BlockedGroup {
        first: Seq(2),
        waiting: 1,
        state: BlockedState::Backoff,
        attempts: 1,
        error_code: None,
        error: None,
        blocked_at: Millis(1),
        next_attempt: Millis(2),
    };
    let blocked = vec![(line(OrderingGroupKind::Key), waits.clone()), (line(OrderingGroupKind::Topic), waits)];
    let block = Settlement { acked: Seq(5), blocked, ..Settlement::default() };
    store.settle(&[(&lanes[0], &block), (&lanes[1], &block)], Millis(1)).unwrap();
    let release = Settlement { acked: Seq(5), released: vec![line(OrderingGroupKind::Key)], ..Settlement::default() };
    store.settle(&[(&lanes[0], &release)], Millis(1)).unwrap();
    let mut left = outbox.keys(|key| (key.lane, key.line.kind.as_str()));
    left.sort_unstable();
    assert_eq!(left, [(0, "topic"), (1, "key"), (1, "topic")]);
}

pub(super) fn a_settlement_updates_all_counters_and_removes_used_skip_marks(create: Create) {
    let outbox = Outbox::new(create, 30, 2);
    let mut store = outbox.store().lanes().unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let marks = [(D, 3), (D, 4), ("shop.other", 3)];
    outbox.write(|tx| marks.iter().try_for_each(|mark| tx.mark_skipped(mark.0, Seq(mark.1)).map(drop)));
    let letter = |seq, reason| DeadLetter { seq: Seq(seq), reason, attempts: 0, error_code: None, error: None };
    let added = DeliveryCounters { delivered: 5, dead: 1, expired: 2, skipped: 1, unrouted: 3 };
    let dead = vec![
        letter(3, DeadReason::Skipped),
        letter(4, DeadReason::Permanent),
        letter(5, DeadReason::Expired),
        letter(6, DeadReason::Expired),
    ];
    let delivered = vec![("orders".into(), 4)];
    let one = Settlement { acked: Seq(12), added, dead, delivered, reached: Seq(9), ..Settlement::default() };
    store.settle(&[(&lease, &one)], Millis(1)).unwrap();
    let two = Settlement { acked: Seq(12), reached: Seq(3), ..Settlement::default() };
    store.settle(&[(&lease, &two)], Millis(2)).unwrap();
    let (_, row) = store.load(D, 0).unwrap();
    assert_eq!((row.counters, row.reached), (added, Seq(9)));
    let tallies = outbox.tallies(|tally| (tally.topic, tally.delivered, tally.dead));
    assert_eq!(tallies, [(String::new(), 1, 0), ("orders".into(), 4, 4)], "one delivery named no topic");
    assert_eq!(marks.map(|mark| outbox.read(|state| state.is_skipped(mark.0, Seq(mark.1)))), [false, true, true]);
    // `state_since` changes only with the state.
    for (state, at, since) in [("open", 5, 5), ("open", 9, 5), ("closed", 11, 11)] {
        assert!(store.set_health(&lease, state, None, Millis(at)).unwrap());
        assert_eq!(store.load(D, 0).unwrap().1.state_since, Some(Millis(since)), "{state} at {at}");
    }
}

pub(super) fn a_lane_is_loaded_with_operator_decisions_and_former_splits(create: Create) {
    let mut outbox = Outbox::new(create, 30, 2);
    outbox.lanes.register("shop.other", 1.into(), StartPosition::Earliest).unwrap();
    let mut operator = outbox.operator();
    for (destination, seq, key) in [(D, 3, "k1"), ("shop.other", 4, "k2")] {
        operator.skip(destination, &[Seq(seq)]).unwrap();
        operator.pause(destination, &OperationScope::Key(key.into())).unwrap();
    }
    operator.pause(D, &OperationScope::Topic("bulk".into())).unwrap();
    outbox.write(|tx| {
        tx.accept_gap(Seq(40), Seq(44), &AuditAttribution::default(), Millis(0))
            .and_then(|()| tx.save_split(D, &former()))
    });
    let (state, row) = outbox.lanes.load(D, 0).unwrap();
    let mut expected = OperatorDecisions {
        skips: [Seq(3)].into(),
        paused_topics: ["bulk".into()].into(),
        paused_keys: ["k1".into()].into(),
        ..OperatorDecisions::default()
    };
    expected.holes.insert_range(Seq(40), Seq(44));
    assert_eq!(state.decisions, expected);
    assert_eq!(*row.former, [former()]);
}

pub(super) fn adding_a_ledger_clears_the_confirmed_positions_of_that_destination(create: Create) {
    let (mut outbox, both) = (Outbox::new(create, 30, 2), [D, "shop.other"]);
    outbox.write(|tx| both.iter().try_for_each(|name| tx.save_split(name, &former())));
    outbox.lanes.note_ledger(D, true).unwrap();
    assert_eq!(
        both.map(|name| outbox.read(|state| state.former_splits(name)).remove(0).reached),
        [vec![], former().reached]
    );
}
