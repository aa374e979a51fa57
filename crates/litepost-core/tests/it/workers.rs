//! Continuous dispatch and `ordering = "keyed"`: one slow or failing event delays only its own key.

use litepost_core::pipeline::{BlockedState, Delivery, LaneHealth, LaneState};
use litepost_core::{
    OrderingGroup, OrderingGroupKind, Outcome, PipelineConfig, Rejection, RetryHint, Seq, Unavailable, UnavailableKind,
};
use proptest::prelude::*;

use crate::steps::{Steps, log, rejected, steps};

fn with_workers(workers: usize, config: PipelineConfig, words: &str) -> Steps {
    let mut lane = steps(config, LaneState::default(), log(words));
    lane.pipeline.dispatch_per_event(workers);
    lane
}

/// Everything that can be sent now.
fn sent(lane: &mut Steps) -> Vec<Delivery> {
    std::iter::from_fn(|| lane.next()).collect()
}

fn seqs(deliveries: &[Delivery]) -> Vec<i64> {
    deliveries.iter().map(|delivery| delivery.events[0].seq.0).collect()
}

fn unavailable(kind: UnavailableKind) -> Vec<Outcome> {
    vec![Outcome::Unavailable(Unavailable::new(kind, "no"))]
}

/// Adds an event that the pipeline's open read then returns.
fn write(lane: &mut Steps, word: &str) {
    let mut event = log(word).remove(0);
    event.seq = Seq(i64::try_from(lane.log.len()).unwrap() + 1);
    lane.log.push(event.clone());
    lane.pipeline.chunk(&litepost_core::LogChunk::new(vec![event]), lane.now);
}

/// Answers with `answer` for `ms`, and returns when each event was sent.
fn run_for(lane: &mut Steps, ms: i64, mut answer: impl FnMut(i64) -> Vec<Outcome>) -> Vec<(i64, i64)> {
    let (began, mut times) = (lane.now.mono, Vec::new());
    while lane.now.mono.since(began) < ms {
        while let (Some(delivery), seqs) = lane.next_seqs() {
            times.push((seqs[0], lane.now.mono.since(began)));
            lane.answer(Some(delivery), answer(seqs[0]));
        }
        let left = ms - lane.now.mono.since(began);
        lane.pass(lane.until.map_or(left, |until| until.since(lane.now.mono).clamp(1, left)));
    }
    times
}

proptest! {
    #[test]
    fn free_workers_take_the_oldest_events_whose_keys_are_idle(
        keys in prop::collection::vec(0..6_usize, 1..60),
        picks in prop::collection::vec(any::<prop::sample::Index>(), 60),
        workers in 1..5_usize,
    ) {
        let words: Vec<String> = keys.iter().map(|key| format!("t/{key}")).collect();
        let mut lane = with_workers(workers, PipelineConfig::default(), &words.join(" "));
        let (mut pending, mut in_flight): (Vec<(i64, usize)>, Vec<Delivery>) = ((1..).zip(keys).collect(), Vec::new());
        for pick in picks {
            let is_first = |(seq, key): &&(i64, usize)| !pending.iter().any(|other| other.1 == *key && other.0 < *seq);
            let ready = pending.iter().filter(is_first).map(|event| event.0).filter(|seq| !seqs(&in_flight).contains(seq));
            let expected: Vec<i64> = ready.take(workers - in_flight.len()).collect();
            let new = sent(&mut lane);
            prop_assert_eq!(seqs(&new), expected);
            in_flight.extend(new);
            if in_flight.is_empty() {
                break;
            }
            let answered = in_flight.swap_remove(pick.index(in_flight.len()));
            pending.retain(|event| event.0 != answered.events[0].seq.0);
            lane.answer(Some(answered), vec![Outcome::Delivered]);
        }
        prop_assert!(pending.is_empty());
    }
}

