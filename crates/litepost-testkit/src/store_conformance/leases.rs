//! Registration, leases and fencing.

use litepost_core::{Millis, Seq};
use litepost_store::LaneWrite;
use litepost_store::lanes::{
    HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, SettlementOutcome, StartPosition,
};
use litepost_store::lease::holder_that_cannot_start;
use litepost_store::operations::OperationScope;

use super::Create;
use super::fixture::{D, Outbox, Renew as _, claim, granted, held, settlement};

pub(super) fn registering_is_idempotent_and_another_number_of_lanes_is_refused(create: Create) {
    let outbox = Outbox::empty(create);
    outbox.fill(4);
    let mut store = outbox.store().lanes().unwrap();
    store.register("a", 3.into(), StartPosition::Earliest).unwrap();
    store.register("a", 3.into(), StartPosition::Now).unwrap();
    assert_eq!(store.load("a", 2).unwrap().0.acked, Seq(0), "the start of a known destination does not move");
    store.register("b", 1.into(), StartPosition::Now).unwrap();
    assert_eq!(store.load("b", 0).unwrap().0.acked, Seq(4));
    assert_eq!(
        store.register("a", 2.into(), StartPosition::Now).unwrap_err().to_string(),
        "destination a has 3 lanes in this outbox, but 2 in the configuration"
    );
    assert_eq!(store.load("a", 3).unwrap_err().to_string(), "destination a has no lane 3 in this outbox");
    assert!(store.register("c", 0.into(), StartPosition::Now).is_err());
}

pub(super) fn a_lease_is_taken_over_only_when_its_heartbeat_has_stopped(create: Create) {
    let outbox = Outbox::new(create, 0, 1);
    let mut a = outbox.store().lanes().unwrap();
    let mut b = outbox.store().lanes().unwrap();
    let first = granted(a.acquire(D, 0, &claim("a"), None).unwrap());
    assert_eq!(first.token, 1);
    let seen = held(b.acquire(D, 0, &claim("b"), None).unwrap());
    assert_eq!((seen.owner.as_str(), seen.token, seen.lease_ms), ("a", 1, 1000));
    assert!(a.renew(&first).unwrap());
    let newer = held(b.acquire(D, 0, &claim("b"), Some(&seen)).unwrap());
    assert!(!newer.is_same(&seen), "the holder has renewed since");
    let second = granted(b.acquire(D, 0, &claim("b"), Some(&newer)).unwrap());
    assert_eq!(second.token, 2);
    assert!(!a.renew(&first).unwrap() && !a.release(&first).unwrap(), "the first holder is fenced");
    assert!(!a.set_health(&first, "open", Some("x"), Millis(1)).unwrap());
    assert!(b.release(&second).unwrap());
    assert!(!b.renew(&second).unwrap(), "a lease that was given back is gone");
    assert_eq!(granted(a.acquire(D, 0, &claim("a"), None).unwrap()).token, 3);
}

pub(super) fn a_holder_reacquires_its_own_lane_at_once(create: Create) {
    let outbox = Outbox::new(create, 0, 1);
    let mut store = outbox.store().lanes().unwrap();
    let first = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let second = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    assert_eq!((second.token, second.taken_over), (first.token + 1, true), "what it delivered may not be settled");
    assert!(!store.renew(&first).unwrap());
}

