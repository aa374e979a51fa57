//! Status, locate, verify, search and the lists, on one outbox with events in every state.

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, HeaderFilter, HintScope, Millis, OrderingGroup, OrderingGroupKind, Seq, TopicFilter};
use litepost_store::browse::{self, DeadSelection, WaitReason, WaitingListPosition};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::{DestinationFilter, RetentionPolicy, StartPosition};
use litepost_store::ledger::LaneHistory;
use litepost_store::locate::{DeliveryState, LookupMethod, locate};
use litepost_store::search::{self, SearchQuery};
use litepost_store::status::{self, DestinationCondition};
use litepost_store::verify::{VerifyReport, verify};
use litepost_store::{StoredValue, aside};

use super::fixture::{D, Outbox, claim, granted};
use super::{Create, Input};

/// Event `n` was written `10 * n` seconds after this.
const START: i64 = 1_750_000_000_000;

fn written(n: i64) -> Millis {
    Millis(START + n * 10_000)
}

/// A version 7 UUID with the time of event `n`.
fn id(n: i64) -> String {
    let at = written(n).0;
    format!("{:08x}-{:04x}-7000-8000-{n:012x}", at >> 16, at & 0xffff)
}

/// Event `n` has the key `k{n % 10}`. Every 50th has the topic `other`.
fn event(n: i64) -> Input {
    let input = Input::new(if n % 50 == 0 { "other" } else { "orders" }, &format!("k{}", n % 10), "aéé");
    Input { id: Some(id(n)), created_at: Some(written(n).0), ..input }
}

fn routing(destination: &str) -> DestinationFilter {
    let (topics, headers) = (TopicFilter::exact(["orders"]), HeaderFilter::default());
    DestinationFilter { destination: destination.into(), topics, headers, statements_only: false }
}

fn blocked(
    kind: OrderingGroupKind,
    name: &str,
    first: i64,
    waiting: i64,
    state: BlockedState,
    due: i64,
) -> (OrderingGroup, BlockedGroup) {
    let error = (state == BlockedState::Backoff).then(|| "no stock".into());
    let (first, blocked_at, next_attempt) = (Seq(first), written(190), written(due));
    let waits = BlockedGroup { first, waiting, state, attempts: 4, error_code: None, error, blocked_at, next_attempt };
    (OrderingGroup { kind, name: name.into() }, waits)
}

/// Up to event 180: three dead letters, two blocked keys, two scheduled events and three unrouted events.
fn settlement() -> Settlement {
    let letter = |seq, reason, error: &str| DeadLetter {
        seq: Seq(seq),
        reason,
        attempts: 3,
        error_code: Some("422".into()),
        error: Some(error.into()),
    };
    Settlement {
        acked: Seq(180),
        added: DeliveryCounters { delivered: 169, dead: 3, unrouted: 3, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 169)],
        blocked: vec![
            blocked(OrderingGroupKind::Key, "k3", 163, 2, BlockedState::Backoff, 300),
            blocked(OrderingGroupKind::Key, "k4", 174, 1, BlockedState::Held, 0),
            blocked(OrderingGroupKind::Event, "175", 175, 1, BlockedState::Scheduled, 500),
            blocked(OrderingGroupKind::Event, "176", 176, 1, BlockedState::Scheduled, 400),
        ],
        dead: vec![
            letter(7, DeadReason::Permanent, "order 7 is invalid"),
            letter(8, DeadReason::MaxAge, "timed out"),
            letter(17, DeadReason::Permanent, "order 17 is invalid"),
        ],
        reached: Seq(162),
        ..Settlement::default()
    }
}