#[test]
fn the_backlog_of_a_slow_key_does_not_keep_other_keys_from_being_read() {
    let tight = [
        PipelineConfig { window_bytes: 2_000, ..PipelineConfig::default() },
        PipelineConfig { ranges_max: 4, ..PipelineConfig::default() },
    ];
    for config in tight {
        let mut lane = with_workers(2, config, &["t/slow t/quick"; 50].join(" "));
        lane.chunk_events = 4;
        let (mut slow, mut delivered) = (None, Vec::new());
        while delivered.len() < 100 {
            match lane.next_seqs() {
                (delivery, seqs) if seqs.first().is_some_and(|seq| seq % 2 == 1) => slow = delivery,
                (None, _) if lane.now.mono.0 < 4_000 => lane.pass(100),
                (None, _) => {
                    delivered.extend(slow.iter().map(|slow| slow.events[0].seq.0));
                    lane.answer(slow.take(), vec![Outcome::Delivered]);
                }
                (delivery, seqs) => {
                    delivered.extend(seqs);
                    lane.answer(delivery, vec![Outcome::Delivered]);
                }
            }
        }
        assert_eq!(delivered[49], 100, "during the first slow call: {delivered:?}");
        assert!(delivered.iter().filter(|seq| *seq % 2 == 1).is_sorted());
    }
}

#[test]
fn a_slow_key_that_catches_up_leaves_room_in_the_window() {
    let config = PipelineConfig { window_bytes: 2_000, ..PipelineConfig::default() };
    let mut lane = with_workers(2, config, &["t/slow"; 50].join(" "));
    let mut slow = lane.next();
    for seq in 2..=50 {
        lane.pass(100);
        assert!(lane.next().is_none());
        lane.answer(slow, vec![Outcome::Delivered]);
        slow = lane.next();
        assert_eq!(seqs(slow.as_slice()), [seq]);
        assert!(lane.next().is_none());
        write(&mut lane, "t/quick");
        assert_eq!(lane.deliver_all().len(), 1);
        assert!(matches!(lane.reads.last(), Some(after) if after.0 == 49 + seq), "it reads on: {:?}", lane.reads);
    }
}

#[test]
fn with_a_limit_on_pending_events_the_cursor_stays_before_a_slow_key() {
    let config = PipelineConfig { window_bytes: 2_000, ..PipelineConfig::default() };
    let mut lane = with_workers(2, config, &["t/slow"; 50].join(" "));
    lane.pipeline.keep_backlogs_in_window();
    assert!(lane.next().is_some());
    lane.pass(10_000);
    assert!(lane.next().is_none());
    assert_eq!(lane.pipeline.acked(), Seq::ZERO);
}

#[test]
fn a_request_that_times_out_while_others_are_answered_pauses_nobody() {
    let mut lane = with_workers(8, PipelineConfig::default(), "t/hangs");
    for _ in 0..2 {
        let hanging = lane.next();
        write(&mut lane, "t/other");
        assert_eq!(lane.deliver_all().len(), 1);
        lane.pass(10_000);
        lane.answer(hanging, unavailable(UnavailableKind::Timeout));
        assert_eq!(*lane.pipeline.health(), LaneHealth::Closed);
    }
    assert!(lane.next().is_none() && lane.pipeline.blocked_lines() == 1);
}

#[test]
fn a_new_key_does_not_wait_for_a_probe_that_hangs() {
    let mut lane = with_workers(8, PipelineConfig::default(), "t/hangs");
    let first = lane.next();
    lane.pass(10_000);
    lane.answer(first, unavailable(UnavailableKind::Timeout));
    lane.pass(1_000);
    assert_eq!(seqs(&sent(&mut lane)), [1]);
    write(&mut lane, "t/other");
    assert!(lane.next().is_none() && lane.until == Some(lane.now.mono.plus(1_000)));
    lane.pass(1_000);
    assert_eq!(lane.deliver_all(), [[2]]);
    assert_eq!(*lane.pipeline.health(), LaneHealth::Closed);
}

