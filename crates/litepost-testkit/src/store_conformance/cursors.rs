//! Operations that mark events or move cursors.

use litepost_core::pipeline::{BlockedState, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, LaneAssignment, Millis, Seq, SeqRanges};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::StartPosition;
use litepost_store::operations::{CursorMove, OperationScope, RewindReport, RewindTo};

use super::Create;
use super::fixture::{D, Outbox, Renew as _, ids, key, refused, settlement, waits};

/// The cursor and the number of settled events after it, for each lane.
fn positions(outbox: &Outbox) -> Vec<(i64, i64)> {
    outbox.cursors(|lane| (lane.acked.0, lane.acked_above.unwrap().count()))
}

fn seqs(of: &[i64]) -> Vec<Seq> {
    of.iter().copied().map(Seq).collect()
}

/// Thirty events: 1 to 20 passed, of which 4 and 14 (key `k3`) wait; 25 and 26 settled above.
fn under_way(create: Create) -> Outbox {
    let mut outbox = Outbox::new(create, 30, 1);
    let mut above = SeqRanges::default();
    above.insert_range(Seq(25), Seq(26));
    let settlement = Settlement {
        acked: Seq(20),
        acked_above: above,
        added: DeliveryCounters { delivered: 20, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 20)],
        blocked: vec![(key("k3"), waits(4, 2, BlockedState::Backoff))],
        ..Settlement::default()
    };
    outbox.settle(0, &settlement);
    outbox.healthy();
    outbox
}

pub(super) fn only_pending_events_are_skipped_and_each_once(create: Create) {
    let outbox = under_way(create);
    for settled in [3, 5, 20, 25, 26] {
        let said = refused(outbox.operator().skip(D, &[Seq(21), Seq(settled)]));
        assert_eq!(said, format!("shop.audit has already settled event {settled}"));
    }
    assert!(!outbox.read(|state| state.is_skipped(D, Seq(21))), "all or nothing");
    assert_eq!(
        refused(outbox.operator().skip(D, &[Seq(31)])),
        "event 31 is not in the log, which contains events 1 to 30"
    );
    assert_eq!(
        refused(outbox.operator().skip(D, &[Seq(0)])),
        "event 0 is not in the log, which contains events 1 to 30"
    );
    let open = seqs(&[4, 14, 21, 24, 27, 30]);
    assert_eq!(outbox.operator().skip(D, &open).unwrap(), open);
    assert_eq!(outbox.operator().skip(D, &open).unwrap(), []);
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Key("k3".into()), None).unwrap(), []);
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Key("k1".into()), None).unwrap(), seqs(&[22]));
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Topic("other".into()), None).unwrap(), []);
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Destination, Some(Seq(28))).unwrap(), seqs(&[23, 28]));
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Destination, None).unwrap(), seqs(&[29]));
    let empty = Outbox::new(create, 0, 1);
    assert_eq!(refused(empty.operator().skip(D, &[Seq(1)])), "event 1 is not in the log, which is empty");
}

pub(super) fn an_event_is_pending_only_in_its_own_lane(create: Create) {
    let mut outbox = Outbox::new(create, 10, 2);
    // Lane 0 has looked at everything, lane 1 at nothing.
    let unrouted = i64::try_from((1..=10).filter(|n| lane_of(*n) == 1).count()).unwrap();
    assert!((1..10).contains(&unrouted), "both lanes have keys");
    let added = DeliveryCounters { delivered: 10 - unrouted, unrouted, ..DeliveryCounters::default() };
    let delivered = vec![("orders".into(), 10 - unrouted)];
    outbox.settle(0, &Settlement { acked: Seq(10), added, delivered, ..Settlement::default() });
    let of = |lane| (1..=10).filter(|n| lane_of(*n) == lane).map(Seq).collect::<Vec<_>>();
    assert_eq!(outbox.operator().skip_all(D, &OperationScope::Destination, None).unwrap(), of(1));
    assert!(refused(outbox.operator().skip(D, &of(0)[..1])).contains("has already settled event"));
}

fn lane_of(seq: i64) -> u32 {
    let split = LaneAssignment::from(2);
    let mut event = litepost_core::Event::new(Seq(seq), "", "orders", "{}");
    event.key = Some(format!("k{}", (seq - 1) % 10).as_str().into());
    split.lane_of(&event)
}

