//! The waits that a destination's configuration asks for: `flush_interval`, `table_flush_threshold` and `table_max_wait`.
//!
//! Invariant: neither a backlog nor an event after a quiet period is held by [`Pace::rest`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use litepost_core::{Chunk, Event, Seq};

use crate::clock;
use crate::reader::{ReadError, ReaderHandle};

/// How often the log is looked at, and whether an event waits for company.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// From one look at the log to the next, unless there is much behind what was read: what is committed meanwhile shares a
    /// delivery, and producers have the file to themselves.
    pub rest: Duration,
    /// Events a second from which on the relay rests; 0 for always.
    pub rest_from: i64,
    /// Time between two looks for company.
    pub interval: Duration,
    /// Events that end the wait.
    pub threshold: usize,
    /// The longest wait.
    pub max_wait: Duration,
}

/// So much behind what was read last is a backlog. Less may have been committed while that was made durable.
const BACKLOG_EVENTS: usize = 256;
const BACKLOG_BYTES: usize = 256 << 10;

/// A lane's last read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Looked {
    at: Instant,
    /// Bytes of an event, about.
    each: usize,
    /// Events a second since the read before it.
    per_second: u128,
}

impl Looked {
    pub(crate) fn at(now: Instant, chunk: &Chunk, before: Option<Self>) -> Self {
        let since = |before: Self| now.saturating_duration_since(before.at).as_micros().max(1);
        let per_second = before.map_or(0, |before| chunk.events().len() as u128 * 1_000_000 / since(before));
        Self { at: now, each: chunk.events().last().map_or(0, Event::weight), per_second }
    }

    /// How long to rest before the next look; `behind`: events that have not been read.
    fn rests(&self, now: Instant, behind: usize, pace: Pace) -> Duration {
        let busy = self.per_second >= u128::try_from(pace.rest_from).unwrap_or(0);
        if !busy || behind >= BACKLOG_EVENTS || behind.saturating_mul(self.each) >= BACKLOG_BYTES {
            return Duration::ZERO;
        }
        pace.rest.saturating_sub(now.saturating_duration_since(self.at))
    }
}

/// How many events came together.
fn company(chunk: &Chunk, after: Seq) -> usize {
    chunk.events().iter().filter(|event| event.seq > after).count()
}

/// Reads, and waits for company when asked to.
pub(crate) async fn read(
    reader: &ReaderHandle,
    after: Seq,
    pace: Option<Pace>,
    looked: Option<Looked>,
) -> Result<Arc<Chunk>, ReadError> {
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
        // A chunk has an end by its bytes, too: what stands behind it has come as well.
        if usize::try_from(reader.head().await?.0 - after.0).unwrap_or(0) >= pace.threshold {
            break;
        }
        let left = give_up.saturating_duration_since(clock::instant());
        if left.is_zero() {
            break;
        }
        tokio::time::sleep(left.min(pace.interval)).await;
        chunk = reader.read(after, true).await?;
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REST: Duration = Duration::from_millis(20);

    #[test]
    fn a_lane_rests_from_the_given_rate_on() {
        let pace =
            Pace { rest: REST, rest_from: 500, interval: Duration::ZERO, threshold: 1, max_wait: Duration::ZERO };
        let now = clock::instant();
        let rests = |per_second| Looked { at: now, each: 300, per_second }.rests(now, 0, pace);
        assert_eq!([499, 500].map(rests), [Duration::ZERO, REST]);
    }

    #[test]
    fn an_event_after_a_quiet_time_and_what_an_outage_has_left_wait_for_nothing() {
        let pace = Pace { rest: REST, rest_from: 0, interval: Duration::ZERO, threshold: 1, max_wait: Duration::ZERO };
        let now = clock::instant();
        let looked = Looked { at: now, each: 300, per_second: 0 };
        assert_eq!([0, 5].map(|ms| looked.rests(now + Duration::from_millis(ms), 10, pace)), [REST, REST * 3 / 4]);
        assert_eq!(looked.rests(now + REST, 10, pace), Duration::ZERO);
        assert_eq!(looked.rests(now, BACKLOG_EVENTS, pace), Duration::ZERO);
    }
}
