//! A webhook that answers 429 to some keys, or to everyone. In simulated time, with requests counted.

use litepost_core::pipeline::{Delivery, LaneState};
use litepost_core::{Event, LogChunk, Outcome, PipelineConfig, Seq, Unavailable, UnavailableKind};

use crate::steps::{MINUTE, Steps, steps};

const SECOND: i64 = 1_000;
const ROUND_TRIP: i64 = 5;

struct Request {
    at: i64,
    seqs: Vec<i64>,
    is_accepted: bool,
}

struct Webhook {
    steps: Steps,
    retry_after_ms: Option<i64>,
    requests: Vec<Request>,
}

fn event(seq: i64, key: i64) -> Event {
    Event { key: Some(key.to_string().as_str().into()), ..Event::new(Seq(seq), "id", "orders", "{}") }
}

impl Webhook {
    /// Without `parallel`, one request carries a whole batch.
    fn new(keys: impl IntoIterator<Item = i64>, parallel: Option<usize>, retry_after_ms: Option<i64>) -> Self {
        let log = (1..).zip(keys).map(|(seq, key)| event(seq, key)).collect();
        let config = PipelineConfig { window_bytes: 200_000, ..PipelineConfig::default() };
        let mut steps = steps(config, LaneState::default(), log);
        steps.chunk_events = 100;
        if let Some(parallel) = parallel {
            steps.pipeline.dispatch_per_event(parallel);
        }
        Self { steps, retry_after_ms, requests: Vec::new() }
    }

    fn enqueue(&mut self, key: i64) {
        let event = event(i64::try_from(self.steps.log.len()).unwrap() + 1, key);
        self.steps.log.push(event.clone());
        self.steps.pipeline.chunk(&LogChunk::new(vec![event]), self.steps.now);
    }

    /// `accepts` gets the time and the keys of a request.
    fn run(&mut self, ms: i64, mut accepts: impl FnMut(i64, &[i64]) -> bool) {
        let end = self.steps.now.mono.plus(ms);
        while self.steps.now.mono < end {
            let deliveries: Vec<Delivery> = std::iter::from_fn(|| self.steps.next()).collect();
            let at = self.steps.now.mono.0;
            let idle = self.steps.until.map_or(end, |until| until.min(end)).0 - at;
            self.steps.pass(if deliveries.is_empty() { idle.max(1) } else { ROUND_TRIP });
            for delivery in deliveries {
                let keys: Vec<i64> =
                    delivery.events.iter().map(|e| e.key.as_deref().unwrap().parse().unwrap()).collect();
                let is_accepted = accepts(at, &keys);
                self.requests.push(Request {
                    at,
                    seqs: delivery.events.iter().map(|e| e.seq.0).collect(),
                    is_accepted,
                });
                let retry_after_ms = self.retry_after_ms;
                let throttled = Unavailable { retry_after_ms, ..Unavailable::new(UnavailableKind::Throttled, "429") };
                let outcome = if is_accepted { Outcome::Delivered } else { Outcome::Unavailable(throttled) };
                self.steps.answer(Some(delivery), vec![outcome; keys.len()]);
            }
        }
    }

    fn received(&self) -> Vec<i64> {
        self.requests.iter().filter(|request| request.is_accepted).flat_map(|request| request.seqs.clone()).collect()
    }

    fn refused(&self) -> usize {
        self.requests.iter().filter(|request| !request.is_accepted).count()
    }

    /// Lifts the limit, and checks that every event arrives once, in its key's order, without an attempt.
    fn assert_everything_arrives(&mut self) {
        self.run(20 * MINUTE, |_, _| true);
        let key = |seq: &i64| self.steps.log[usize::try_from(seq - 1).unwrap()].key.as_deref().map(str::to_owned);
        let (mut received, mut all) = (self.received(), self.steps.log.iter().map(|e| e.seq.0).collect::<Vec<_>>());
        received.sort_by_cached_key(key);
        all.sort_by_cached_key(key);
        assert_eq!(received, all);
        assert!(self.steps.settled.iter().flat_map(|settled| &settled.blocked).all(|(_, row)| row.attempts == 0));
    }
}

