//! A pipeline step by step: shared by the tests that answer one delivery at a time.

use litepost_core::pipeline::{Delivery, DeliveryCounters, FinishReason, LaneState, PipelineAction, Settlement};
use litepost_core::{
    ClockReading, Event, EventRef, LogChunk, Millis, Outcome, Pipeline, PipelineConfig, Rejection, Seq,
};

pub(crate) const MINUTE: i64 = 60_000;

/// A pipeline over a log whose wishes are fulfilled at once, but for deliveries: those are the test's to answer.
pub(crate) struct Steps {
    pub(crate) log: Vec<Event>,
    pub(crate) pipeline: Pipeline,
    pub(crate) now: ClockReading,
    pub(crate) settled: Vec<Settlement>,
    /// The rows that were read again, per time.
    pub(crate) fetched: Vec<Vec<i64>>,
    /// The positions after which the log was read.
    pub(crate) reads: Vec<Seq>,
    pub(crate) finished: Option<FinishReason>,
    /// What it waits for.
    pub(crate) until: Option<Millis>,
    /// The most events in a chunk.
    pub(crate) chunk_events: usize,
}

/// One event per word: its topic and, behind a slash, its key.
pub(crate) fn log(words: &str) -> Vec<Event> {
    let event = |(word, seq): (&str, i64)| {
        let (topic, key) = word.split_once('/').map_or((word, None), |(topic, key)| (topic, Some(key.into())));
        Event { key, ..Event::new(Seq(seq), "id", topic, "{}") }
    };
    words.split(' ').zip(1..).map(event).collect()
}

pub(crate) fn steps(config: PipelineConfig, state: LaneState, log: Vec<Event>) -> Steps {
    let now = ClockReading { wall: Millis(1_000_000), mono: Millis(0) };
    let pipeline = Pipeline::new(config, state, now);
    Steps {
        log,
        pipeline,
        now,
        settled: Vec::new(),
        fetched: Vec::new(),
        reads: Vec::new(),
        finished: None,
        until: None,
        chunk_events: usize::MAX,
    }
}

impl Steps {
    /// The next delivery; `None` when nothing is to be delivered now.
    pub(crate) fn next(&mut self) -> Option<Delivery> {
        for _ in 0..10_000 {
            match self.pipeline.poll(self.now) {
                PipelineAction::Open => self.pipeline.opened(Ok(None), self.now, &mut || 0.5),
                PipelineAction::Read { after } => {
                    self.reads.push(after);
                    let rest: Vec<Event> =
                        self.log.iter().filter(|event| event.seq > after).take(self.chunk_events).cloned().collect();
                    if !rest.is_empty() {
                        self.pipeline.chunk(&LogChunk::new(rest), self.now);
                    }
                }
                PipelineAction::Fetch { seqs } => {
                    self.fetched.push(seqs.iter().map(|seq| seq.0).collect());
                    let chunk = LogChunk::new(self.log.clone());
                    let at = |seq: &Seq| self.log.iter().position(|event| event.seq == *seq);
                    let rows = seqs.iter().filter_map(|seq| EventRef::new(&chunk, at(seq)?)).collect();
                    self.pipeline.fetched(rows, self.now);
                }
                PipelineAction::Deliver(delivery) => return Some(delivery),
                PipelineAction::Settle(settlement) => {
                    self.pipeline.settled(settlement.id.unwrap());
                    self.settled.push(settlement);
                }
                PipelineAction::Wait { until } => {
                    self.until = until;
                    return None;
                }
                PipelineAction::Finished(finish) => {
                    self.finished = Some(finish);
                    return None;
                }
            }
        }
        panic!("no end in sight: {:?}", self.pipeline);
    }

    /// The next wish but to save something, left to the test.
    pub(crate) fn next_action(&mut self) -> PipelineAction {
        for _ in 0..100 {
            match self.pipeline.poll(self.now) {
                PipelineAction::Settle(settlement) => self.pipeline.settled(settlement.id.unwrap()),
                other => return other,
            }
        }
        panic!("it saves for ever: {:?}", self.pipeline);
    }

    /// The next delivery, and the positions of its events.
    pub(crate) fn next_seqs(&mut self) -> (Option<Delivery>, Vec<i64>) {
        let delivery = self.next();
        let seqs = delivery.iter().flat_map(|delivery| &delivery.events).map(|event| event.seq.0).collect();
        (delivery, seqs)
    }

    pub(crate) fn answer(&mut self, delivery: Option<Delivery>, outcomes: Vec<Outcome>) {
        self.pipeline.outcomes(delivery.unwrap().id, outcomes, self.now, &mut || 0.5);
    }

    /// Delivers everything that is to be delivered now; returns what that was.
    pub(crate) fn deliver_all(&mut self) -> Vec<Vec<i64>> {
        let mut all = Vec::new();
        while let (Some(delivery), seqs) = self.next_seqs() {
            self.answer(Some(delivery), vec![Outcome::Delivered; seqs.len()]);
            all.push(seqs);
        }
        all
    }

    pub(crate) fn pass(&mut self, ms: i64) {
        self.now = ClockReading { wall: self.now.wall.plus(ms), mono: self.now.mono.plus(ms) };
    }

    /// What became of events, as the settlements say.
    pub(crate) fn counted(&self) -> DeliveryCounters {
        let mut sum = DeliveryCounters::default();
        for Settlement { added, .. } in &self.settled {
            sum.delivered += added.delivered;
            sum.dead += added.dead;
            sum.expired += added.expired;
            sum.skipped += added.skipped;
            sum.unrouted += added.unrouted;
        }
        sum
    }
}

pub(crate) fn rejected() -> Outcome {
    Outcome::Rejected(Rejection::new("x", "no"))
}