pub(super) fn gaps_ahead_of_the_cursor_are_accepted(create: Create) {
    let mut outbox = Outbox::new(create, 12, 1);
    assert!(refused(outbox.operator().accept_holes(D)).contains("is not stalled at a gap in the log"));
    outbox.delivered(2, &[]);
    outbox.harness.lose(&[1, 3, 4, 8]);
    let found = outbox.operator().accept_holes(D).unwrap();
    assert_eq!(found, [(Seq(3), Seq(4)), (Seq(8), Seq(8))]);
    let accepted = || outbox.read(|state| state.decisions(D)).holes.as_slice().to_vec();
    assert_eq!(accepted(), found);
    // A hole that has grown is accepted again, as a whole.
    outbox.harness.lose(&[5]);
    assert_eq!(outbox.operator().accept_holes(D).unwrap()[0], (Seq(3), Seq(5)));
    assert_eq!(accepted()[0], (Seq(3), Seq(5)));
}

pub(super) fn a_rewind_stays_within_the_log_and_keeps_the_counters_balanced(create: Create) {
    let outbox = under_way(create);
    assert_eq!(refused(outbox.operator().rewind(D, RewindTo::Seq(Seq(31)))), "the log ends at event 30");
    let waits = refused(outbox.operator().rewind(D, RewindTo::Seq(Seq(5))));
    assert_eq!(waits, "event 4 (ordering group k3) comes before event 5 and is still pending");
    let far = RewindTo::Time(Millis(i64::MAX));
    assert!(refused(outbox.operator().rewind(D, far)).contains("no event in the log was written at or after"));
    let back = RewindReport { first: Seq(4), from: Seq(26), events: 23, reapplied: false };
    assert_eq!(outbox.operator().dry_run(true).rewind(D, RewindTo::Seq(Seq(4))).unwrap(), back);
    assert_eq!(positions(&outbox), [(20, 2)]);
    assert_eq!(outbox.operator().rewind(D, RewindTo::Seq(Seq(4))).unwrap(), back);
    assert_eq!(positions(&outbox), [(3, 0)]);
    assert_eq!(outbox.keys(|key| key), []);
    assert_eq!(outbox.tallies(|tally| tally.rewound), [23]);
    outbox.healthy();
    // A rewind to the cursor or beyond it reads nothing again.
    for (to, events) in [(4, 0), (30, 0)] {
        let stays = outbox.operator().rewind(D, RewindTo::Seq(Seq(to))).unwrap();
        assert_eq!((stays.first, stays.events), (Seq(to), events));
        assert_eq!(positions(&outbox), [(3, 0)]);
    }
    outbox.healthy();
    outbox.harness.lose(&[1, 2]);
    let gone = refused(outbox.operator().rewind(D, RewindTo::Seq(Seq(2))));
    assert_eq!(gone, "event 2 has been pruned; the oldest event in the log is 3");
    assert_eq!(outbox.operator().rewind(D, RewindTo::Seq(Seq(3))).unwrap().first, Seq(3));
    assert_eq!(outbox.operator().rewind(D, RewindTo::Time(Millis(0))).unwrap().first, Seq(3), "the oldest");
    assert_eq!(refused(Outbox::new(create, 0, 1).operator().rewind(D, RewindTo::Seq(Seq(1)))), "the log is empty");
    assert!(outbox.audit().iter().all(|entry| entry == "ann rewind shop.audit why") && outbox.audit().len() == 5);
}