#[test]
fn throttled_keys_do_not_delay_the_others() {
    type Limited = (&'static str, fn(i64) -> bool);
    let limited: [Limited; 5] = [
        ("the first", |key| key == 0),
        ("one", |key| key == 3),
        ("three in a row", |key| (3..6).contains(&key)),
        ("every parallel request", |key| key < 8),
        ("one in ten", |key| key % 10 == 4),
    ];
    for (name, is_limited) in limited {
        for (parallel, retry_after_ms) in [1, 8].into_iter().flat_map(|n| [(n, None), (n, Some(MINUTE))]) {
            let keys = (0..300).map(|n| n % 100);
            let mut hook = Webhook::new(keys.clone(), Some(parallel), retry_after_ms);
            hook.run(10 * SECOND, |_, keys| !is_limited(keys[0]));
            let case = format!("{name}, {parallel} parallel, {retry_after_ms:?}");
            assert_eq!(hook.received().len(), keys.filter(|key| !is_limited(*key)).count(), "{case}");
            hook.run(3 * MINUTE, |_, keys| !is_limited(keys[0]));
            for (at, refused) in hook.requests.iter().enumerate().filter(|(_, request)| !request.is_accepted) {
                let again = hook.requests[at + 1..].iter().find(|request| request.seqs == refused.seqs);
                assert!(again.is_none_or(|again| again.at - refused.at >= retry_after_ms.unwrap_or(100)), "{case}");
            }
            hook.assert_everything_arrives();
        }
    }
}

#[test]
fn a_throttled_key_is_found_in_a_batch() {
    for (limited, retry_after_ms) in [0, 3, 57, 99].into_iter().flat_map(|key| [(key, None), (key, Some(MINUTE))]) {
        let mut hook = Webhook::new(0..100, None, retry_after_ms);
        hook.run(10 * SECOND, |_, keys| !keys.contains(&limited));
        assert_eq!(hook.received().len(), 99, "key {limited}, {retry_after_ms:?}");
        hook.assert_everything_arrives();
    }
}

#[test]
fn new_keys_pass_a_backlog_that_is_limited_to_one_event_a_minute() {
    for backlog in [30, 5_000] {
        let mut hook = Webhook::new(std::iter::repeat_n(0, backlog).chain([1]), Some(8), Some(MINUTE));
        let mut allowed_at = 0;
        let mut accepts = |at: i64, keys: &[i64]| {
            let is_allowed = keys[0] == 0 && at >= allowed_at;
            allowed_at = if is_allowed { at + MINUTE } else { allowed_at };
            is_allowed || keys[0] != 0
        };
        for key in 2..12 {
            hook.run(SECOND, &mut accepts);
            assert!(hook.received().contains(&i64::try_from(hook.steps.log.len()).unwrap()), "{backlog}: key {key}");
            hook.run(100 * SECOND, &mut accepts);
            hook.enqueue(key);
        }
    }
}

#[test]
fn a_receiver_that_refuses_everyone_gets_one_request_per_pause() {
    for (parallel, first) in [(None, 1), (Some(1), 1), (Some(8), 8)] {
        for (retry_after_ms, pauses) in [(None, 32), (Some(MINUTE), 10)] {
            let mut hook = Webhook::new(0..100, parallel, retry_after_ms);
            for key in 100..200 {
                hook.run(6 * SECOND, |_, _| false);
                hook.enqueue(key);
            }
            assert!(hook.refused() <= first + 3 + pauses, "{parallel:?}, {retry_after_ms:?}: {}", hook.refused());
            assert_eq!(hook.steps.pipeline.blocked_lines(), 0);
            hook.assert_everything_arrives();
        }
    }
}

mod system {
    use super::*;

    #[test]
    fn a_rate_limit_for_everyone_gets_few_refused_requests() {
        for (per_second, is_window) in [1, 20, 100].into_iter().flat_map(|rate| [(rate, true), (rate, false)]) {
            for parallel in [1, 8] {
                let mut hook = Webhook::new(0..60 * per_second, Some(parallel), Some(SECOND));
                // A bucket in thousandths of a request, which is refilled each second or continuously.
                let (mut tokens, mut filled_at) = (per_second * SECOND, 0);
                hook.run(30 * SECOND, |at, _| {
                    let at = if is_window { at - at % SECOND } else { at };
                    tokens = (tokens + (at - filled_at) * per_second).min(per_second * SECOND);
                    filled_at = at;
                    let is_allowed = tokens >= SECOND;
                    tokens -= if is_allowed { SECOND } else { 0 };
                    is_allowed
                });
                let (received, refused) = (hook.received().len(), hook.refused());
                let case =
                    format!("{per_second}/s, {is_window}, {parallel} parallel: {received} and {refused} refused");
                assert!(refused <= 31 * (parallel + 2) + received / 4, "{case}");
                assert!(i64::try_from(received).unwrap() >= 15 * per_second, "{case}");
                hook.assert_everything_arrives();
            }
        }
    }
}
