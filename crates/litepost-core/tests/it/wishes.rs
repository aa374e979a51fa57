//! What the pipeline asks for next, and when it asks for nothing.

use std::collections::BTreeMap;

use litepost_core::pipeline::{DeliveryOrder, FinishReason, LaneState, PipelineAction};
use litepost_core::{Lane, LogChunk, Outcome, PipelineConfig, Seq};

use crate::steps::{MINUTE, Steps, log, rejected, steps};

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn lines_of_consecutive_numbers_are_spread_over_all_connections_of_each_lane() {
    for lane in [Lane::ONLY, Lane { index: 1, count: 4 }] {
        let config = PipelineConfig { concurrency: 4, lane, ..PipelineConfig::default() };
        let mut steps = steps(config, LaneState::default(), log(&words(100, |n| format!("t/{}", 1_000 + n))));
        let shares: BTreeMap<usize, usize> =
            std::iter::from_fn(|| steps.next()).map(|delivery| (delivery.slot, delivery.events.len())).collect();
        let all: usize = shares.values().sum();
        assert!(shares.len() == 4 && shares.values().all(|share| share * 2 < all), "{shares:?}");
    }
}

#[test]
fn a_lane_that_is_to_stop_waits_for_what_is_under_way_and_saves_it_at_once() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t t"));
    let (delivery, _) = steps.next_seqs();
    steps.pipeline.shutdown();
    assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Wait { until: None }));
    steps.answer(delivery, vec![Outcome::Delivered; 2]);
    let PipelineAction::Settle(settlement) = steps.pipeline.poll(steps.now) else { panic!("it is not saved") };
    assert_eq!(settlement.acked, Seq(2));
    assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Wait { until: None }), "until it is saved");
    steps.pipeline.settled(settlement.id.unwrap());
    assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Finished(FinishReason::Shutdown)));
}

#[test]
fn the_cursor_is_saved_after_so_many_events_however_fast_they_go() {
    let config = PipelineConfig { save_after_events: 3, batch_events: 1, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log("t t t t t t t t"));
    steps.deliver_all();
    let saved: Vec<i64> = steps.settled.iter().map(|settlement| settlement.acked.0).collect();
    assert_eq!(saved, [3, 6]);
}

#[test]
fn saves_keep_a_distance_and_then_take_all_there_is() {
    let config =
        PipelineConfig { save_after_events: 3, save_pause_ms: 5, batch_events: 1, ..PipelineConfig::default() };
    let mut steps = steps(config, LaneState::default(), log("t t t t t t t t"));
    let saved = |steps: &Steps| steps.settled.iter().map(|settlement| settlement.acked.0).collect::<Vec<_>>();
    for _ in 0..4 {
        let delivery = steps.next();
        steps.answer(delivery, vec![Outcome::Delivered]);
    }
    assert_eq!(saved(&steps), [0; 0], "the lane was taken up just now");
    steps.pass(5);
    steps.deliver_all();
    assert_eq!((saved(&steps), steps.until), (vec![4_i64], Some(steps.now.mono.plus(5))), "it was saved just now");
    steps.pass(5);
    steps.deliver_all();
    assert_eq!(saved(&steps), [4, 8]);
}

#[test]
fn the_log_is_read_on_while_something_is_under_way_but_for_too_many_bytes_or_ranges() {
    let reads = |config: PipelineConfig| {
        let mut steps = steps(config, LaneState::default(), log("t/a t/b t/c t/d t/e t/f"));
        assert!(matches!(steps.pipeline.poll(steps.now), PipelineAction::Read { .. }));
        steps.pipeline.chunk(&LogChunk::new(steps.log.clone()), steps.now);
        let mut oldest = None;
        let mut reads = false;
        for _ in 0..20 {
            match steps.next_action() {
                PipelineAction::Deliver(delivery) if delivery.events[0].seq == Seq(1) => oldest = Some(delivery),
                PipelineAction::Deliver(delivery) => steps.answer(Some(delivery), vec![Outcome::Delivered]),
                PipelineAction::Read { .. } => reads = true,
                _ => {}
            }
        }
        steps.answer(oldest, vec![Outcome::Delivered]);
        let reads_now = (0..20).any(|_| match steps.next_action() {
            PipelineAction::Deliver(delivery) => {
                steps.answer(Some(delivery), vec![Outcome::Delivered]);
                false
            }
            action => matches!(action, PipelineAction::Read { .. }),
        });
        assert!(reads || reads_now, "nothing is in its way any more");
        reads
    };
    let config = PipelineConfig { concurrency: 8, batch_events: 1, ..PipelineConfig::default() };
    assert!(reads(config.clone()));
    assert!(!reads(PipelineConfig { window_bytes: 1, ..config.clone() }));
    assert!(!reads(PipelineConfig { ranges_max: 0, ..config }));
}