pub(super) fn rewinding_a_ledger_needs_confirmation_and_starts_a_generation(create: Create) {
    let mut outbox = Outbox::new(create, 10, 2);
    outbox.lanes.note_ledger(D, true).unwrap();
    let lane = |acked| Settlement {
        acked: Seq(acked),
        reached: Seq(acked),
        added: DeliveryCounters { delivered: acked, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), acked)],
        ..Settlement::default()
    };
    outbox.settle(0, &lane(9));
    outbox.settle(1, &lane(5));
    assert!(refused(outbox.operator().rewind(D, RewindTo::Seq(Seq(3)))).contains("applies each event exactly once"));
    let mut operator = outbox.operator().reapply(true);
    assert_eq!(
        refused(operator.rewind(D, RewindTo::Seq(Seq(7)))),
        "lane 1 has only reached event 5, which is before the rewind position"
    );
    let done = operator.rewind(D, RewindTo::Seq(Seq(6))).unwrap();
    assert_eq!(done, RewindReport { first: Seq(6), from: Seq(9), events: 4, reapplied: true });
    assert_eq!(outbox.cursors(|lane| (lane.acked.0, lane.generation, lane.reached.0)), [(5, 1, 0); 2]);
    assert_eq!(outbox.former_splits(), [(0, 2, false)]);
    operator.rewind(D, RewindTo::Seq(Seq(2))).unwrap();
    assert_eq!(outbox.former_splits(), [(0, 2, false), (1, 2, false)]);
    // Without a ledger, no former split is kept.
    let plain = under_way(create);
    assert!(!plain.operator().reapply(true).rewind(D, RewindTo::Seq(Seq(4))).unwrap().reapplied);
    assert_eq!(plain.former_splits(), []);
}

pub(super) fn fast_forward_counts_pending_events_as_delivered(create: Create) {
    let mut outbox = under_way(create);
    outbox.lanes.register("shop.other", 1.into(), StartPosition::Earliest).unwrap();
    assert_eq!(
        refused(outbox.operator().fast_forward(Some("shop.none"), None)),
        "destination shop.none is not registered in this outbox"
    );
    let to = |outbox: &Outbox, to| outbox.operator().fast_forward(Some(D), Some(Seq(to)));
    assert_eq!(refused(to(&outbox, 31)), "the cursor cannot be moved to 31: it must be between 26 and 30");
    assert_eq!(refused(to(&outbox, 25)), "the cursor cannot be moved to 25: it must be between 26 and 30");
    let done = to(&outbox, 26).unwrap();
    // Of 26 positions 20 were delivered before; the other six were pending or waiting.
    let moved = |to, taken| CursorMove {
        destination: D.into(),
        lane: 0,
        from: Seq(20),
        to: Seq(to),
        taken_for_delivered: taken,
    };
    assert_eq!((done.epoch, done.lanes), (2, vec![moved(26, 6)]));
    assert_eq!(positions(&outbox), [(26, 0), (0, 0)]);
    assert_eq!(outbox.cursors(|lane| lane.counters.delivered), [26, 0]);
    assert_eq!(outbox.keys(|key| key), []);
    outbox.healthy();
    let all = outbox.operator().fast_forward(None, None).unwrap();
    let taken: Vec<(i64, i64)> = all.lanes.iter().map(|lane| (lane.to.0, lane.taken_for_delivered)).collect();
    assert_eq!(taken, [(30, 4), (30, 30)]);
    assert_eq!(outbox.operator().fast_forward(None, Some(Seq(30))).unwrap().lanes.len(), 2, "it may stay where it is");
    outbox.healthy();
    assert_eq!(outbox.audit().last().unwrap(), "ann fast-forward - why");
}

pub(super) fn a_new_epoch_leaves_no_cursor_beyond_the_log(create: Create) {
    let mut outbox = under_way(create);
    for (name, acked) in [("shop.beyond", 40), ("shop.end", 30), ("shop.within", 10)] {
        outbox.lanes.register(name, 1.into(), StartPosition::Earliest).unwrap();
        outbox.settle_for(name, 0, &settlement(acked, &[], Vec::new()));
    }
    let adopted = outbox.operator().dry_run(true).adopt().unwrap().lanes;
    assert_eq!(adopted.iter().map(|lane| (&*lane.destination, lane.to.0)).collect::<Vec<_>>(), [("shop.beyond", 30)]);
    let done = outbox.operator().fast_forward(Some(D), None).unwrap();
    let moved: Vec<_> = done.lanes.iter().map(|lane| (&*lane.destination, lane.to.0)).collect();
    assert_eq!(moved, [(D, 30), ("shop.beyond", 30)]);
    let lease = outbox.acquire(0, 600_000);
    assert_eq!(outbox.operator().force(true).adopt().unwrap().epoch, 3);
    assert!(!outbox.lanes.renew(&lease).unwrap());
}