/// Writes 200 events, then settles them as given and writes receipts.
fn deliver(create: Create, settlement: &Settlement) -> Outbox {
    let mut outbox = Outbox::empty(create);
    outbox.harness.enqueue(&(1..=200).map(event).collect::<Vec<_>>());
    let lanes = &mut outbox.lanes;
    lanes.register(D, 1.into(), StartPosition::Earliest).unwrap();
    let lease = granted(lanes.acquire(D, 0, &claim("relay"), None).unwrap());
    let configured = litepost_store::routing::ConfiguredDestination::list(&routing(D), StartPosition::Earliest, &[]);
    lanes.set_routing(&lease, &configured, false, written(200)).unwrap();
    lanes.settle(&[(&lease, settlement)], written(200)).unwrap();
    while lanes.write_receipts(86_400_000, written(201), 1_000).unwrap() > 0 {}
    while lanes.tend_aside(10, written(202)).unwrap().more {}
    assert!(lanes.release(&lease).unwrap());
    outbox
}

fn prune(outbox: &Outbox) {
    let mut lanes = outbox.store().lanes().unwrap();
    while lanes.prune_some(RetentionPolicy::default(), written(203)).unwrap().rows > 0 {}
}

pub(super) fn status_counts_events_in_every_state(create: Create) {
    let outbox = deliver(create, &settlement());
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let found = status::read(&*snapshot, written(210)).unwrap();
    assert_eq!((found.head, found.tail, found.growth.log_rows), (Seq(200), Some(Seq(1)), 200));
    assert_eq!((found.epoch, found.copied, found.max_pending, found.pauses), (1, false, None, vec![]));
    let [one] = &found.destinations[..] else { panic!("{:?}", found.destinations) };
    assert_eq!((one.pending, one.blocked_keys, one.held_keys, one.scheduled), (25, 2, 1, 2));
    assert_eq!((one.delivered, one.dead, one.dead_total), (169, 3, 3));
    assert_eq!((one.oldest_age_ms, one.blocked_age_ms), (Some(470_000), Some(200_000)));
    assert_eq!((one.blocked_error.as_deref(), one.condition), (Some("no stock"), DestinationCondition::NoRelayRunning));
    assert_eq!(status::pending(&*snapshot).unwrap(), [(D.to_owned(), 25)]);
    assert_eq!(status::unserved(&*snapshot, &TopicFilter::exact(["other"])).unwrap(), (4, Some(written(50))));
    let history = LaneHistory::read(&*snapshot, D).unwrap();
    assert_eq!((history.tokens(), history.confirmed()), (vec![(0, 1, 0)], vec![(0, 0, Seq(162))]));
}

pub(super) fn a_snapshot_ignores_later_commits(create: Create) {
    let outbox = Outbox::empty(create);
    outbox.harness.enqueue(&[event(1)]);
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    outbox.harness.enqueue(&[event(2)]);
    assert_eq!(snapshot.bounds().unwrap(), Some((Seq(1), Seq(1))));
    drop(snapshot);
    assert_eq!(reader.snapshot().unwrap().bounds().unwrap(), Some((Seq(1), Seq(2))));
}

pub(super) fn locate_reports_every_state(create: Create) {
    let outbox = deliver(create, &settlement());
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let life = |n, routing: &[DestinationFilter]| {
        locate(&*snapshot, &id(n), routing, &HintScope::default(), |_, _| {}).unwrap()
    };
    for n in [1, 2, 99, 200] {
        let found = life(n, &[]);
        assert_eq!((found.seq, found.found, found.created_at), (Some(Seq(n)), LookupMethod::ByTime, Some(written(n))));
        assert!(found.rows_read <= 17, "{} rows read for event {n}", found.rows_read);
    }
    let state = |n| life(n, &[routing(D)]).destinations.remove(0).state;
    let DeliveryState::Delivered { routed: true, receipt: Some(receipt) } = state(153) else {
        panic!("{:?}", state(153))
    };
    assert_eq!((receipt.first, receipt.last, receipt.to), (Seq(1), Seq(180), written(201)));
    assert!(matches!(state(8), DeliveryState::Dead { dead_id: 2, ref reason, attempts: 3, .. } if reason == "max_age"));
    let (line, why, error) = ("key \"k3\"".into(), "backoff".into(), Some("no stock".into()));
    assert_eq!(
        state(173),
        DeliveryState::Blocked { line, why, first: Seq(163), attempts: 4, error, next_attempt: written(300) }
    );
    assert_eq!(state(191), DeliveryState::Pending { before_it: 10, error: None });
    assert_eq!(state(50), DeliveryState::NotForIt);
    assert_eq!(life(50, &[]).destinations[0].state, DeliveryState::NotForIt, "by the stored filter");
    let unregistered = life(7, &[routing("shop.new")]).destinations.remove(1);
    assert_eq!(unregistered.destination, "shop.new");
    assert!(matches!(unregistered.state, DeliveryState::Pending { before_it: 6, .. }));
}

