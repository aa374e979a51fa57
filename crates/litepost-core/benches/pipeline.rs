//! What the pipeline's decisions cost per event, without any I/O: `cargo bench -p litepost-core --bench pipeline`.
//!
//! Prints nanoseconds per event (the best of five passes over a million events) for the paths that matter: an
//! undisturbed lane, many topics with a filter, several slots, and a lane with a thousand blocked lines. Then compares the cost of
//! a rejection at two backlogs, and fails if the larger one costs more than twice as much.

#![allow(clippy::print_stdout, reason = "a benchmark's result is what it prints")]
#![allow(clippy::disallowed_methods, reason = "measuring time is this program's purpose")]

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeliveryOrder, LaneState, PipelineAction};
use litepost_core::{
    ClockReading, Event, EventRef, LogChunk, Millis, OrderingGroup, OrderingGroupKind, Outcome, Pipeline,
    PipelineConfig, Rejection, Seq, TopicFilter,
};

/// A quick run has fewer events, and judges no time.
static IS_QUICK: LazyLock<bool> = LazyLock::new(|| std::env::var_os("LITEPOST_BENCH_QUICK").is_some());
static EVENTS: LazyLock<i64> = LazyLock::new(|| if *IS_QUICK { 2 * CHUNK } else { 1_000_000 });
const CHUNK: i64 = 4_000;
/// About one event in a hundred. A prime, so that the rejections are spread over the keys.
const REJECTED_EVERY: i64 = 101;

fn chunks(topics: usize, size: i64) -> Vec<Arc<LogChunk>> {
    let topics: Vec<Arc<str>> = (0..topics).map(|n| format!("topic-{n}").into()).collect();
    let event = |seq: i64| {
        let at = usize::try_from(seq).unwrap_or(0);
        let mut event = Event::new(Seq(seq), "01890000-0000-7000-8000-000000000000", "", "");
        event.topic = Arc::clone(&topics[at % topics.len()]);
        event.key = Some((seq % 10_000).to_string().into());
        event
    };
    let starts = (0..*EVENTS / size).map(|n| n * size);
    starts.map(|start| LogChunk::new((start + 1..=start + size).map(event).collect())).collect()
}

fn blocked(lines: i64) -> LaneState {
    let row = |n: i64| {
        let line = OrderingGroup { kind: OrderingGroupKind::Key, name: format!("blocked-{n}").into() };
        let row = BlockedGroup {
            first: Seq(n + 1),
            waiting: 1,
            state: BlockedState::Held,
            attempts: 1,
            error_code: None,
            error: None,
            blocked_at: Millis(0),
            next_attempt: Millis(i64::MAX / 2),
        };
        (line, row)
    };
    LaneState { blocked: (0..lines).map(row).collect(), ..LaneState::default() }
}

fn pass(config: &PipelineConfig, state: &LaneState, chunks: &[Arc<LogChunk>]) -> Duration {
    let now = ClockReading { wall: Millis(1), mono: Millis(1) };
    let mut pipeline = Pipeline::new(config.clone(), state.clone(), now);
    let mut next = 0;
    let mut open = Vec::new();
    let start = Instant::now();
    loop {
        match pipeline.poll(now) {
            PipelineAction::Read { .. } if next < chunks.len() => {
                pipeline.chunk(&chunks[next], now);
                next += 1;
            }
            PipelineAction::Deliver(delivery) => open.push(delivery),
            PipelineAction::Settle(settlement) => {
                if let Some(id) = settlement.id {
                    pipeline.settled(id);
                }
            }
            PipelineAction::Wait { .. } if open.is_empty() => break,
            _ => {
                for delivery in open.drain(..) {
                    let outcomes = vec![Outcome::Delivered; delivery.events.len()];
                    pipeline.outcomes(delivery.id, outcomes, now, &mut || 0.5);
                }
            }
        }
    }
    let took = start.elapsed();
    assert_eq!(pipeline.totals().total(), *EVENTS, "every event is accounted for");
    took
}

fn measure(name: &str, config: &PipelineConfig, state: &LaneState, chunks: &[Arc<LogChunk>]) {
    let best = (0..5).map(|_| pass(config, state, chunks)).min().unwrap_or_default();
    let each = best.as_nanos() / u128::try_from(*EVENTS).unwrap_or(1);
    println!("{name:<44} {each:>6} ns per event");
    println!("{}", serde_json::json!({ "pipeline": name, "ns_per_event": u64::try_from(each).unwrap_or(u64::MAX) }));
}

