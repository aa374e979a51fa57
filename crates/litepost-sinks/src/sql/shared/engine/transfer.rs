//! Estimates how long the link takes to carry an event, from samples that double in size.
//!
//! An estimate that is too low costs the event an attempt, whereas one that is too high only delays it. Invariant: a sample that is both
//! small and quick decides nothing, because jitter or a traffic shaper's burst can hide its transfer time.

use std::time::Duration;

const SAMPLE_BYTES_MIN: usize = 2 << 10;
/// Below the servers' default limits on the length of a statement.
const SAMPLE_BYTES_MAX: usize = 256 << 10;

pub(super) struct TransferEstimate {
    event_bytes: usize,
    limit: Duration,
    sample_bytes: usize,
    /// The shortest round trip so far.
    latency: Duration,
}

impl TransferEstimate {
    /// `limit` is the time that the event may take.
    pub(super) fn new(event_bytes: usize, limit: Duration) -> Self {
        Self { event_bytes, limit, sample_bytes: 0, latency: Duration::MAX }
    }

    /// The size of the next sample.
    pub(super) fn sample_bytes(&self) -> usize {
        self.sample_bytes
    }

    /// Records a sample's round trip. Returns the event's transfer time, or `None` if another sample is needed.
    pub(super) fn record_sample(&mut self, round_trip: Duration) -> Option<Duration> {
        // The shortest round trip counts as latency, and the rest as the time to transfer the sample.
        self.latency = self.latency.min(round_trip);
        let sent_bytes = self.sample_bytes;
        let transfer_time = round_trip.saturating_sub(self.latency);
        self.sample_bytes = (sent_bytes * 2).max(SAMPLE_BYTES_MIN);

        // A sample that is both small and quick decides nothing, because jitter can hide its transfer time.
        let is_conclusive = transfer_time > self.limit / 8 || sent_bytes >= self.event_bytes.clamp(1, SAMPLE_BYTES_MAX);
        let to_u32 = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        is_conclusive.then(|| transfer_time.saturating_mul(to_u32(self.event_bytes)) / to_u32(sent_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(1_600);

    fn estimate(round_trip_ms: impl Fn(u64) -> u64) -> Duration {
        let mut estimate = TransferEstimate::new(400_000, LIMIT);
        loop {
            let took = Duration::from_millis(round_trip_ms(estimate.sample_bytes() as u64));
            if let Some(needed) = estimate.record_sample(took) {
                return needed;
            }
        }
    }

    #[test]
    fn a_late_answer_or_a_burst_does_not_make_a_slow_link_look_fast() {
        for late in [0, 2_048, 4_096, 16_384] {
            for delay_ms in [0, 25, 300] {
                for burst in [0, 16_000] {
                    let link = |bytes: u64| 1 + bytes.saturating_sub(burst) / 100 + u64::from(bytes == late) * delay_ms;
                    assert!(estimate(link) > LIMIT, "{late} {delay_ms} {burst}");
                }
            }
        }
    }

    #[test]
    fn latency_does_not_make_a_fast_link_look_slow() {
        assert!(estimate(|bytes| 600 + bytes / 10_000) < Duration::from_millis(50));
    }
}
