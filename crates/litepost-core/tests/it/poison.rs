//! A webhook that answers 500 to some keys, or to everything. In simulated time, with requests counted.

use litepost_core::pipeline::{Delivery, LaneHealth, LaneState};
use litepost_core::{Event, LogChunk, Millis, Outcome, PipelineConfig, Seq, Unavailable, UnavailableKind};

use crate::steps::{MINUTE, Steps, steps};

const SECOND: i64 = 1_000;
/// What one round of requests takes.
const ROUND_TRIP: i64 = 2;

#[derive(Clone, Copy, Debug)]
enum Requests {
    /// One event each, this many at a time; none is begun after a failure.
    Parallel(usize),
    /// One for the whole batch.
    Batched,
}

struct Webhook {
    steps: Steps,
    sends: Requests,
    /// What every request is answered with, if the receiver is down.
    outage: Option<Unavailable>,
    requests: usize,
    received: Vec<i64>,
}

fn error_500() -> Unavailable {
    Unavailable::new(UnavailableKind::Server, "answered 500")
}

fn event(seq: i64, key: &str) -> Event {
    Event { key: Some(key.into()), ..Event::new(Seq(seq), "id", "orders", "{}") }
}

/// `count` events with a key each.
fn log(count: i64, is_bad: impl Fn(i64) -> bool) -> Vec<Event> {
    (0..count).map(|n| event(n + 1, &format!("{}{n}", if is_bad(n) { "bad" } else { "good" }))).collect()
}

impl Webhook {
    fn new(log: Vec<Event>, sends: Requests, concurrency: usize) -> Self {
        let config = PipelineConfig { concurrency, ..PipelineConfig::default() };
        let steps = steps(config, LaneState::default(), log);
        Self { steps, sends, outage: None, requests: 0, received: Vec::new() }
    }

    fn enqueue(&mut self, key: &str) {
        let event = event(i64::try_from(self.steps.log.len()).unwrap() + 1, key);
        self.steps.log.push(event.clone());
        self.steps.pipeline.chunk(&LogChunk::new(vec![event]), self.steps.now);
    }

    fn answer(&mut self, delivery: &Delivery) -> Vec<Outcome> {
        let is_bad = |event: &Event| event.key.as_deref().is_some_and(|key| key.starts_with("bad"));
        let (width, shared) = match self.sends {
            Requests::Parallel(width) => (width, false),
            Requests::Batched => (delivery.events.len(), true),
        };
        let mut outcomes = Vec::new();
        for round in delivery.events.chunks(width) {
            self.steps.pass(ROUND_TRIP);
            self.requests += if shared { 1 } else { round.len() };
            let any_bad = round.iter().any(|event| is_bad(event));
            for event in round {
                let fails = if shared { any_bad } else { is_bad(event) };
                let trouble = self.outage.clone().or_else(|| fails.then(error_500));
                self.received.extend(trouble.is_none().then_some(event.seq.0));
                outcomes.push(trouble.map_or(Outcome::Delivered, Outcome::Unavailable));
            }
            if any_bad || self.outage.is_some() {
                break;
            }
        }
        outcomes.resize(delivery.events.len(), Outcome::Deferred);
        outcomes
    }

    /// Runs for `ms`, or until `events` have been received; returns the time taken.
    fn run(&mut self, ms: i64, events: usize) -> i64 {
        let (began, end) = (self.steps.now.mono, self.steps.now.mono.plus(ms));
        while self.steps.now.mono < end && self.received.len() < events {
            let deliveries: Vec<Delivery> = std::iter::from_fn(|| self.steps.next()).collect();
            if deliveries.is_empty() {
                let next = self.steps.until.map_or(end, |until| until.min(end));
                self.steps.pass(next.since(self.steps.now.mono));
            }
            for delivery in deliveries {
                let outcomes = self.answer(&delivery);
                self.steps.answer(Some(delivery), outcomes);
            }
        }
        self.steps.now.mono.since(began)
    }

    fn run_for(&mut self, ms: i64) -> usize {
        let before = self.requests;
        self.run(ms, usize::MAX);
        self.requests - before
    }

    fn assert_no_attempt_was_spent(&self) {
        let mut rows = self.steps.settled.iter().flat_map(|settlement| &settlement.blocked);
        assert!(rows.all(|(_, row)| row.attempts == 0));
        assert_eq!(self.steps.pipeline.totals().dead, 0);
    }
}

