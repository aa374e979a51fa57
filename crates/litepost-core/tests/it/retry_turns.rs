//! A SQL destination ends each turn at its first rejection. Neither its retries nor its new events starve.

use litepost_core::pipeline::{DeliveryOrder, LaneState};
use litepost_core::{Outcome, PipelineConfig, Rejection};

use crate::steps::{MINUTE, Steps, log, steps};

/// A lane with one event for each of so many keys.
fn sql_lane(keys: usize) -> Steps {
    let words: Vec<String> = (0..keys).map(|key| format!("t/{key}")).collect();
    steps(PipelineConfig { watermark: true, ..PipelineConfig::default() }, LaneState::default(), log(&words.join(" ")))
}

/// Rejects the first event of the next delivery, which takes so long that every other retry becomes due.
fn reject_slowly(steps: &mut Steps) -> (DeliveryOrder, Vec<i64>) {
    let (delivery, seqs) = steps.next_seqs();
    let order = delivery.as_ref().unwrap().order;
    steps.pass(24 * 60 * MINUTE);
    assert!(steps.next().is_none());

    let mut outcomes = vec![Outcome::Deferred; seqs.len()];
    outcomes[0] = Outcome::Rejected(Rejection::hold("column", "missing"));
    steps.answer(delivery, outcomes);
    (order, seqs)
}

#[test]
fn deferred_retries_stay_together_and_are_tried_before_any_other() {
    let mut steps = sql_lane(6);
    let turns: Vec<_> = (0..40).map(|_| reject_slowly(&mut steps)).collect();
    let retries = turns.into_iter().filter(|(order, _)| *order == DeliveryOrder::OutOfOrder);
    let batches: Vec<Vec<i64>> = retries.map(|(_, seqs)| seqs).collect();

    for pair in batches.windows(2).filter(|pair| pair[0].len() > 1) {
        assert_eq!(pair[1], pair[0][1..], "{batches:?}");
    }
    for seq in 1..=6 {
        assert!(batches.iter().filter(|batch| batch[0] == seq).count() >= 3, "{batches:?}");
    }
}

#[test]
fn new_events_get_nine_turns_after_a_rejected_retry() {
    let mut steps = sql_lane(50);
    let retry_turns: Vec<_> = (0..40).filter(|_| reject_slowly(&mut steps).0 == DeliveryOrder::OutOfOrder).collect();

    assert_eq!(retry_turns, [2, 12, 22, 32]);
}