/// The time to deliver `chunks` if every `every`th event is rejected once; and the rejections.
fn pass_with_rejections(config: &PipelineConfig, chunks: &[Arc<LogChunk>], every: i64) -> (Duration, u32) {
    let mut now = ClockReading { wall: Millis(1), mono: Millis(1) };
    let mut pipeline = Pipeline::new(config.clone(), LaneState::default(), now);
    let fetch = |seq: &Seq| {
        let (at, size) = (usize::try_from(seq.0 - 1).ok()?, chunks[0].events().len());
        EventRef::new(&chunks[at / size], at % size)
    };
    let (mut unread, mut open, mut rejections) = (chunks.iter(), None, 0);
    let start = Instant::now();
    while pipeline.totals().total() < *EVENTS {
        match pipeline.poll(now) {
            PipelineAction::Read { .. } => unread.next().into_iter().for_each(|chunk| pipeline.chunk(chunk, now)),
            PipelineAction::Fetch { seqs } => pipeline.fetched(seqs.iter().filter_map(fetch).collect(), now),
            PipelineAction::Deliver(delivery) => open = Some(delivery),
            PipelineAction::Settle(settlement) => settlement.id.into_iter().for_each(|id| pipeline.settled(id)),
            _ => {
                now = ClockReading { wall: now.wall.plus(100), mono: now.mono.plus(100) };
                let Some(delivery) = open.take() else { continue };
                let mut outcomes = vec![Outcome::Delivered; delivery.events.len()];
                // Like a SQL destination, it stops at the first rejection.
                let is_bad = |event: &EventRef| delivery.order == DeliveryOrder::InOrder && event.seq.0 % every == 0;
                if let Some(at) = delivery.events.iter().position(is_bad) {
                    outcomes[at..].fill(Outcome::Deferred);
                    outcomes[at] = Outcome::Rejected(Rejection::new("422", "invalid"));
                    rejections += 1;
                }
                pipeline.outcomes(delivery.id, outcomes, now, &mut || 0.5);
            }
        }
    }
    (start.elapsed(), rejections)
}

/// What a rejection adds to the time of an undisturbed lane.
fn rejection_cost(chunks: &[Arc<LogChunk>], batch_events: usize, backlog: usize) -> Duration {
    let window_bytes = backlog * chunks[0].events()[0].weight();
    let config = PipelineConfig { batch_events, window_bytes, ..PipelineConfig::default() };
    let best = |every| (0..5).map(|_| pass_with_rejections(&config, chunks, every)).min().unwrap_or_default();
    let ((clean, _), (disturbed, rejections)) = (best(i64::MAX), best(REJECTED_EVERY));
    disturbed.saturating_sub(clean) / rejections
}

/// Returns the cost of a rejection at a backlog of 100,000, divided by that at 1,000.
fn compare_backlogs(chunks: &[Arc<LogChunk>], batch_events: usize) -> f64 {
    let [small, large] = [1_000, 100_000].map(|backlog| rejection_cost(chunks, batch_events, backlog));
    let (name, ratio) =
        (format!("a rejection in batches of {batch_events}"), large.as_secs_f64() / small.as_secs_f64());
    println!("{name:<44} {small:.0?} at a backlog of 1,000, {large:.0?} at 100,000");
    println!("{}", serde_json::json!({ "pipeline": name, "backlog_ratio": ratio }));
    ratio
}

fn main() {
    let one = chunks(1, CHUNK);
    let many = chunks(100, CHUNK);
    let plain = PipelineConfig::default();
    let filter = TopicFilter::parse(["topic-1*", "topic-2"]).unwrap_or_default();
    measure("one topic, key order", &plain, &LaneState::default(), &one);
    let filtered = PipelineConfig { topics: filter, ..plain.clone() };
    measure("100 topics, two patterns", &filtered, &LaneState::default(), &many);
    let slots = PipelineConfig { concurrency: 8, ..plain.clone() };
    measure("eight slots", &slots, &LaneState::default(), &one);
    measure("a thousand blocked lines elsewhere", &plain, &blocked(1_000), &one);
    let small = chunks(1, 250);
    let ratios = [500, 20].map(|batch_events| compare_backlogs(&small, batch_events));
    assert!(
        *IS_QUICK || ratios.iter().all(|ratio| *ratio <= 2.0),
        "the cost of a rejection grows with the backlog: {ratios:?}"
    );
}