pub(super) fn locate_scans_for_ids_without_a_time(create: Create) {
    let mut events: Vec<_> = (1..=50).map(event).collect();
    (events[40].id, events[41].id) = (Some("order-41".into()), Some(id(-9_000)));
    let outbox = Outbox::empty(create);
    outbox.harness.enqueue(&events);
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let mut progress = Vec::new();
    let mut find = |id: &str| {
        let life = locate(&*snapshot, id, &[], &HintScope::default(), |read, of| progress.push((read, of))).unwrap();
        (life.seq, life.found)
    };
    assert_eq!(find("order-41"), (Some(Seq(41)), LookupMethod::ByScan));
    assert_eq!(find(&id(-9_000)), (Some(Seq(42)), LookupMethod::ByScan));
    assert_eq!(find("nothing"), (None, LookupMethod::Nowhere));
    assert_eq!(progress, [(50, 50)]);
}

pub(super) fn locate_finds_a_pruned_event_among_the_dead_letters(create: Create) {
    let outbox = deliver(create, &settlement());
    prune(&outbox);
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let life = |n| locate(&*snapshot, &id(n), &[], &HintScope::default(), |_, _| {}).unwrap();
    assert_eq!(
        [30, 163, 5_000].map(|n| life(n).found),
        [LookupMethod::PrunedOrNever, LookupMethod::ByTime, LookupMethod::Nowhere]
    );
    let dead = life(7);
    assert_eq!((dead.found, dead.seq, dead.key.as_deref()), (LookupMethod::AmongDead, Some(Seq(7)), Some("k7")));
    assert!(matches!(dead.destinations[0].state, DeliveryState::Dead { dead_id: 1, .. }));
}

pub(super) fn verify_passes_before_and_after_pruning(create: Create) {
    let outbox = deliver(create, &settlement());
    let whole = VerifyReport {
        oldest: Some(Seq(1)),
        newest: Some(Seq(200)),
        events: 200,
        lanes: 1,
        receipts: 1,
        imported_receipts: 0,
        copy: false,
        problems: vec![],
    };
    assert_eq!(verify(outbox.store()).unwrap(), whole);
    prune(&outbox);
    assert_eq!(
        verify(outbox.store()).unwrap(),
        VerifyReport { oldest: Some(Seq(181)), events: 20, receipts: 0, ..whole }
    );
}

pub(super) fn verify_reports_counters_that_do_not_reconcile(create: Create) {
    let mut wrong = settlement();
    wrong.blocked[0].1.waiting = 3;
    wrong.delivered = vec![("orders".into(), 164), ("other".into(), 5)];
    wrong.dead.pop();
    let outbox = deliver(create, &wrong);
    let problems: Vec<_> = verify(outbox.store()).unwrap().problems.iter().map(ToString::to_string).collect();
    let expected = [
        "shop.audit lane 0: the cursor has passed 180 events, but 181 are accounted for",
        "shop.audit: 3 dead letters were counted, but 2 are stored",
        "shop.audit: the lane counters total 3 dead letters, but the topic counters total 2",
        "shop.audit, topic \"other\": 5 events are delivered or dead-lettered, but only 3 were enqueued",
        "shop.audit lane 0: 3 events are recorded as blocked in key \"k3\", but the log contains 2",
    ];
    assert_eq!(problems, expected);
}