pub(super) fn one_of_several_simultaneous_takeovers_wins(create: Create) {
    let outbox = Outbox::new(create, 0, 1);
    let mut a = outbox.store().lanes().unwrap();
    granted(a.acquire(D, 0, &claim("dead"), None).unwrap());
    let seen = held(a.acquire(D, 0, &claim("x"), None).unwrap());
    let wins: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..6)
            .map(|n| {
                let (seen, store) = (&seen, outbox.store());
                scope.spawn(move || {
                    let mut own = store.lanes().unwrap();
                    let answer = own.acquire(D, 0, &claim(&format!("o{n}")), Some(seen)).unwrap();
                    usize::from(matches!(answer, LeaseResponse::Granted(_)))
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(wins, 1);
}

pub(super) fn released_and_superseded_leases_write_nothing(create: Create) {
    let outbox = Outbox::new(create, 9, 1);
    let mut store = outbox.store().lanes().unwrap();
    let nothing = |store: &mut Box<dyn LaneWrite>, lease: &Lease, why: &str| {
        assert_eq!(
            store.settle(&[(lease, &settlement(5, &[], Vec::new()))], Millis(1)).unwrap(),
            [SettlementOutcome::LeaseLost],
            "{why}"
        );
        assert!(!store.renew(lease).unwrap() && !store.release(lease).unwrap(), "{why}");
        assert!(!store.set_health(lease, "open", None, Millis(1)).unwrap(), "{why}");
        assert_eq!(store.load(D, 0).unwrap().0.acked, Seq(0), "{why}");
    };
    let first = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    assert!(store.release(&first).unwrap());
    nothing(&mut store, &first, "given back");
    let second = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    nothing(&mut store, &first, "an older one");
    assert_eq!(
        store.settle(&[(&second, &settlement(5, &[], Vec::new()))], Millis(1)).unwrap(),
        [SettlementOutcome::Committed]
    );
}

pub(super) fn acquiring_respects_heartbeats_requests_and_pauses(create: Create) {
    let outbox = Outbox::new(create, 30, 2);
    let mut store = outbox.store().lanes().unwrap();
    let first = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    assert!(!first.taken_over);
    let seen = held(store.acquire(D, 0, &claim("b"), None).unwrap());
    for other in [
        LeaseHeartbeat { token: seen.token - 1, ..seen.clone() },
        LeaseHeartbeat { beat: seen.beat - 1, ..seen.clone() },
    ] {
        held(store.acquire(D, 0, &claim("b"), Some(&other)).unwrap());
    }
    assert!(store.renew(&first).unwrap());
    assert_eq!(held(store.acquire(D, 0, &claim("b"), Some(&seen)).unwrap()).beat, seen.beat + 1);
    let seen = held(store.acquire(D, 0, &claim("b"), None).unwrap());
    assert!(granted(store.acquire(D, 0, &claim("b"), Some(&seen)).unwrap()).taken_over);

    // A free lane goes only to the relay that has requested it.
    outbox.write(|tx| tx.request_lanes(Some(D), "b", "{}", 100));
    assert!(
        matches!(store.acquire(D, 1, &claim("a"), None).unwrap(), LeaseResponse::WantedBy(wish) if wish.nonce == "b")
    );
    let lease = granted(store.acquire(D, 1, &claim("b"), None).unwrap());
    assert_eq!(outbox.requests(), [(0, "b".into())]);
    assert!(store.release(&lease).unwrap());

    let mut operator = outbox.operator().force(true);
    operator.pause(D, &OperationScope::Topic("orders".into())).unwrap();
    let lease = granted(store.acquire(D, 1, &claim("a"), None).unwrap());
    assert!(store.release(&lease).unwrap());
    operator.pause(D, &OperationScope::Destination).unwrap();
    assert!(matches!(store.acquire(D, 1, &claim("a"), None).unwrap(), LeaseResponse::Paused));
    operator.resume(D, &OperationScope::Destination).unwrap();
    operator.change_lanes(D, 3).unwrap();
    store.register(D, 2.into(), StartPosition::Earliest).unwrap_err();
    let refused = store.acquire(D, 1, &claim("a"), None).unwrap_err();
    assert!(refused.to_string().contains("has 3 lanes in this outbox"), "{refused}");
}

pub(super) fn a_report_that_the_handler_cannot_start_allows_a_request_under_that_lease_only(create: Create) {
    let outbox = Outbox::empty(create);
    let mut store = outbox.store().lanes().unwrap();
    store.register(D, 1.into(), StartPosition::Earliest).unwrap();
    let (healthy, broken) = (claim("a").holder_json, holder_that_cannot_start(&claim("a").holder_json));
    let ask = |store: &mut Box<dyn LaneWrite>, owner: &str| store.ask_for_share(D, 0, &claim(owner)).unwrap();
    let earlier = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    store.describe_holder(&earlier, &broken).unwrap();
    assert!(store.release(&earlier).unwrap());
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    store.describe_holder(&earlier, &broken).unwrap();
    assert!(!ask(&mut store, "b"), "the report is of an earlier lease");

    store.describe_holder(&lease, &broken).unwrap();
    store.describe_holder(&lease, &healthy).unwrap();
    assert!(!ask(&mut store, "b"), "the report was withdrawn");

    store.describe_holder(&lease, &broken).unwrap();
    assert!(store.renew(&lease).unwrap());
    assert_eq!(store.holdings(D).unwrap()[0].holder, Some(broken));
    assert!(!ask(&mut store, "a") && ask(&mut store, "b"));
}

pub(super) fn relays_request_one_lane_at_a_time_until_their_shares_are_equal(create: Create) {
    let claim =
        |owner: &str| LeaseClaim { holder_json: format!("{{\"host\":\"{owner}\"}}"), lease_ms: 70, ..claim(owner) };
    let outbox = Outbox::empty(create);
    let mut store = outbox.store().lanes().unwrap();
    store.register(D, 4.into(), StartPosition::Earliest).unwrap();
    store.register("shop.other", 4.into(), StartPosition::Earliest).unwrap();
    let mut leases: Vec<Lease> =
        (0..4).map(|lane| granted(store.acquire(D, lane, &claim("a"), None).unwrap())).collect();
    let ask = |store: &mut Box<dyn LaneWrite>, owner: &str, lane| store.ask_for_share(D, lane, &claim(owner)).unwrap();
    assert!(!ask(&mut store, "a", 3), "nobody else has any");
    assert!(!ask(&mut store, "b", 0) && !ask(&mut store, "b", 2), "the last one is given away first");
    assert_eq!(outbox.requests(), []);
    assert!(ask(&mut store, "b", 3) && ask(&mut store, "b", 3), "asked for, and still");
    assert!(!ask(&mut store, "b", 2) && !ask(&mut store, "c", 3) && !ask(&mut store, "c", 2), "one at a time");
    assert_eq!(outbox.requests(), [(3, "b".to_owned())]);
    // Nobody holds a lane of the other destination, so there is nothing to request.
    assert!(!store.ask_for_share("shop.other", 3, &claim("b")).unwrap());
    assert!(store.renew(&leases[3]).unwrap(), "a request takes nothing");
    assert!(store.release(&leases.pop().unwrap()).unwrap());
    let wish = match store.acquire(D, 3, &claim("c"), None).unwrap() {
        LeaseResponse::WantedBy(wish) => wish,
        other => panic!("{other:?}"),
    };
    let expected = HandoverRequest {
        destination: D.into(),
        lane: 3,
        nonce: "b".into(),
        holder: "{\"host\":\"b\"}".into(),
        patience_ms: 70,
    };
    assert_eq!(wish, expected);
    granted(store.acquire(D, 3, &claim("b"), None).unwrap());
    assert_eq!(outbox.requests(), []);
    assert!(!store.lapse(&wish).unwrap(), "it is gone");
    // Three and one: one more goes. Two and two: none.
    assert!(!ask(&mut store, "b", 1) && ask(&mut store, "b", 2));
    assert!(!store.lapse(&wish).unwrap(), "another relay's request stays");
    assert!(store.release(&leases.pop().unwrap()).unwrap());
    granted(store.acquire(D, 2, &claim("b"), None).unwrap());
    assert!((0..4).all(|lane| !ask(&mut store, "b", lane) && !ask(&mut store, "a", lane)));
    // A third has none yet.
    assert!(ask(&mut store, "c", 3) || ask(&mut store, "c", 1));
    let (lane, nonce) = outbox.requests().remove(0);
    assert_eq!(nonce, "c");
    let wish = HandoverRequest { lane, nonce, ..wish };
    assert!(store.lapse(&wish).unwrap() && !store.lapse(&wish).unwrap(), "once");
}
