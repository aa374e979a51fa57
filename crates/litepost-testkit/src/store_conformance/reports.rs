//! Pauses, progress, event histories and the audit trail.

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, HeaderFilter, OrderingGroup, OrderingGroupKind, Seq, TopicFilter};
use litepost_store::lanes::{DestinationFilter, HolderInfo, StartPosition};
use litepost_store::operations::{
    DeliveryProgress, OperationScope, ResumeReport, destinations, head, journeys, progress,
};
use litepost_store::relays::{registered, set_registration};
use serde_json::json;

use super::Create;
use super::fixture::{D, Outbox, ids, key, letter, refused, waits};

pub(super) fn a_pause_lasts_until_the_same_scope_is_resumed(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    let line = OrderingGroup { kind: OrderingGroupKind::Topic, name: "orders".into() };
    let held = |first| waits(first, 1, BlockedState::Held);
    let settlement = Settlement {
        acked: Seq(10),
        added: DeliveryCounters { delivered: 7, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 7)],
        blocked: vec![
            (key("k1"), held(2)),
            (key("k2"), BlockedGroup { error_code: Some("paused".into()), ..held(3) }),
            (line, held(4)),
        ],
        ..Settlement::default()
    };
    outbox.settle(0, &settlement);
    let scopes =
        [OperationScope::Destination, OperationScope::Key("k1".into()), OperationScope::Topic("orders".into())];
    for scope in &scopes {
        assert!(outbox.operator().pause(D, scope).unwrap());
        assert!(!outbox.operator().pause(D, scope).unwrap(), "it was");
    }
    assert!(outbox.operator().pause(D, &OperationScope::Key(String::new())).unwrap(), "a key may be empty");
    assert_eq!(
        refused(outbox.operator().pause(D, &OperationScope::Topic(String::new()))),
        "the topic must not be empty"
    );
    let shown: Vec<String> = outbox
        .read(|state| state.pauses())
        .iter()
        .map(|pause| format!("{} {}:{} {} {:?}", pause.destination, pause.kind, pause.name, pause.actor, pause.reason))
        .collect();
    let expected = ["destination:", "key:", "key:k1", "topic:orders"];
    assert_eq!(shown, expected.map(|what| format!("{D} {what} ann Some(\"why\")")));
    assert!(outbox.read(|state| state.pauses()).iter().all(|pause| pause.paused_at.0 > 0));
    // A resume releases the paused keys. A key that is held behind a dead letter needs a second one.
    let states = || {
        outbox
            .keys(|key| {
                format!("{} {}{}", key.line.name, key.row.state.as_str(), key.row.error_code.unwrap_or_default())
            })
            .join(", ")
    };
    let resume = |scope: &OperationScope| outbox.operator().resume(D, scope).unwrap();
    assert_eq!(resume(&scopes[0]), ResumeReport { pauses: 1, lines: 0 });
    assert_eq!(states(), "k1 held, k2 heldpaused, orders held");
    assert_eq!(resume(&scopes[1]), ResumeReport { pauses: 1, lines: 1 });
    assert_eq!(states(), "k1 held, k2 releasing, orders held");
    assert_eq!(resume(&scopes[2]), ResumeReport { pauses: 1, lines: 0 });
    for scope in &scopes[1..] {
        assert_eq!(resume(scope), ResumeReport { pauses: 0, lines: 1 }, "held, and not paused");
    }
    for scope in &scopes {
        assert!(refused(outbox.operator().resume(D, scope)).contains("no matching pause or hold"));
    }
    assert_eq!(outbox.read(|state| state.pauses()).len(), 1);
    assert_eq!(outbox.audit().len(), 12);
}

pub(super) fn progress_separates_retries_from_held_and_scheduled_events(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    assert_eq!(outbox.read(head), Seq(30));
    assert_eq!(outbox.read(destinations), [D]);
    assert_eq!(
        refused(outbox.operator().read(|state| progress(state, "shop.none", Seq(1)))),
        "destination shop.none is not registered in this outbox"
    );
    let line = |kind, name: &str| OrderingGroup { kind, name: name.into() };
    let settlement = Settlement {
        acked: Seq(20),
        added: DeliveryCounters { delivered: 10, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 10)],
        blocked: vec![
            (key("k1"), waits(2, 1, BlockedState::Backoff)),
            (key("k2"), waits(3, 2, BlockedState::Releasing)),
            (key("k3"), waits(4, 2, BlockedState::Held)),
            (line(OrderingGroupKind::Event, "15"), waits(15, 1, BlockedState::Scheduled)),
            (key("k8"), waits(9, 2, BlockedState::Held)),
            (key("k7"), waits(18, 1, BlockedState::Backoff)),
        ],
        ..Settlement::default()
    };
    outbox.settle(0, &settlement);
    let now = |until| outbox.read(|state| progress(state, D, Seq(until)));
    assert_eq!(now(20), DeliveryProgress { until: Seq(20), acked: Seq(20), retrying: 4, waiting: 5 });
    assert_eq!(now(17), DeliveryProgress { until: Seq(17), acked: Seq(20), retrying: 3, waiting: 5 });
    assert_eq!(now(1), DeliveryProgress { until: Seq(1), acked: Seq(20), retrying: 0, waiting: 0 });
    let done = |until, acked, retrying| {
        DeliveryProgress { until: Seq(until), acked: Seq(acked), retrying, waiting: 3 }.is_done()
    };
    assert!(done(20, 20, 0) && done(20, 21, 0));
    assert!(!done(21, 20, 0) && !done(20, 20, 1) && !done(20, 21, 1) && !done(21, 20, 1));
}

