//! The problems that follow from limits, requests and leases, although no error is stored.

use litepost_core::Millis;
use litepost_store::health::{HealthProblem, ReachedLimit};
use litepost_store::lanes::StartPosition;
use litepost_store::{clock, status};

use super::fixture::{D, Outbox, settlement};
use super::{Create, Input};

const LEASE_MS: i64 = 600_000;

fn problems(outbox: &Outbox, destination: &str, now: Millis) -> Vec<HealthProblem> {
    let status = outbox.read(|snapshot| status::read(snapshot, now));
    status.destinations.into_iter().find(|status| status.destination == destination).unwrap().problems
}

pub(super) fn a_full_outbox_is_reported_for_its_slowest_destination(create: Create) {
    let mut outbox = Outbox::new(create, 0, 1);
    outbox.lanes.register("shop.fast", 1.into(), StartPosition::Earliest).unwrap();
    outbox.harness.limit_pending_bytes(2_000);
    let reached_limit = |outbox: &Outbox| outbox.lanes.stored().reached_limit().unwrap();

    outbox.harness.enqueue(&[Input::new("orders", "k", &"x".repeat(1_999))]);
    assert_eq!(reached_limit(&outbox), None);

    outbox.harness.enqueue(&[Input::new("orders", "k", "x")]);
    outbox.settle_for("shop.fast", 0, &settlement(2, &[], Vec::new()));
    let full = HealthProblem::OutboxFull(ReachedLimit::new("max_pending_bytes", 2_000, vec![D.into()]));
    assert_eq!([D, "shop.fast"].map(|name| problems(&outbox, name, clock::wall()).contains(&full)), [true, false]);

    outbox.delivered(1, &[]);
    assert_eq!(reached_limit(&outbox), None);
}

pub(super) fn a_request_is_reported_while_its_lane_is_held(create: Create) {
    let mut outbox = Outbox::new(create, 1, 1);
    let lease = outbox.acquire(0, LEASE_MS);
    assert_eq!(problems(&outbox, D, clock::wall()), []);

    outbox.write(|tx| tx.request_lanes(Some(D), "operator", "{}", LEASE_MS));
    assert_eq!(problems(&outbox, D, clock::wall()), [HealthProblem::Handover { requester: "{}".into() }]);

    assert!(outbox.lanes.release(&lease).unwrap());
    assert_eq!(problems(&outbox, D, clock::wall()), [HealthProblem::NoRelay { is_needed: true }]);
}

pub(super) fn a_lane_without_an_owner_is_reported_after_a_lease_time(create: Create) {
    let mut outbox = Outbox::new(create, 0, 2);
    let now = clock::wall();
    outbox.harness.enqueue(&[Input { created_at: Some(now.0 - LEASE_MS), ..Input::new("orders", "k", "{}") }]);

    outbox.acquire(0, LEASE_MS);
    assert_eq!(problems(&outbox, D, now), []);
    assert_eq!(problems(&outbox, D, now.plus(1)), [HealthProblem::AwaitingTurn { age_ms: LEASE_MS + 1 }]);

    outbox.acquire(1, LEASE_MS);
    assert_eq!(problems(&outbox, D, now.plus(1)), []);
}
