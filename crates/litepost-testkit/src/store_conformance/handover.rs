//! How an operator takes lanes from a relay: request, patience and force.

use std::sync::Mutex;
use std::time::Duration;

use litepost_store::StoreError;
use litepost_store::lanes::{LeaseClaim, LeaseResponse};
use litepost_store::operations::OperationScope;

use super::Create;
use super::fixture::{D, Outbox, Renew as _, claim, granted, refused};

const LONG_MS: i64 = 600_000;

pub(super) fn a_held_lane_is_taken_only_by_force(create: Create) {
    let mut outbox = Outbox::new(create, 5, 2);
    let lease = outbox.acquire(1, LONG_MS);
    let held = outbox.operator().pause(D, &OperationScope::Destination).unwrap_err();
    assert!(
        matches!(&held, StoreError::LaneHeld { lane: 1, destination, by } if destination == D && by.contains("elsewhere")),
        "{held}"
    );
    assert_eq!(outbox.requests(), []);
    assert_eq!(outbox.read(|state| state.pauses()), []);
    assert!(outbox.lanes.renew(&lease).unwrap(), "the relay still has it");
    assert!(outbox.operator().force(true).pause(D, &OperationScope::Destination).unwrap());
    assert!(!outbox.lanes.renew(&lease).unwrap(), "its token is gone");
    let trail = outbox.trail(Some(D), 9);
    assert_eq!(trail.len(), 1);
    assert_eq!(trail[0].detail["taken_by_force"], 1, "one of the two lanes was held");
    // Force is recorded only if a lane was held.
    outbox.operator().force(true).resume(D, &OperationScope::Destination).unwrap();
    assert!(outbox.trail(None, 9)[1].detail.get("taken_by_force").is_none());
    assert_eq!(outbox.trail(None, 1)[0].action, "resume", "the newest");
    assert_eq!(outbox.trail(Some("shop.other"), 9), []);
}

pub(super) fn a_dead_holders_lease_can_be_outlasted_and_given_up_on(create: Create) {
    let mut outbox = Outbox::new(create, 5, 1);
    let all = OperationScope::Destination;
    outbox.acquire(0, 500);
    let brief = |outbox: &Outbox| outbox.operator().patience(Duration::from_millis(20));
    assert!(matches!(brief(&outbox).pause(D, &all), Err(StoreError::LaneHeld { .. })));
    assert!(brief(&outbox).outlast_leases(D).unwrap().pause(D, &all).unwrap());
    outbox.operator().resume(D, &all).unwrap();
    outbox.acquire(0, LONG_MS);
    let given_up = brief(&outbox).outlast_leases(D).unwrap().until(|| true).pause(D, &all);
    assert!(matches!(given_up, Err(StoreError::LaneHeld { .. })), "ten minutes early");
}

pub(super) fn a_silent_holder_is_replaced_and_a_live_one_is_waited_for(create: Create) {
    let mut outbox = Outbox::new(create, 5, 1);
    let still = outbox.acquire(0, 20);
    let mut patient = outbox.operator().patience(Duration::from_secs(60));
    assert!(patient.pause(D, &OperationScope::Destination).unwrap());
    assert!(!outbox.lanes.renew(&still).unwrap());
    assert_eq!(outbox.cursors(|lane| lane.token), [still.token + 1]);
    outbox.operator().resume(D, &OperationScope::Destination).unwrap();

    // A live relay sees the request and releases the lane.
    let lease = outbox.acquire(0, LONG_MS);
    let (mut store, log) = (outbox.store().lanes().unwrap(), outbox.store().log().unwrap());
    let relay = std::thread::spawn(move || {
        while log.wishes().unwrap().is_empty() {
            assert!(store.renew(&lease).unwrap(), "it was taken from a relay that lives");
            std::thread::sleep(Duration::from_millis(2));
        }
        let next = store.acquire(D, 0, &claim("other"), None).unwrap();
        assert!(!matches!(next, LeaseResponse::Granted(_)), "{next:?}");
        assert!(store.release(&lease).unwrap());
    });
    assert!(patient.pause(D, &OperationScope::Key("k1".into())).unwrap());
    relay.join().unwrap();
    assert_eq!(outbox.requests(), []);
    assert_eq!(outbox.cursors(|lane| lane.owner), [None]);
}

pub(super) fn other_requests_stay_and_a_dry_run_requests_nothing(create: Create) {
    let mut outbox = Outbox::new(create, 5, 2);
    let lease = outbox.acquire(0, LONG_MS);
    outbox.write(|tx| tx.request_lanes(Some(D), "other", "{}", 60_000));
    assert!(outbox.operator().dry_run(true).pause(D, &OperationScope::Destination).unwrap(), "it would be");
    assert_eq!(outbox.read(|state| state.pauses()), []);
    assert_eq!(outbox.audit(), [""; 0]);
    assert!(outbox.lanes.renew(&lease).unwrap());
    assert!(refused(outbox.operator().pause(D, &OperationScope::Destination)).contains("is held by"));
    assert_eq!(outbox.requests(), [(0, "other".into()), (1, "other".into())]);
    assert_eq!(
        refused(outbox.operator().pause("shop.none", &OperationScope::Destination)),
        "destination shop.none is not registered in this outbox"
    );
    assert_eq!(
        refused(outbox.operator().dry_run(true).pause("shop.none", &OperationScope::Destination)),
        "destination shop.none is not registered in this outbox"
    );
}

pub(super) fn a_lease_that_is_renewed_is_never_taken(create: Create) {
    let outbox = Outbox::new(create, 5, 1);
    let mut relay = outbox.store().lanes().unwrap();
    let lease = granted(relay.acquire(D, 0, &LeaseClaim { lease_ms: 1, ..claim("a") }, None).unwrap());
    // The operator calls this before each look at the lane, so it always sees a new heartbeat.
    let state = Mutex::new((relay, 0));
    let renew_ten_times = move || {
        let (relay, calls) = &mut *state.lock().unwrap();
        assert!(relay.renew(&lease).unwrap());
        *calls += 1;
        *calls == 10
    };
    let answer =
        outbox.operator().patience(Duration::MAX).until(renew_ten_times).pause(D, &OperationScope::Destination);
    assert!(matches!(answer, Err(StoreError::LaneHeld { .. })), "{answer:?}");
}
