//! Delivery while nothing can be saved: somebody else has the file's write lock.

use litepost_core::pipeline::{LaneState, PipelineAction};
use litepost_core::{ClockReading, Event, LogChunk, Millis, Outcome, Pipeline, PipelineConfig, Seq};

/// What a crash would bring again has a bound: so many events, and so many bytes.
#[test]
fn only_so_much_is_delivered_before_it_is_saved() {
    for (payload, most) in [("{}".to_owned(), 67_000), ("x".repeat(10_000), 5_000)] {
        let delivered = delivered_unsaved(&payload);
        assert!((1..most).contains(&delivered), "{delivered} events of {} bytes stand in no file", payload.len());
    }
}

/// How many events a pipeline delivers when no save ends.
fn delivered_unsaved(payload: &str) -> usize {
    let at = |ms: i64| ClockReading { wall: Millis(1_000_000 + ms), mono: Millis(ms) };
    let config = PipelineConfig { batch_events: 1_000, ..PipelineConfig::default() };
    let mut pipeline = Pipeline::new(config, LaneState::default(), at(0));
    let (mut ms, mut delivered, mut saving) = (0, 0, None);
    while delivered < 300_000 {
        match pipeline.poll(at(ms)) {
            PipelineAction::Open => pipeline.opened(Ok(None), at(ms), &mut || 0.5),
            PipelineAction::Read { after } => {
                let event = |n| Event::new(Seq(after.0 + n), "", "t", payload);
                pipeline.chunk(&LogChunk::new((1..=1_000).map(event).collect()), at(ms));
            }
            PipelineAction::Deliver(delivery) => {
                delivered += delivery.events.len();
                pipeline.outcomes(delivery.id, vec![Outcome::Delivered; delivery.events.len()], at(ms), &mut || 0.5);
            }
            PipelineAction::Settle(settlement) => saving = settlement.id,
            PipelineAction::Wait { .. } if saving.is_some() => break,
            _ => {}
        }
        ms += 1;
    }
    pipeline.settled(saving.expect("the first save is under way"));
    assert!(matches!(pipeline.poll(at(ms)), PipelineAction::Settle(_)), "the rest is saved, and delivery goes on");
    assert!(matches!(pipeline.poll(at(ms)), PipelineAction::Deliver(_)));
    delivered
}
