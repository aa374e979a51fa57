//! The waits that a destination's configuration asks for: `flush_interval`, `table_flush_threshold` and `table_max_wait`.
//!
//! Invariant: [`PollingPolicy::rest`] delays neither a backlog nor an event after a quiet period.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{FutureExt as _, future};
use litepost_core::{Event, LogChunk, Seq};

use crate::reader::ReaderHandle;
use crate::table_gate::TableGate;
use crate::{OutboxError, clock};

/// How often a lane reads the log, and how long it waits to fill a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollingPolicy {
    /// The least time between two reads, unless there is a backlog. Events that are committed meanwhile share a delivery, and
    /// producers have the file to themselves.
    pub rest: Duration,
    /// The rate, in events per second, from which `rest` applies; 0 for always.
    pub rest_from: i64,
    /// The polling interval while waiting to fill a batch.
    pub interval: Duration,
    /// The number of events that ends that wait.
    pub threshold: usize,
    /// The longest wait.
    pub max_wait: Duration,
}

/// This many unread events, or bytes, are a backlog. Fewer may have been committed while the last read was synced.
const BACKLOG_EVENTS: usize = 256;
const BACKLOG_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct LastRead {
    at: Instant,
    /// The approximate size of an event, in bytes.
    each: usize,
    /// Events per second since the previous read.
    per_second: u128,
}

impl LastRead {
    pub(crate) fn at(now: Instant, chunk: &LogChunk, before: Option<Self>) -> Self {
        let since = |before: Self| now.saturating_duration_since(before.at).as_micros().max(1);
        let per_second = before.map_or(0, |before| chunk.events().len() as u128 * 1_000_000 / since(before));
        Self { at: now, each: chunk.events().last().map_or(0, Event::weight), per_second }
    }

    /// How long to wait before the next read. `behind` is the number of unread events.
    fn rests(&self, now: Instant, behind: usize, pace: PollingPolicy) -> Duration {
        let busy = self.per_second >= u128::try_from(pace.rest_from).unwrap_or(0);
        if !busy || behind >= BACKLOG_EVENTS || behind.saturating_mul(self.each) >= BACKLOG_BYTES {
            return Duration::ZERO;
        }
        pace.rest.saturating_sub(now.saturating_duration_since(self.at))
    }
}

/// The number of events in `chunk` after `after`.
fn company(chunk: &LogChunk, after: Seq) -> usize {
    chunk.events().iter().filter(|event| event.seq > after).count()
}

/// Reads the next chunk, with the waits that `pace` asks for. A later table can end the wait for a full batch.
pub(crate) async fn read(
    reader: &ReaderHandle,
    after: Seq,
    pace: Option<PollingPolicy>,
    looked: Option<LastRead>,
    table_gate: Option<Arc<dyn TableGate>>,
) -> Result<Arc<LogChunk>, OutboxError> {
    let Some(pace) = pace else { return reader.read(after, false).await };
    if let Some(looked) = looked
        && !looked.rests(clock::instant(), 0, pace).is_zero()
    {
        let behind = usize::try_from(reader.head().await?.0 - after.0).unwrap_or(0);
        tokio::time::sleep(looked.rests(clock::instant(), behind, pace)).await;
    }
    let mut chunk = reader.read(after, false).await?;
    let give_up = clock::instant() + pace.max_wait;
    while company(&chunk, after) < pace.threshold {
        // A chunk is also limited in bytes, so count the events after it too.
        if usize::try_from(reader.head().await?.0 - after.0).unwrap_or(0) >= pace.threshold {
            break;
        }
        let left = give_up.saturating_duration_since(clock::instant());
        if left.is_zero() {
            break;
        }
        let flush_request =
            table_gate.as_ref().map_or_else(|| future::pending().boxed(), |gate| gate.flush_requested());
        let must_flush = tokio::time::timeout(left.min(pace.interval), flush_request).await.is_ok();
        chunk = reader.read(after, true).await?;
        if must_flush {
            break;
        }
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REST: Duration = Duration::from_millis(20);

    #[test]
    fn a_lane_rests_from_the_given_rate_on() {
        let pace = PollingPolicy {
            rest: REST,
            rest_from: 500,
            interval: Duration::ZERO,
            threshold: 1,
            max_wait: Duration::ZERO,
        };
        let now = clock::instant();
        let rests = |per_second| LastRead { at: now, each: 300, per_second }.rests(now, 0, pace);
        assert_eq!([499, 500].map(rests), [Duration::ZERO, REST]);
    }

    #[test]
    fn an_event_after_a_quiet_time_and_what_an_outage_has_left_wait_for_nothing() {
        let pace = PollingPolicy {
            rest: REST,
            rest_from: 0,
            interval: Duration::ZERO,
            threshold: 1,
            max_wait: Duration::ZERO,
        };
        let now = clock::instant();
        let looked = LastRead { at: now, each: 300, per_second: 0 };
        assert_eq!([0, 5].map(|ms| looked.rests(now + Duration::from_millis(ms), 10, pace)), [REST, REST * 3 / 4]);
        assert_eq!(looked.rests(now + REST, 10, pace), Duration::ZERO);
        assert_eq!(looked.rests(now, BACKLOG_EVENTS, pace), Duration::ZERO);
    }
}