#[test]
fn an_event_that_always_fails_does_not_delay_the_retries_of_another_key() {
    let retry_after = Outcome::Rejected(Rejection { retry_after_ms: Some(3_000), ..Rejection::new("422", "no") });
    for (failure, expected) in [(unavailable(UnavailableKind::Server), 250), (vec![retry_after], 3_000)] {
        let mut lane = with_workers(8, PipelineConfig::default(), "t/bad");
        run_for(&mut lane, 100_000, |_| unavailable(UnavailableKind::Server));
        write(&mut lane, "t/other");
        let mut answers = [failure, vec![Outcome::Delivered]].into_iter();
        let answer = |seq| if seq == 1 { unavailable(UnavailableKind::Server) } else { answers.next().unwrap() };
        let times: Vec<i64> =
            run_for(&mut lane, 60_000, answer).iter().filter(|sent| sent.0 == 2).map(|sent| sent.1).collect();
        assert_eq!(times, [0, expected]);
    }
}

#[test]
fn a_retry_that_falls_due_beside_an_event_that_always_fails_is_sent_in_time() {
    let mut lane = with_workers(1, PipelineConfig::default(), "t/other t/bad");
    let later = Rejection { retry_after_ms: Some(100_000), ..Rejection::new("422", "no") };
    let mut answers = [Outcome::Rejected(later), Outcome::Delivered].into_iter();
    let answer = |seq| if seq == 2 { unavailable(UnavailableKind::Server) } else { vec![answers.next().unwrap()] };
    let times: Vec<i64> =
        run_for(&mut lane, 200_000, answer).iter().filter(|sent| sent.0 == 1).map(|sent| sent.1).collect();
    assert_eq!(times, [0, 100_000]);
}

#[test]
fn under_keyed_a_failing_keyless_event_blocks_only_itself() {
    let mut lane = with_workers(1, PipelineConfig::default(), "t t t/a t/a t");
    lane.pipeline.order_only_keyed();
    let times = run_for(&mut lane, 1, |seq| vec![if seq == 1 || seq == 3 { rejected() } else { Outcome::Delivered }]);
    assert_eq!(times.iter().map(|sent| sent.0).collect::<Vec<_>>(), [1, 2, 3, 5]);
}

#[test]
fn switching_to_keyed_frees_a_blocked_topic_and_keeps_the_attempts() {
    let mut before = with_workers(1, PipelineConfig::default(), "t t t");
    assert_eq!(run_for(&mut before, 1_000, |_| vec![rejected()]), [(1, 0)]);
    let saved = before.settled.pop().unwrap();
    assert_eq!((saved.blocked[0].0.kind, saved.blocked[0].1.waiting), (OrderingGroupKind::Topic, 3));

    let state = LaneState { acked: saved.acked, blocked: saved.blocked.into_iter().collect(), ..LaneState::default() };
    let mut after = steps(PipelineConfig::default(), state, log("t t t"));
    after.pipeline.order_only_keyed();
    assert_eq!(after.deliver_all(), [[2, 3]]);
    let rows = after.settled.iter().flat_map(|saved| &saved.blocked);
    let own = rows.filter(|(line, _)| *line == OrderingGroup::event(Seq(1))).map(|(_, row)| (row.state, row.attempts));
    assert_eq!(own.collect::<Vec<_>>(), [(BlockedState::Backoff, 1)]);
    after.pass(10_000);
    let retry = after.next().unwrap();
    assert_eq!(after.pipeline.attempt_of(&retry), 2);
}

#[test]
fn only_the_key_of_a_dead_letter_waits_for_its_sync() {
    let mut lane = with_workers(1, PipelineConfig::default(), "t/a t/a t/b t/c");
    let permanent = Rejection { retry: RetryHint::Never, ..Rejection::new("x", "no") };
    let first = lane.next();
    lane.answer(first, vec![Outcome::Rejected(permanent)]);

    for (seq, has_synced) in [(3, false), (4, false), (2, true)] {
        let (delivery, seqs) = lane.next_seqs();
        assert_eq!((seqs, lane.settled.iter().any(|settlement| settlement.durable)), (vec![seq], has_synced));
        lane.answer(delivery, vec![Outcome::Delivered]);
    }
}