pub(super) fn lanes_change_within_limits_and_a_ledger_keeps_the_former_split(create: Create) {
    let mut outbox = Outbox::new(create, 10, 2);
    for lanes in [0, 1_025] {
        let said = outbox.operator().change_lanes(D, lanes).unwrap_err().to_string();
        assert_eq!(said, "lanes must be between 1 and 1024");
    }
    let settlement = Settlement { acked: Seq(6), ..Settlement::default() };
    outbox.settle(0, &settlement);
    let changed = outbox.operator().change_lanes(D, 1_024).unwrap();
    assert_eq!((changed.from, changed.to, changed.between), (2, 1_024, 6), "one lane was six events ahead");
    assert_eq!(outbox.former_splits(), []);
    outbox.lanes.note_ledger(D, true).unwrap();
    outbox.operator().change_lanes(D, 3).unwrap();
    assert_eq!(outbox.former_splits(), [(1, 1024, true)]);
    // A destination that started in the middle of the log has passed only the later events.
    let mut late = Outbox::empty(create);
    late.fill(10);
    late.lanes.register(D, 1.into(), StartPosition::Now).unwrap();
    late.fill(5);
    let added = DeliveryCounters { delivered: 5, ..DeliveryCounters::default() };
    let delivered = vec![("orders".into(), 5)];
    late.settle(0, &Settlement { acked: Seq(15), added, delivered, ..Settlement::default() });
    late.operator().change_lanes(D, 2).unwrap();
    late.healthy();
}

pub(super) fn fast_forward_keeps_the_counts_of_dead_letters(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    outbox.delivered(10, &[(2, DeadReason::Permanent), (3, DeadReason::Expired), (4, DeadReason::Skipped)]);
    let done = outbox.operator().fast_forward(Some(D), Some(Seq(20))).unwrap();
    assert_eq!(done.lanes[0].taken_for_delivered, 10);
    let counters = DeliveryCounters { delivered: 17, dead: 1, expired: 1, skipped: 1, unrouted: 0 };
    assert_eq!(outbox.cursors(|lane| (lane.counters, lane.start_after)), [(counters, Seq::ZERO)]);
    outbox.healthy();
}

pub(super) fn a_rewind_delivers_a_replayed_event_once(create: Create) {
    let mut outbox = Outbox::new(create, 20, 1);
    outbox.delivered(20, &[(3, DeadReason::Permanent), (5, DeadReason::Permanent), (8, DeadReason::Permanent)]);
    assert_eq!(outbox.replay_out_of_order(&ids(&[2]), false).unwrap()[0].replayed_as, Seq(21));
    outbox.operator().discard(&ids(&[3])).unwrap();
    let replay = Settlement {
        acked: Seq(21),
        added: DeliveryCounters { delivered: 1, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 1)],
        ..Settlement::default()
    };
    outbox.settle(0, &replay);
    outbox.operator().rewind(D, RewindTo::Seq(Seq(2))).unwrap();
    let passes = |outbox: &Outbox| outbox.lanes.load(D, 0).unwrap().0.decisions.replayed;
    assert_eq!(passes(&outbox), [Seq(5)].into(), "21 stands for it");
    assert_eq!(outbox.operator().replay(&DeadFilter::default()).unwrap(), [], "3 is on its way already");
    outbox.healthy();
    outbox.settle(
        0,
        &Settlement {
            acked: Seq(21),
            added: DeliveryCounters { unrouted: 20, ..DeliveryCounters::default() },
            ..Settlement::default()
        },
    );
    assert_eq!(passes(&outbox), [].into(), "who is past it need not know");
}

pub(super) fn accepting_a_loss_clears_the_confirmed_positions(create: Create) {
    let mut outbox = Outbox::new(create, 10, 2);
    assert!(refused(outbox.operator().accept_loss(D)).contains("has not confirmed any events"));
    outbox.settle(1, &Settlement { reached: Seq(7), ..Settlement::default() });
    assert_eq!(outbox.operator().accept_loss(D).unwrap(), Seq(7));
    assert_eq!(outbox.cursors(|lane| lane.reached), [Seq::ZERO; 2]);
}
