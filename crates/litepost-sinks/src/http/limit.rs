//! How much a host gets at once, and how fast: shared by all destinations, lanes and connections of this process that
//! send to the same host with the same limits.
//!
//! Called by the http sink before each request. Invariant: nothing waits here beyond the moment that its delivery can
//! wait for, and who gives up takes no place in the queue with it.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use governor::clock::Clock as _;
use governor::{DefaultDirectRateLimiter, Quota};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock;

/// The limits that a destination configures for a host.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HostLimits {
    /// The host and its port.
    pub(super) host: String,
    /// The most concurrent requests.
    pub(super) parallel: Option<usize>,
    /// Requests begun per second.
    pub(super) per_second: Option<u32>,
}

#[derive(Debug)]
pub(super) struct HostLimiter {
    places: Option<Arc<Semaphore>>,
    rate: Option<RequestRateLimiter>,
}

/// Allows one request, and is returned when dropped.
#[derive(Debug, Default)]
pub(super) struct RequestPermit {
    _place: Option<OwnedSemaphorePermit>,
}

/// Why no permit was available in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PermitTimeout {
    /// Every place is taken.
    Parallel,
    /// The next request may begin after this long.
    Rate(Duration),
}

impl HostLimiter {
    /// The limiter of these limits: the one that others use already, when there is one.
    pub(super) fn of(limits: &HostLimits) -> Arc<Self> {
        static ALL: Mutex<Option<HashMap<HostLimits, Weak<HostLimiter>>>> = Mutex::new(None);
        let mut all = ALL.lock();
        let all = all.get_or_insert_with(HashMap::new);
        all.retain(|_, limiter| limiter.strong_count() > 0);
        if let Some(known) = all.get(limits).and_then(Weak::upgrade) {
            return known;
        }
        let limiter = Arc::new(Self {
            places: limits.parallel.map(|most| Arc::new(Semaphore::new(most))),
            rate: limits.per_second.map(RequestRateLimiter::new),
        });
        all.insert(limits.clone(), Arc::downgrade(&limiter));
        limiter
    }

    /// Waits for a pass, no longer than `until`.
    pub(super) async fn pass(&self, until: Instant) -> Result<RequestPermit, PermitTimeout> {
        let place = match &self.places {
            Some(places) => {
                let place = tokio::time::timeout_at(until.into(), Arc::clone(places).acquire_owned());
                // The semaphore is never closed, so only the time can have run out.
                Some(place.await.ok().and_then(Result::ok).ok_or(PermitTimeout::Parallel)?)
            }
            None => None,
        };
        if let Some(rate) = &self.rate {
            rate.pass(until).await?;
        }
        Ok(RequestPermit { _place: place })
    }
}

/// Timers fire late. A request may begin this much early to make up for it, or high rates could not be reached.
const TIMER_SLACK_NANOS: u32 = 2_000_000;

/// Spaces requests evenly. The quota counts nanoseconds, so that its burst can be less than a second request.
#[derive(Debug)]
struct RequestRateLimiter {
    /// The lock serves requests in order of arrival.
    limiter: tokio::sync::Mutex<DefaultDirectRateLimiter>,
    gap_nanos: NonZeroU32,
}

impl RequestRateLimiter {
    fn new(per_second: u32) -> Self {
        const SECOND_NANOS: NonZeroU32 = NonZeroU32::new(1_000_000_000).unwrap();
        let gap_nanos = NonZeroU32::new(SECOND_NANOS.get() / per_second.max(1)).unwrap_or(NonZeroU32::MIN);
        let quota = Quota::per_second(SECOND_NANOS).allow_burst(gap_nanos.saturating_add(TIMER_SLACK_NANOS));
        Self { limiter: DefaultDirectRateLimiter::direct(quota).into(), gap_nanos }
    }

    /// Waits until a request may begin, unless that is after `until`.
    async fn pass(&self, until: Instant) -> Result<(), PermitTimeout> {
        let limiter = tokio::time::timeout_at(until.into(), self.limiter.lock()).await;
        let limiter = limiter.map_err(|_| PermitTimeout::Rate(Duration::from_nanos(self.gap_nanos.get().into())))?;
        while let Ok(Err(refusal)) = limiter.check_n(self.gap_nanos) {
            let wait = refusal.wait_time_from(limiter.clock().now());
            if clock::instant() + wait > until {
                return Err(PermitTimeout::Rate(wait));
            }
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(host: &str, parallel: Option<usize>, per_second: Option<u32>) -> HostLimits {
        HostLimits { host: host.into(), parallel, per_second }
    }

    #[tokio::test]
    async fn destinations_of_one_host_share_its_places() {
        let (one, two) = (limits("a:1", Some(1), None), limits("b:1", Some(1), None));
        let (first, same, other) = (HostLimiter::of(&one), HostLimiter::of(&one), HostLimiter::of(&two));
        let soon = clock::instant() + Duration::from_millis(20);
        let pass = first.pass(soon).await.unwrap();
        assert_eq!(same.pass(soon).await.unwrap_err(), PermitTimeout::Parallel);
        other.pass(soon).await.unwrap();
        drop(pass);
        same.pass(clock::instant() + Duration::from_millis(20)).await.unwrap();
    }

    #[tokio::test]
    async fn requests_are_spaced_from_the_first_one() {
        let limiter = HostLimiter::of(&limits("c:1", None, Some(20)));
        let start = clock::instant();
        for _ in 0..4 {
            limiter.pass(start + Duration::from_secs(600)).await.unwrap();
        }
        assert!(start.elapsed() >= Duration::from_millis(148), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn a_refused_request_does_not_delay_later_ones() {
        let limiter = HostLimiter::of(&limits("d:1", None, Some(1)));
        let mut waits = Vec::new();
        while waits.len() < 50 {
            if let Err(PermitTimeout::Rate(wait)) = limiter.pass(clock::instant()).await {
                waits.push(wait);
            }
        }
        assert!(waits.iter().all(|wait| *wait <= Duration::from_secs(1)), "{waits:?}");
    }
}