pub(super) fn a_journey_follows_from_the_stored_state(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    let settlement = Settlement {
        acked: Seq(20),
        added: DeliveryCounters { delivered: 11, dead: 4, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 11)],
        dead: [5, 6, 7, 8].map(|seq| letter(seq, DeadReason::Permanent)).to_vec(),
        blocked: vec![
            (key("k1"), waits(2, 2, BlockedState::Backoff)),
            (key("k2"), waits(3, 2, BlockedState::Held)),
            (
                OrderingGroup { kind: OrderingGroupKind::Event, name: "15".into() },
                waits(15, 1, BlockedState::Scheduled),
            ),
        ],
        ..Settlement::default()
    };
    outbox.settle(0, &settlement);
    outbox.replay_out_of_order(&ids(&[2]), false).unwrap();
    outbox.write(|tx| tx.discard(3, litepost_store::clock::wall()));
    outbox.operator().skip(D, &[Seq(22)]).unwrap();
    outbox.lanes.register("shop.new", 1.into(), StartPosition::Now).unwrap();
    outbox.healthy();
    let at = |seq| {
        let journey = outbox.journeys(seq).remove(0);
        assert_eq!(journey.destination, D);
        let what: Vec<String> = journey.moments.iter().map(|moment| moment.what.clone()).collect();
        (journey.standing, what.join(" "))
    };
    for (seq, standing, moments) in [
        (1, "settled", ""),
        (2, "backoff", "blocked next_attempt"),
        (12, "behind", ""),
        (3, "held", "blocked"),
        (13, "behind", ""),
        (15, "scheduled", "next_attempt"),
        (5, "dead", "dead"),
        (6, "replayed", "dead replayed"),
        (7, "discarded", "dead discarded"),
        (21, "waiting", ""),
        (22, "skipping", ""),
        (31, "waiting", ""),
    ] {
        assert_eq!(at(seq), (standing.to_owned(), moments.to_owned()), "event {seq}");
    }
    let elsewhere = &outbox.journeys(31)[1];
    assert_eq!((elsewhere.destination.as_str(), elsewhere.standing.as_str()), ("shop.new", "elsewhere"));
    assert_eq!(outbox.journeys(1)[1].standing, "before_start");
    let moments = &outbox.journeys(2)[0].moments;
    assert_eq!((moments[0].at.0, moments[0].detail.as_str(), moments[1].at.0), (5, "1 attempt; no", 7));
    let told = &outbox.journeys(6)[0].moments;
    assert_eq!(told[0].detail, "dead letter 2: permanent after 3 attempts; no");
    assert_eq!(told[1].detail, "dead letter 2 as event 31");
    // The routing decides whether "settled" is "delivered".
    for (topics, standing) in [("orders", "delivered"), ("other", "not_for_it")] {
        let rules = DestinationFilter {
            destination: D.into(),
            topics: TopicFilter::parse([topics]).unwrap(),
            headers: HeaderFilter::default(),
            statements_only: false,
        };
        assert_eq!(outbox.read(|state| journeys(state, Seq(1), &[rules]))[0].standing, standing);
    }
}

pub(super) fn an_external_action_is_recorded(create: Create) {
    let outbox = Outbox::new(create, 1, 1);
    let mut operator = outbox.operator();
    operator.record("reload", &json!({ "a": 1 })).unwrap();
    assert_eq!(outbox.audit(), ["ann reload - why"]);
    assert_eq!(outbox.trail(None, 1)[0].detail, json!({ "a": 1 }));
}

pub(super) fn registrations_are_replaced_and_bounded_and_exited_relays_removed(create: Create) {
    let outbox = Outbox::new(create, 1, 1);
    let set = |process: &HolderInfo, name| set_registration(outbox.store(), process, name).unwrap();
    let names = || outbox.read(registered).into_iter().map(|relay| relay.outbox).collect::<Vec<_>>();
    let current = HolderInfo::current();
    set(&HolderInfo { pid: 1 << 30, ..current.clone() }, Some("exited"));
    assert_eq!(names(), ["exited"]);
    set(&current, Some("first"));
    set(&current, Some("second"));
    assert_eq!(names(), ["second"]);
    for pid in 0..70 {
        set(&HolderInfo { pid, boot: Some("another boot".into()), ..current.clone() }, Some("remote"));
    }
    assert_eq!((names().len(), names().contains(&"second".to_owned())), (66, true));
    set(&current, None);
    assert_eq!(names(), ["remote"; 64]);
    outbox.healthy();
}
