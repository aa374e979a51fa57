//! Jobs with their own retries, and events that a unique job's run has covered.

use std::num::NonZeroU32;

use litepost_core::pipeline::{LaneHealth, LaneState};
use litepost_core::{JobOptions, Millis, Outcome, PipelineConfig, Unavailable, UnavailableKind};

use crate::steps::{MINUTE, Steps, log, rejected, steps};

fn per_event_lane(events: Vec<litepost_core::Event>) -> Steps {
    let mut lane = steps(PipelineConfig::default(), LaneState::default(), events);
    lane.pipeline.dispatch_per_event(1);
    lane
}

#[test]
fn a_job_waits_exactly_its_own_delay_and_ends_at_its_own_limit() {
    // Both are beyond the destination's policy.
    let mut options = JobOptions::default();
    options.max_attempts = NonZeroU32::new(12);
    options.retry_delay_ms = Some(3_600_000);
    let mut lane = per_event_lane(log("t/a"));

    for _ in 0..12 {
        let delivery = lane.next().unwrap();
        lane.pipeline.job_outcomes(delivery.id, vec![rejected()], options, lane.now, &mut || 0.5);
        lane.pass(60 * MINUTE - 1);
        assert!(lane.next().is_none());
        lane.pass(1);
    }

    let letter = lane.settled.iter().flat_map(|settlement| &settlement.dead).next().unwrap();
    let error = letter.error.as_ref().unwrap();
    assert_eq!((letter.attempts, &*error.message, error.max_attempts.map(u32::from)), (12, "no", Some(12)));
}

#[test]
fn a_covered_event_counts_as_delivered_and_does_not_end_an_outage() {
    let mut events = log("t/a t/a t/a");
    events[0].expires_at = Some(Millis(1_000_001));
    let mut lane = per_event_lane(events);
    let first = lane.next();
    lane.answer(first, vec![Outcome::Unavailable(Unavailable::new(UnavailableKind::Connect, "refused").unsent())]);

    lane.pass(MINUTE);
    let probe = lane.next().unwrap();
    lane.pipeline.delivered_without_call(probe.id, lane.now, &mut || 0.5);

    assert_ne!(*lane.pipeline.health(), LaneHealth::Closed);
    assert_eq!(lane.deliver_all(), [[3]]);
    assert_eq!((lane.pipeline.totals().delivered, lane.pipeline.take_left_out()), (2, vec![]));
}
