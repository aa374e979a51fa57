//! Events that `where` leaves out, beside events that fail.

use litepost_core::pipeline::{LaneHealth, LaneState, OnDead};
use litepost_core::{Outcome, PipelineConfig, Rejection, Seq, Unavailable, UnavailableKind};

use crate::steps::{MINUTE, Steps, log, steps};

/// Answers the next delivery, which must have `seqs`. Event 3 is left out.
fn answer(lane: &mut Steps, seqs: &[i64], outcomes: Vec<Outcome>) {
    let (delivery, found) = lane.next_seqs();
    assert_eq!(found, seqs);
    let unsent = seqs.iter().filter(|seq| **seq == 3).copied().map(Seq).collect();
    lane.pipeline.screened_outcomes(delivery.unwrap().id, outcomes, unsent, lane.now, &mut || 0.5);
}

#[test]
fn a_left_out_event_does_not_release_a_held_key() {
    let config = PipelineConfig { on_dead: OnDead::Hold, ..PipelineConfig::default() };
    let mut lane = steps(config, LaneState::default(), log("t/a t/a t/a t/a"));
    let (retry, dead) = (Outcome::Rejected(Rejection::new("x", "")), Outcome::Rejected(Rejection::never("x", "")));
    answer(&mut lane, &[1, 2, 3, 4], vec![retry, Outcome::Deferred, Outcome::Delivered, Outcome::Deferred]);
    lane.pass(10 * MINUTE);
    answer(&mut lane, &[1], vec![Outcome::Delivered]);
    answer(&mut lane, &[2, 3, 4], vec![dead, Outcome::Delivered, Outcome::Deferred]);
    assert!(lane.deliver_all().is_empty());
    assert_eq!(lane.pipeline.take_left_out(), []);
}

#[test]
fn a_left_out_event_does_not_end_an_outage() {
    let mut events = log("t/a t/a t/a t/a");
    events[1].expires_at = Some(litepost_core::Millis(1_000_001));
    let mut lane = steps(PipelineConfig::default(), LaneState::default(), events);
    let down = || Outcome::Unavailable(Unavailable::new(UnavailableKind::Connect, "refused").unsent());
    answer(&mut lane, &[1, 2, 3, 4], vec![Outcome::Delivered, down(), Outcome::Delivered, down()]);
    lane.pass(MINUTE);
    answer(&mut lane, &[3], vec![Outcome::Delivered]);
    assert_ne!(*lane.pipeline.health(), LaneHealth::Closed);
    assert_eq!(lane.deliver_all(), [[4]]);
    assert_eq!((lane.pipeline.totals().delivered, lane.pipeline.take_left_out()), (2, vec![Seq(3)]));
}