/// Two lines of 150 events each, of which the first was rejected; it is time to try them again.
fn two_blocked_lines(config: PipelineConfig) -> Steps {
    let all = log(&words(300, |n| format!("t/{}", if n % 2 == 0 { "k" } else { "l" })));
    let mut steps = steps(config, LaneState::default(), all);
    while let (Some(delivery), seqs) = steps.next_seqs() {
        let outcome = |seq: &i64| if *seq <= 2 { rejected() } else { Outcome::Deferred };
        steps.answer(Some(delivery), seqs.iter().map(outcome).collect());
    }
    assert_eq!((steps.pipeline.blocked_lines(), steps.pipeline.read_position()), (2, Seq(300)));
    steps.pass(10 * MINUTE);
    steps
}

#[test]
fn a_failed_line_is_tried_with_one_event_and_released_ones_share_a_batch() {
    let mut steps = two_blocked_lines(PipelineConfig { batch_events: 200, ..PipelineConfig::default() });
    let all: Vec<i64> = steps.deliver_all().concat();
    let read: Vec<usize> = steps.fetched.iter().map(Vec::len).collect();
    assert_eq!((all.len(), &read[..]), (300, &[2, 200, 98][..]));
    let of_one = steps.fetched[1].iter().filter(|seq| *seq % 2 == 0).count();
    assert_eq!(of_one, 100);
}

#[test]
fn while_rows_are_read_no_other_line_that_is_due_wakes_anybody() {
    let mut steps = two_blocked_lines(PipelineConfig { batch_events: 1, ..PipelineConfig::default() });
    let PipelineAction::Fetch { seqs } = steps.next_action() else { panic!("nothing is due") };
    assert_eq!(seqs.len(), 1);
    assert!(!steps.pipeline.is_decided());
    for _ in 0..3 {
        if let PipelineAction::Wait { until } = steps.pipeline.poll(steps.now) {
            assert!(until.is_none_or(|at| at > steps.now.mono), "{until:?}");
            return;
        }
    }
    panic!("it does not wait");
}

#[test]
fn what_waited_and_what_is_new_take_turns() {
    let mut steps = two_blocked_lines(PipelineConfig { batch_events: 1, ..PipelineConfig::default() });
    steps.log = log(&words(400, |n| format!("t/{}", if n >= 300 { "new" } else { ["k", "l"][n % 2] })));
    steps.pipeline.chunk(&LogChunk::new(steps.log[300..].to_vec()), steps.now);
    let mut orders = Vec::new();
    for _ in 0..20 {
        let delivery = steps.next().unwrap();
        // Meanwhile what is due is read.
        assert!(steps.next().is_none());
        orders.push(delivery.order == DeliveryOrder::InOrder);
        steps.answer(Some(delivery), vec![Outcome::Delivered]);
    }
    let new = orders.iter().filter(|new| **new).count();
    assert!((8..=12).contains(&new), "{orders:?}");
}

#[test]
fn a_batch_may_be_as_large_as_its_limit() {
    let weight = log("t")[0].weight();
    let config = PipelineConfig { batch_bytes: 2 * weight, ..PipelineConfig::default() };
    assert_eq!(steps(config, LaneState::default(), log("t t t t t")).deliver_all(), [vec![1, 2], vec![3, 4], vec![5]]);
}

#[test]
fn nothing_is_decided_while_anything_is_queued_read_or_under_way() {
    let mut steps = steps(PipelineConfig::default(), LaneState::default(), log("t"));
    assert!(steps.pipeline.is_idle());
    steps.pipeline.chunk(&LogChunk::new(steps.log.clone()), steps.now);
    assert!(!steps.pipeline.is_decided(), "queued");
    let delivery = steps.next();
    assert!(!steps.pipeline.is_decided(), "under way");
    steps.answer(delivery, vec![rejected()]);
    assert!(steps.pipeline.is_decided() && !steps.pipeline.is_idle(), "it waits, and that is not saved");
    assert!(steps.next().is_none() && steps.pipeline.is_idle());
    steps.pass(10 * MINUTE);
    let PipelineAction::Fetch { .. } = steps.next_action() else { panic!("nothing is due") };
    assert!(!steps.pipeline.is_decided(), "being read");
    let chunk = LogChunk::new(steps.log.clone());
    steps.pipeline.fetched(litepost_core::EventRef::new(&chunk, 0).into_iter().collect(), steps.now);
    assert!(!steps.pipeline.is_decided(), "read");
    assert_eq!(steps.deliver_all(), [[1]]);
    assert!(steps.pipeline.is_idle());
}