#[test]
fn healthy_keys_are_found_behind_more_failing_events_than_the_window_holds() {
    for (bad_keys, good_keys, concurrency) in [(1, 1, 1), (3, 100, 4), (1_000, 100, 1), (1_000, 2, 4)] {
        let bad = (0..1_000).map(|n| format!("bad{}", n % bad_keys));
        let keys = bad.chain((0..100).map(|n| format!("good{}", n % good_keys)));
        let mut hook = Webhook::new(Vec::new(), Requests::Parallel(8), concurrency);
        let config = PipelineConfig { concurrency, window_bytes: 20_000, ..PipelineConfig::default() };
        hook.steps = steps(config, LaneState::default(), keys.zip(1..).map(|(key, seq)| event(seq, &key)).collect());
        hook.steps.chunk_events = 50;
        let took = hook.run(10 * MINUTE, 100);
        let case = format!("{bad_keys} failing keys, {good_keys} healthy: {took} ms, {} requests", hook.requests);
        for key in 0..good_keys {
            assert!(hook.received.iter().filter(|seq| *seq % good_keys == key).is_sorted(), "{case}");
        }
        hook.received.sort_unstable();
        assert_eq!(hook.received, (1_001..=1_100).collect::<Vec<_>>(), "{case}");
        // Each answer pays for a limited number of failing keys, and few healthy keys give few answers.
        assert!(took < if bad_keys > 100 * good_keys { 5 * MINUTE } else { MINUTE }, "{case}");
        hook.assert_no_attempt_was_spent();
    }
}

#[test]
fn an_outage_with_a_full_window_sets_nothing_aside_and_queues_no_more() {
    let mut hook = Webhook::new(Vec::new(), Requests::Parallel(1), 1);
    let config = PipelineConfig { window_bytes: 20_000, ..PipelineConfig::default() };
    hook.steps = steps(config, LaneState::default(), log(2_000, |_| false));
    (hook.steps.chunk_events, hook.outage) = (50, Some(error_500()));
    let requests = hook.run_for(MINUTE);
    assert!(requests <= 70, "{requests} requests");
    assert_eq!((hook.steps.pipeline.read_position(), hook.steps.pipeline.blocked_lines()), (Seq(150), 0));
    hook.outage = None;
    hook.run(MINUTE, 2_000);
    hook.received.sort_unstable();
    assert_eq!(hook.received, (1..=2_000).collect::<Vec<_>>());
}

#[test]
fn scheduled_events_pass_scheduled_ones_that_fail() {
    let mut events = log(130, |n| n < 30);
    for event in &mut events {
        event.deliver_after = Some(Millis(1));
    }
    let mut hook = Webhook::new(events, Requests::Parallel(8), 1);
    let took = hook.run(10 * MINUTE, 100);
    assert!(took < 10 * SECOND, "{took} ms");
    hook.assert_no_attempt_was_spent();
}

#[test]
fn an_outage_gets_few_requests_and_sets_nothing_aside() {
    for concurrency in [1, 4] {
        let mut hook = Webhook::new(log(2_000, |_| false), Requests::Parallel(1), concurrency);
        hook.outage = Some(error_500());
        let first_minute = hook.run_for(MINUTE);
        assert!(first_minute <= 70, "{first_minute} requests");
        let mut later = 0;
        for n in 0..600 {
            hook.enqueue(&format!("new{n}"));
            later += hook.run_for(SECOND);
        }
        assert!(later <= 9 * 28, "{later} requests in ten minutes");
        assert!(hook.steps.settled.iter().all(|settlement| settlement.blocked.is_empty()));
        hook.outage = None;
        assert!(hook.run(MINUTE, 2_600) < 35 * SECOND);
        assert_eq!(*hook.steps.pipeline.health(), LaneHealth::Closed);
    }
}

#[test]
fn an_outage_after_keys_were_set_aside_opens_the_breaker() {
    let mut hook = Webhook::new(log(130, |n| n < 30), Requests::Parallel(8), 1);
    hook.run_for(60 * MINUTE);
    assert_eq!(hook.steps.pipeline.blocked_lines(), 30);
    hook.outage = Some(error_500());
    for n in 0..1_000 {
        hook.enqueue(&format!("new{n}"));
    }
    let requests = hook.run_for(MINUTE);
    assert!(requests <= 130, "{requests} requests");
    assert_eq!(hook.steps.pipeline.blocked_lines(), 30);
    hook.outage = None;
    assert!(hook.run(MINUTE, 1_100) < 35 * SECOND);
    hook.assert_no_attempt_was_spent();
}