pub(super) fn search_pages_backwards(create: Create) {
    let outbox = deliver(create, &settlement());
    prune(&outbox);
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let page = |search: SearchQuery| {
        let results = search::search(&*snapshot, &search).unwrap();
        (results.events.iter().map(|event| event.seq.0).collect::<Vec<_>>(), results.next_before.map(|seq| seq.0))
    };
    let by_key =
        |before: Option<i64>| SearchQuery { key: Some("k3".into()), before: before.map(Seq), ..SearchQuery::newest(3) };
    assert_eq!(page(by_key(None)), (vec![193, 183, 173], Some(173)));
    assert_eq!(page(by_key(Some(173))), (vec![163], None));
    assert_eq!(page(SearchQuery { rows_max: 10, ..by_key(None) }), (vec![193], Some(191)));
    assert_eq!(page(SearchQuery { id: Some(id(185)), ..SearchQuery::newest(9) }), (vec![185], None));
    let (since, until) = (Some(written(190)), Some(written(192)));
    assert_eq!(page(SearchQuery { since, until, ..SearchQuery::newest(9) }), (vec![191, 190], None));
}

pub(super) fn a_truncated_payload_ends_at_a_character(create: Create) {
    let outbox = deliver(create, &settlement());
    prune(&outbox);
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    for (bytes_max, text) in [(0, ""), (2, "a"), (3, "aé"), (5, "aéé"), (usize::MAX, "aéé")] {
        // One event is in the log, and one is set aside.
        for seq in [200, 163] {
            let body = search::body(&*snapshot, Seq(seq), bytes_max).unwrap().unwrap();
            assert_eq!((body.payload, body.event.payload_bytes), (StoredValue::Text(text.into()), 5));
        }
        let (letter, size) = snapshot.dead_letter(1, bytes_max).unwrap().unwrap();
        assert_eq!((letter.payload, size, letter.created_at), (StoredValue::Text(text.into()), 5, written(7)));
    }
    assert_eq!(search::body(&*snapshot, Seq(1), 9).unwrap(), None);
}

pub(super) fn blocked_and_scheduled_events_are_paged(create: Create) {
    let outbox = deliver(create, &settlement());
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let list = |wait, destination| {
        let (mut rows, mut next) = (Vec::new(), Some(WaitingListPosition::default()));
        while let Some(after) = next {
            let page = browse::waiting(&*snapshot, browse::WaitingList::new(wait, destination), &after, 1).unwrap();
            let row =
                |row: browse::WaitingEvent| (row.seq.0, row.key.unwrap(), row.state, row.next_attempt, page.total);
            rows.extend(page.rows.into_iter().map(row));
            next = page.next;
        }
        rows
    };
    let row =
        |seq, key: &str, state: &str, due: Option<i64>| (seq, key.to_owned(), state.to_owned(), due.map(written), 2);
    for destination in [None, Some(D)] {
        assert_eq!(
            list(WaitReason::Blocked, destination),
            [row(163, "k3", "backoff", Some(300)), row(174, "k4", "held", None)]
        );
        let scheduled = [row(176, "k6", "scheduled", Some(400)), row(175, "k5", "scheduled", Some(500))];
        assert_eq!(list(WaitReason::Scheduled, destination), scheduled);
    }
    assert_eq!(list(WaitReason::Blocked, Some("shop.new")), []);

    for (total_max, total) in [(1, 1), (3, 2)] {
        let scheduled = browse::WaitingList::new(WaitReason::Scheduled, None);
        let limited = browse::WaitingList { total_max: Some(total_max), ..scheduled };
        assert_eq!(snapshot.count_blocked(limited).unwrap(), total);
    }
}

