//! When one held key goes through, the others that are held for the same error follow.

use litepost_core::pipeline::LaneState;
use litepost_core::{Outcome, PipelineConfig, Rejection};

use crate::steps::{MINUTE, Steps, log, steps};

fn hold(code: &str) -> Rejection {
    Rejection::hold(code, "missing")
}

/// One key for each rejection. The first is due after 2.5 seconds, the others a second later.
fn rejected_with(rejections: Vec<Rejection>) -> Steps {
    let words: Vec<String> = (0..rejections.len()).map(|n| format!("t/k{n}")).collect();
    let config = PipelineConfig { batch_events: 1, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log(&words.join(" ")));
    for (at, rejection) in rejections.into_iter().enumerate() {
        let delivery = steps.next();
        steps.answer(delivery, vec![Outcome::Rejected(rejection)]);
        steps.pass(if at == 0 { 1_000 } else { 0 });
    }
    assert!(steps.next().is_none());
    steps
}

#[test]
fn only_keys_held_for_the_same_error_follow_a_success() {
    let asks_for_a_pause = Rejection { retry_after_ms: Some(MINUTE), ..hold("table") };
    let costs_an_attempt = Rejection::new("table", "missing");
    let mut steps = rejected_with(vec![
        hold("table"),
        hold("right"),
        hold("table"),
        asks_for_a_pause,
        costs_an_attempt,
        hold("table"),
    ]);
    steps.pass(1_500);
    assert_eq!(steps.deliver_all(), [[1], [3], [6]]);
    assert_eq!(steps.pipeline.take_repairs(), ["table"]);
    assert!(steps.pipeline.take_repairs().is_empty());
}

#[test]
fn a_repair_seen_by_another_lane_is_not_reported_back() {
    let mut steps = rejected_with(vec![hold("table"), hold("table")]);
    steps.pipeline.retry_held("table", steps.now);
    assert_eq!(steps.deliver_all(), [[1], [2]]);
    assert!(steps.pipeline.take_repairs().is_empty());
}

#[test]
fn a_key_that_keeps_failing_follows_successes_at_growing_intervals() {
    let mut steps = rejected_with(vec![hold("parent")]);
    let mut attempts = 0;
    for _ in 0..600 {
        steps.pipeline.retry_held("parent", steps.now);
        while let Some(delivery) = steps.next() {
            steps.answer(Some(delivery), vec![Outcome::Rejected(hold("parent"))]);
            attempts += 1;
        }
        steps.pass(100);
    }
    assert_eq!(attempts, 6, "after 0, 1, 3, 7, 15 and 31 seconds");
}

/// A foreign key violation is free only while the missing row may be on its way.
#[test]
fn a_key_whose_rejections_have_begun_to_count_is_not_retried_early() {
    let mut steps = rejected_with(vec![hold("parent")]);
    steps.pass(MINUTE);
    let delivery = steps.next();
    steps.answer(delivery, vec![Outcome::Rejected(Rejection::new("parent", "missing"))]);
    steps.pipeline.retry_held("parent", steps.now);
    assert!(steps.next().is_none());
}