#[test]
fn no_probe_is_sent_early_to_a_receiver_that_asks_for_a_pause_or_hangs() {
    let asks = Unavailable { retry_after_ms: Some(10 * SECOND), ..error_500() };
    let [throttles, hangs] =
        [UnavailableKind::Throttled, UnavailableKind::Timeout].map(|kind| Unavailable::new(kind, ""));
    for (outage, most) in [(asks, 6), (throttles, 9), (hangs, 9)] {
        let mut hook = Webhook::new(log(100, |_| false), Requests::Parallel(1), 1);
        hook.outage = Some(outage);
        let requests = hook.run_for(MINUTE);
        assert!(requests <= most, "{:?}: {requests} requests", hook.outage);
    }
}

/// One of them fails for good, so probing the head alone would never end the outage.
#[test]
fn keys_that_all_failed_in_an_outage_pass_a_bad_one_afterwards() {
    let mut hook = Webhook::new(log(20, |n| n == 0), Requests::Parallel(8), 1);
    hook.outage = Some(error_500());
    hook.run_for(60 * MINUTE);
    hook.outage = None;
    hook.run(MINUTE, 19);
    assert_eq!((hook.received.len(), hook.steps.pipeline.blocked_lines()), (19, 1));
}

mod system {
    use super::*;

    #[test]
    fn healthy_events_take_seconds_wherever_the_failing_keys_are() {
        type Placement = (&'static str, i64, fn(i64) -> bool);
        let placements: [Placement; 9] = [
            ("1 first", 101, |n| n < 1),
            ("30 first", 130, |n| n < 30),
            ("1000 first", 1_100, |n| n < 1_000),
            ("30 in the middle", 130, |n| (50..80).contains(&n)),
            ("300 on both sides", 700, |n| !(300..400).contains(&n)),
            ("every other one", 200, |n| n % 2 == 0),
            ("runs of 30", 400, |n| n % 40 < 30),
            ("9 of 10", 1_000, |n| n % 10 != 7),
            ("1 of 100", 1_000, |n| n % 100 == 50),
        ];
        for (name, count, is_bad) in placements {
            for (sends, concurrency) in [(Requests::Parallel(8), 1), (Requests::Parallel(1), 4), (Requests::Batched, 1)]
            {
                let healthy: Vec<i64> = (0..count).filter(|n| !is_bad(*n)).map(|n| n + 1).collect();
                let mut hook = Webhook::new(log(count, is_bad), sends, concurrency);
                let took = hook.run(10 * MINUTE, healthy.len());
                hook.received.sort_unstable();
                assert_eq!(hook.received, healthy, "{name}, {sends:?}");
                assert!(took < 10 * SECOND, "{name}, {sends:?}: {took} ms, {} requests", hook.requests);
                hook.assert_no_attempt_was_spent();
            }
        }
    }

    #[test]
    fn a_healthy_event_does_not_wait_for_the_pause_that_failing_keys_have_caused() {
        for bad in [1, 30, 500] {
            let mut hook = Webhook::new(log(bad, |_| true), Requests::Parallel(8), 1);
            for n in 1..=5 {
                hook.run_for(5 * MINUTE);
                hook.enqueue(&format!("good{n}"));
                let took = hook.run(MINUTE, n);
                assert!(took < SECOND, "{bad} failing keys, event {n}: {took} ms");
            }
        }
    }
}

#[test]
fn statements_stay_in_log_order_while_their_destination_is_busy() {
    let busy = Unavailable::new(UnavailableKind::Busy, "connection refused");
    assert!(busy.may_have_arrived());

    // The outage may first look like a statement's fault, and start a search.
    for (unexplained_ms, busy_ms) in [(0, SECOND), (0, 10 * MINUTE), (10 * SECOND, 2 * MINUTE)] {
        let statements = log(20, |_| false).into_iter().map(|event| Event { kind: "sql".into(), ..event });
        let config = PipelineConfig { statements_only: true, ..PipelineConfig::default() };
        let mut writer = Webhook::new(Vec::new(), Requests::Batched, 1);
        writer.steps = steps(config, LaneState::default(), statements.collect());

        for (outage, ms) in [(Some(error_500()), unexplained_ms), (Some(busy.clone()), busy_ms), (None, 10 * MINUTE)] {
            writer.outage = outage;
            writer.run_for(ms);
        }

        assert_eq!(writer.received, (1..=20).collect::<Vec<_>>(), "after {unexplained_ms} and {busy_ms} ms");
    }
}
