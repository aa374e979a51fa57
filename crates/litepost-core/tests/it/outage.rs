//! A handler's failure to connect costs no attempt for three days, however often the relay restarts.

use litepost_core::pipeline::LaneState;
use litepost_core::{DeadReason, Outcome, PipelineConfig, Rejection};

use crate::steps::{MINUTE, Steps, log, steps};

const THREE_DAYS: i64 = 3 * 24 * 60 * MINUTE;

/// Fails every delivery for `duration`, and restarts from the saved state at each `restart_every`. Returns the time of each failure
/// that counted, and the last pipeline.
fn outage(code: &str, duration: i64, restart_every: i64) -> (Vec<i64>, Steps) {
    let mut lane = steps(PipelineConfig::default(), LaneState::default(), log("t/a"));
    let (mut saved, mut counted) = (LaneState::default(), Vec::new());
    for time in (0..duration / (10 * MINUTE)).map(|step| step * 10 * MINUTE) {
        if time % restart_every == 0 {
            lane = Steps { now: lane.now, ..steps(PipelineConfig::default(), saved.clone(), log("t/a")) };
        }
        let Some(delivery) = lane.next() else { break };
        let attempt = lane.pipeline.attempt_of(&delivery);
        lane.answer(Some(delivery), vec![Outcome::Rejected(Rejection::hold(code, "refused"))]);
        // A further failure is saved lazily.
        lane.pass(1_000);
        assert!(lane.next().is_none());
        let last = lane.settled.last().unwrap();
        (saved.acked, saved.blocked) = (last.acked, last.blocked.iter().cloned().collect());
        if saved.blocked.values().all(|row| row.attempts == attempt) {
            counted.push(time);
        }
        if !last.dead.is_empty() {
            break;
        }
        lane.pass(10 * MINUTE - 1_000);
    }
    (counted, lane)
}

#[test]
fn attempts_count_after_three_days_whatever_the_restarts() {
    for restart_every in [10 * MINUTE, 70 * MINUTE, 1_500 * MINUTE, i64::MAX] {
        let (counted, lane) = outage(Rejection::CONNECT_FAILED, 2 * THREE_DAYS, restart_every);
        assert_eq!(counted, (0..10).map(|n| THREE_DAYS + n * 10 * MINUTE).collect::<Vec<_>>(), "{restart_every}");
        let letter = &lane.settled.last().unwrap().dead[0];
        assert_eq!((letter.reason, letter.attempts), (DeadReason::MaxAttempts, 10));
    }
}

#[test]
fn other_free_rejections_never_count() {
    let (counted, mut lane) = outage("no such table", 2 * THREE_DAYS, i64::MAX);
    assert!(counted.is_empty());
    assert_eq!(lane.deliver_all(), [[1]]);
}
