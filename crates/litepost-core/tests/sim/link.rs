//! A backlog over a slow link that drops its connections: a schedule in which deliveries take time and share the bandwidth.
//!
//! On every link that can carry one event, the backlog must arrive once and in order, at a fair share of the rate that the same link
//! has without drops and timeouts.

use litepost_core::pipeline::{Delivery, LaneState, PipelineAction};
use litepost_core::{
    ClockReading, Event, EventRef, LogChunk, Millis, Outcome, Pipeline, PipelineConfig, Seq, UnavailableKind,
};

use crate::chance::Chance;
use crate::destination::unavailable;

const TICK_MS: i64 = 200;
const TIMEOUT_MS: i64 = 30_000;
/// The link needs this long for the backlog's bytes.
const BACKLOG_MS: i64 = 600_000;
/// Drops and timeouts may make the backlog take this many times as long.
const SLOWDOWN_MAX: i64 = 3;

#[derive(Clone, Copy, Debug)]
struct Link {
    bytes_per_tick: usize,
    round_trip_ms: i64,
    /// All connections are reset at this interval.
    lifetime_ms: i64,
    event_bytes: usize,
    has_ledger: bool,
    concurrency: usize,
    workers: Option<usize>,
}

struct Transfer {
    delivery: Delivery,
    sent_at: i64,
    bytes_left: usize,
    /// When the answer arrives, once no bytes are left.
    answer_at: i64,
}

impl Link {
    fn draw(chance: &mut Chance) -> Self {
        let bytes_per_tick = *chance.pick(&[400, 1_600, 3_200]);
        let (has_ledger, concurrency, workers) = *chance.pick(&[
            (true, 1, None),
            (false, 1, None),
            (false, 4, None),
            (false, 1, Some(8)),
            (false, 1, Some(64)),
        ]);
        Self {
            bytes_per_tick,
            round_trip_ms: *chance.pick(&[200, 600]),
            lifetime_ms: *chance.pick(&[20_000, 30_000, 100_000, i64::MAX]),
            // One event takes 0.2 to 6 seconds.
            event_bytes: bytes_per_tick * *chance.pick(&[1, 3, 12, 30]),
            has_ledger,
            concurrency,
            workers,
        }
    }

    fn log(self) -> Vec<Event> {
        let count = BACKLOG_MS / TICK_MS / i64::try_from(self.event_bytes / self.bytes_per_tick).unwrap_or(1);
        let event = Event::new(Seq(0), "id", "orders", &"x".repeat(self.event_bytes));
        (1..=count)
            .map(|seq| Event { seq: Seq(seq), key: Some((seq % 100).to_string().into()), ..event.clone() })
            .collect()
    }

    /// How long the backlog takes; `None` if longer than `limit_ms`.
    fn drain(self, timeout_ms: i64, limit_ms: i64, chance: &mut Chance) -> Option<i64> {
        let at = |ms| ClockReading { wall: Millis(ms), mono: Millis(ms) };
        let config = PipelineConfig { watermark: self.has_ledger, concurrency: self.concurrency, ..Default::default() };
        let mut pipeline = Pipeline::new(config, LaneState::default(), at(0));
        self.workers.into_iter().for_each(|workers| pipeline.dispatch_per_event(workers));
        let (log, mut transfers, mut received) = (LogChunk::new(self.log()), Vec::new(), Vec::new());
        for now in (1..=limit_ms / TICK_MS).map(|tick| tick * TICK_MS) {
            loop {
                match pipeline.poll(at(now)) {
                    PipelineAction::Open => pipeline.opened(Ok(None), at(now), &mut || chance.unit()),
                    PipelineAction::Read { after: Seq::ZERO } => pipeline.chunk(&log, at(now)),
                    PipelineAction::Read { .. } => {}
                    PipelineAction::Fetch { seqs } => {
                        let row = |seq: &Seq| EventRef::new(&log, usize::try_from(seq.0 - 1).ok()?);
                        pipeline.fetched(seqs.iter().filter_map(row).collect(), at(now));
                    }
                    PipelineAction::Deliver(delivery) => {
                        let bytes_left = delivery.events.len() * self.event_bytes;
                        transfers.push(Transfer { delivery, sent_at: now, bytes_left, answer_at: i64::MAX });
                    }
                    PipelineAction::Settle(settlement) => settlement.id.into_iter().for_each(|id| pipeline.settled(id)),
                    PipelineAction::Wait { .. } | PipelineAction::Finished(_) => break,
                }
            }
            self.carry(&mut transfers, now);
            transfers.retain(|Transfer { delivery, sent_at, answer_at, .. }| {
                let outcome = if *answer_at <= now {
                    received.extend(delivery.events.iter().map(|event| event.seq.0));
                    Outcome::Delivered
                } else if now % self.lifetime_ms == 0 {
                    unavailable(UnavailableKind::Connect)
                } else if now - sent_at >= timeout_ms {
                    unavailable(UnavailableKind::Timeout)
                } else {
                    return true;
                };
                pipeline.outcomes(delivery.id, vec![outcome; delivery.events.len()], at(now), &mut || chance.unit());
                false
            });
            if received.len() >= log.events().len() {
                let mut expected: Vec<i64> = log.events().iter().map(|event| event.seq.0).collect();
                expected.sort_by_key(|seq| seq % 100);
                received.sort_by_key(|seq| seq % 100);
                assert_eq!(received, expected, "{self:?}");
                return Some(now);
            }
        }
        None
    }

    /// Shares one tick's bytes equally.
    fn carry(self, transfers: &mut [Transfer], now: i64) {
        let mut sending: Vec<_> = transfers.iter_mut().filter(|transfer| transfer.bytes_left > 0).collect();
        sending.sort_by_key(|transfer| transfer.bytes_left);
        let (mut bytes, count) = (self.bytes_per_tick, sending.len());
        for (served, transfer) in sending.into_iter().enumerate() {
            let share = transfer.bytes_left.min(bytes / (count - served));
            bytes -= share;
            transfer.bytes_left -= share;
            if transfer.bytes_left == 0 {
                transfer.answer_at = now + self.round_trip_ms;
            }
        }
    }
}

mod system {
    use super::*;

    #[test]
    fn a_backlog_keeps_its_share_of_every_link_that_carries_one_event() {
        let first = crate::number("SIM_SEED", 1);
        let (mut slow, mut slowdown_max) = (Vec::new(), 0);
        for seed in first..first + crate::number("SIM_SCHEDULES", 20_000).div_ceil(100) {
            let mut chance = Chance::new(seed);
            let link = Link::draw(&mut chance);
            let steady = Link { lifetime_ms: i64::MAX, ..link }.drain(i64::MAX, 10 * BACKLOG_MS, &mut chance);
            let steady = steady.unwrap_or_else(|| panic!("seed {seed}: {link:?} is slow without any fault"));
            match link.drain(TIMEOUT_MS, SLOWDOWN_MAX * steady, &mut chance) {
                Some(ms) => slowdown_max = slowdown_max.max(100 * ms / steady),
                None => slow.push((seed, link)),
            }
        }
        assert!(
            slow.is_empty(),
            "{} links are too slow; repeat one with SIM_SEED and SIM_SCHEDULES=1: {slow:?}",
            slow.len()
        );
        println!("the slowest backlog took {slowdown_max}% of its time without faults");
    }
}