pub(super) fn dead_letters_are_filtered_and_grouped(create: Create) {
    let outbox = deliver(create, &settlement());
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let (all, text) = (DeadFilter::default, |text: &str| Some(text.to_owned()));
    for (filter, ids) in [
        (DeadFilter { destination: text(D), topic: text("orders"), error_code: text("422"), ..all() }, vec![1, 2, 3]),
        (DeadFilter { ids: vec![3, 1, 9], ..all() }, vec![1, 3]),
        (DeadFilter { key: text("k7"), after: 1, ..all() }, vec![3]),
        (DeadFilter { reason: text("max_age"), dead_since: Some(written(200)), ..all() }, vec![2]),
        (DeadFilter { destination: text("shop.new"), ..all() }, vec![]),
        (DeadFilter { dead_until: Some(written(200)), ..all() }, vec![]),
        (DeadFilter { done: Some(true), ..all() }, vec![]),
    ] {
        let listed: Vec<_> = snapshot.dead_letters(&filter).unwrap().iter().map(|letter| letter.dead_id).collect();
        assert_eq!(listed, ids, "{filter:?}");
        assert_eq!(usize::try_from(snapshot.count_dead(&filter).unwrap()), Ok(ids.len()), "{filter:?}");
    }
    let groups = |selection: &DeadSelection| -> Vec<_> {
        selection.groups(&*snapshot).unwrap().groups.iter().map(|group| (group.dead_id, group.count)).collect()
    };
    assert_eq!(groups(&DeadSelection { filter: all(), same_error_as: None }), [(3, 2), (2, 1)]);
    let invalid = DeadSelection { filter: all(), same_error_as: Some(1) };
    assert_eq!((groups(&invalid), invalid.oldest_ids(&*snapshot).unwrap()), (vec![(3, 2)], vec![1, 3]));
    let newest = |before| -> Vec<_> { invalid.newest(&*snapshot, before).unwrap().iter().map(|l| l.seq.0).collect() };
    assert_eq!([i64::MAX, 3, 1].map(newest), [vec![17, 7], vec![7], vec![]]);
    let counts: Vec<_> = snapshot.dead_by_reason().unwrap().into_iter().map(|c| (c.reason, c.count)).collect();
    assert_eq!(counts, [("max_age".to_owned(), 1), ("permanent".to_owned(), 2)]);
}

pub(super) fn unrouted_events_are_counted_and_paged(create: Create) {
    let outbox = deliver(create, &settlement());
    prune(&outbox);
    outbox.harness.retain_unrouted(litepost_store::routing::UnroutedRetention::For(7 * 86_400_000));
    let mut reader = outbox.store().reader().unwrap();
    let snapshot = reader.snapshot().unwrap();
    let summary = aside::summary(&*snapshot).unwrap();
    let topics: Vec<_> = summary.unrouted.iter().map(|row| (row.topic.as_str(), row.events, row.expires_at)).collect();
    assert_eq!((summary.events, topics), (8, vec![("other", 3, Some(Millis(written(202).0 + 7 * 86_400_000)))]));
    let page = |topic, after| {
        let page = browse::unrouted(&*snapshot, topic, Seq(after), 2).unwrap();
        (page.rows.iter().map(|row| row.seq.0).collect::<Vec<_>>(), page.total, page.next)
    };
    assert_eq!(page(None, 0), (vec![50, 100], 3, Some(Seq(100))));
    assert_eq!(page(Some("other"), 100), (vec![150], 3, None));
    assert_eq!(page(Some("orders"), 0), (vec![], 0, None));
}

pub(super) fn verify_reports_lost_events(create: Create) {
    let outbox = deliver(create, &settlement());
    outbox.harness.lose(&[10, 11, 50]);
    let problems: Vec<_> = verify(outbox.store()).unwrap().problems.iter().map(ToString::to_string).collect();
    // Event 50 is missed twice: in the log, and as an unrouted event.
    let expected = [
        "events 10 to 11 are missing from the log",
        "event 50 is missing from the log",
        "event 50 is missing from the log",
        "shop.audit lane 0: events 1 to 180 changed after they were delivered",
    ];
    assert_eq!(problems, expected);
}
