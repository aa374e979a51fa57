//! A destination that has one result for a whole batch.

use litepost_core::pipeline::LaneState;
use litepost_core::{Outcome, PipelineConfig, Rejection};

use crate::steps::{MINUTE, log, steps};

/// Delivers 200 events of three keys, where a call fails after `failure_ms`. Returns the number of calls and their time.
fn deliver(bad: &[i64], failure_ms: i64) -> (usize, i64) {
    let words: Vec<_> = (0..200).map(|n| format!("t/{}", n % 3)).collect();
    let mut lane = steps(PipelineConfig::default(), LaneState::default(), log(&words.join(" ")));
    lane.pipeline.bisect_failed_batches(MINUTE);
    let (mut delivered, mut calls) = (Vec::new(), 0);
    while let (Some(delivery), seqs) = lane.next_seqs() {
        let outcome = match (seqs.iter().any(|seq| bad.contains(seq)), seqs.len()) {
            (false, _) => Outcome::Delivered,
            (true, 1) => Outcome::Rejected(Rejection::never("bad", "")),
            (true, _) => Outcome::Deferred,
        };
        delivered.extend(seqs.iter().copied().filter(|_| outcome == Outcome::Delivered));
        lane.pass(if outcome == Outcome::Delivered { 0 } else { failure_ms });
        lane.answer(Some(delivery), vec![outcome; seqs.len()]);
        calls += 1;
        assert!(calls < 1_000, "{bad:?} is never found");
    }
    assert_eq!(delivered, (1..=200).filter(|seq| !bad.contains(seq)).collect::<Vec<_>>());
    assert_eq!(lane.settled.iter().flat_map(|saved| &saved.dead).map(|letter| letter.seq.0).collect::<Vec<_>>(), bad);
    (calls, lane.now.mono.0)
}

#[test]
fn a_bad_event_is_found_in_a_logarithmic_number_of_calls() {
    assert_eq!(deliver(&[], 0).0, 1);
    for seq in 1..=200 {
        assert!(deliver(&[seq], 0).0 <= 18, "{seq}");
    }
}

#[test]
fn events_that_all_fail_cost_about_one_call_each() {
    assert!(deliver(&(1..=200).collect::<Vec<_>>(), 0).0 <= 208);
}

#[test]
fn an_event_that_hangs_is_found_within_three_timeouts() {
    for seq in 1..=200 {
        assert!(deliver(&[seq], MINUTE).1 <= 3 * MINUTE, "{seq}");
    }
}
