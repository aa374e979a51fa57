//! What lowers and raises the bytes in flight. `tests/sim/link.rs` checks the resulting rate.

use litepost_core::pipeline::{Delivery, LaneHealth, LaneState};
use litepost_core::{Event, Outcome, PipelineConfig, Seq, Unavailable, UnavailableKind};

use crate::steps::{Steps, steps};

/// A thousand events of `bytes` each, with a key of their own.
fn backlog(config: PipelineConfig, bytes: usize) -> Steps {
    let event = Event::new(Seq(0), "id", "t", &"x".repeat(bytes));
    let log = (1..=1_000).map(|seq| Event { seq: Seq(seq), key: Some(format!("{seq:04}").into()), ..event.clone() });
    steps(config, LaneState::default(), log.collect())
}

fn sent(lane: &mut Steps) -> Vec<Delivery> {
    std::iter::from_fn(|| lane.next()).collect()
}

/// Fails `deliveries` after 30 s, and waits for the end of the breaker's pause.
fn fail(lane: &mut Steps, deliveries: Vec<Delivery>, trouble: &Unavailable) {
    lane.pass(30_000);
    for delivery in deliveries {
        let outcomes = vec![Outcome::Unavailable(trouble.clone()); delivery.events.len()];
        lane.answer(Some(delivery), outcomes);
    }
    lane.pass(1_000);
}

fn timeout() -> Unavailable {
    Unavailable::new(UnavailableKind::Timeout, "no answer")
}

#[test]
fn batches_shrink_only_after_a_timeout_or_a_dropped_connection_and_then_grow_back() {
    let (dropped, failed) =
        (Unavailable::new(UnavailableKind::Connect, ""), Unavailable::new(UnavailableKind::Server, ""));
    let (regrown, unchanged) = ([1, 3, 9, 27, 81, 100, 100, 100], [1, 100, 100, 100, 100, 100, 100, 100]);
    for (trouble, expected) in [
        (timeout(), regrown),
        (dropped.clone(), regrown),
        (timeout().unsent(), unchanged),
        (dropped.unsent(), unchanged),
        (failed, unchanged),
    ] {
        let mut lane = backlog(PipelineConfig { watermark: true, batch_events: 100, ..PipelineConfig::default() }, 10);
        let first = sent(&mut lane);
        fail(&mut lane, first, &trouble);
        assert_eq!(lane.deliver_all().iter().map(Vec::len).take(8).collect::<Vec<_>>(), expected, "{trouble:?}");
    }
}

#[test]
fn requests_that_time_out_together_are_followed_by_fewer_unless_they_are_calls_of_a_handler() {
    for (is_handler, expected) in [(false, 2), (true, 8)] {
        let mut lane = backlog(PipelineConfig::default(), 10);
        lane.pipeline.dispatch_per_event(8);
        if is_handler {
            lane.pipeline.ignore_congestion();
        }
        let first = sent(&mut lane);
        fail(&mut lane, first, &timeout());
        let probe = lane.next();
        lane.pass(2_000);
        assert!(is_handler || lane.next().is_none(), "the probe has the link to itself");
        lane.answer(probe, vec![Outcome::Delivered]);
        assert_eq!(sent(&mut lane).len(), expected);
    }
}

#[test]
fn events_that_hang_on_a_fast_link_do_not_reduce_the_concurrency() {
    let mut lane = backlog(PipelineConfig::default(), 10);
    lane.pipeline.dispatch_per_event(8);
    let mut hanging = sent(&mut lane);
    for quick in hanging.split_off(3) {
        lane.answer(Some(quick), vec![Outcome::Delivered]);
    }
    fail(&mut lane, hanging, &timeout());
    assert_eq!(sent(&mut lane).len(), 8);
}

#[test]
fn a_large_event_that_times_out_alone_is_reported_and_stays_pending() {
    for (bytes, is_reported) in [(500_000, true), (500, false)] {
        let mut lane = backlog(PipelineConfig { batch_events: 1, ..PipelineConfig::default() }, bytes);
        let first = sent(&mut lane);
        fail(&mut lane, first, &timeout());
        let LaneHealth::Open { error, .. } = lane.pipeline.health() else { panic!("{:?}", lane.pipeline.health()) };
        assert_eq!(
            error.message.contains("event 1 (500000 bytes) was sent alone and may be too large"),
            is_reported,
            "{error:?}"
        );
        assert_eq!(lane.next_seqs().1, [1]);
    }
}
