//! The `rate_limit` of a destination, shared by its lanes in this process.
//!
//! Invariant: over any period, no more events pass than the rate allows plus one second's worth.

use std::num::NonZeroU32;

use governor::{DefaultDirectRateLimiter, Quota};
use tokio::sync::Mutex;

pub(crate) struct RateLimit {
    /// The lock makes lanes take turns, so that small batches cannot starve a large one.
    limiter: Mutex<DefaultDirectRateLimiter>,
    per_second: NonZeroU32,
}

impl RateLimit {
    pub(crate) fn new(per_second: u32) -> Self {
        let per_second = NonZeroU32::new(per_second).unwrap_or(NonZeroU32::MIN);
        let limiter = DefaultDirectRateLimiter::direct(Quota::per_second(per_second));
        // It starts empty, or every restart would allow another burst.
        let _ = limiter.check_n(per_second);
        Self { limiter: Mutex::new(limiter), per_second }
    }

    /// Waits until `event_count` more events may be sent.
    pub(crate) async fn acquire(&self, event_count: usize) {
        let limiter = self.limiter.lock().await;

        let mut remaining_events = u32::try_from(event_count).unwrap_or(u32::MAX);
        while let Some(chunk_size) = NonZeroU32::new(remaining_events.min(self.per_second.get())) {
            // Cannot fail: a chunk is at most one second's worth.
            let _ = limiter.until_n_ready(chunk_size).await;
            remaining_events -= chunk_size.get();
        }
    }
}
