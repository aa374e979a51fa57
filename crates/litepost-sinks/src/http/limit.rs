//! How much a host gets at once, and how fast: shared by all destinations, lanes and connections of this process that
//! send to the same host with the same limits.
//!
//! Called by the http sink before each request. Invariant: nothing waits here beyond the moment that its delivery can
//! wait for, and who gives up takes no place in the queue with it.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use governor::clock::Clock as _;
use governor::{DefaultDirectRateLimiter, Quota};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock;

/// The limits of a host as a destination names them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Limits {
    /// The host and its port.
    pub(super) host: String,
    /// Requests under way at once.
    pub(super) parallel: Option<usize>,
    /// Requests begun per second.
    pub(super) per_second: Option<u32>,
}

/// The state of one host.
#[derive(Debug)]
pub(super) struct Limiter {
    places: Option<Arc<Semaphore>>,
    rate: Option<Rate>,
}

/// The right to one request; given back when it is dropped.
#[derive(Debug, Default)]
pub(super) struct Pass {
    _place: Option<OwnedSemaphorePermit>,
}

/// Why there is no pass in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TooLate {
    /// Every place is taken.
    Parallel,
    /// The next request may begin after this long.
    Rate(Duration),
}

impl Limiter {
    /// The limiter of these limits: the one that others use already, when there is one.
    pub(super) fn of(limits: &Limits) -> Arc<Self> {
        static ALL: Mutex<Option<HashMap<Limits, Weak<Limiter>>>> = Mutex::new(None);
        let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
        let all = all.get_or_insert_with(HashMap::new);
        all.retain(|_, limiter| limiter.strong_count() > 0);
        if let Some(known) = all.get(limits).and_then(Weak::upgrade) {
            return known;
        }
        let limiter = Arc::new(Self {
            places: limits.parallel.map(|most| Arc::new(Semaphore::new(most))),
            rate: limits.per_second.map(Rate::new),
        });
        all.insert(limits.clone(), Arc::downgrade(&limiter));
        limiter
    }

    /// Waits for a pass, no longer than `until`.
    pub(super) async fn pass(&self, until: Instant) -> Result<Pass, TooLate> {
        let place = match &self.places {
            Some(places) => {
                let place = tokio::time::timeout_at(until.into(), Arc::clone(places).acquire_owned());
                // The semaphore is never closed, so only the time can have run out.
                Some(place.await.ok().and_then(Result::ok).ok_or(TooLate::Parallel)?)
            }
            None => None,
        };
        if let Some(rate) = &self.rate {
            rate.pass(until).await?;
        }
        Ok(Pass { _place: place })
    }
}

/// Timers fire late. A request may begin this much early to make up for it, or high rates could not be reached.
const TIMER_SLACK_NANOS: u32 = 2_000_000;

/// Spaces requests evenly. The quota counts nanoseconds, so that its burst can be less than a second request.
#[derive(Debug)]
struct Rate {
    /// The lock serves requests in order of arrival.
    limiter: tokio::sync::Mutex<DefaultDirectRateLimiter>,
    gap_nanos: NonZeroU32,
}

impl Rate {
    fn new(per_second: u32) -> Self {
        const SECOND_NANOS: NonZeroU32 = NonZeroU32::new(1_000_000_000).unwrap();
        let gap_nanos = NonZeroU32::new(SECOND_NANOS.get() / per_second.max(1)).unwrap_or(NonZeroU32::MIN);
        let quota = Quota::per_second(SECOND_NANOS).allow_burst(gap_nanos.saturating_add(TIMER_SLACK_NANOS));
        Self { limiter: DefaultDirectRateLimiter::direct(quota).into(), gap_nanos }
    }

    /// Waits until a request may begin, unless that is after `until`.
    async fn pass(&self, until: Instant) -> Result<(), TooLate> {
        let limiter = tokio::time::timeout_at(until.into(), self.limiter.lock()).await;
        let limiter = limiter.map_err(|_| TooLate::Rate(Duration::from_nanos(self.gap_nanos.get().into())))?;
        while let Ok(Err(refusal)) = limiter.check_n(self.gap_nanos) {
            let wait = refusal.wait_time_from(limiter.clock().now());
            if clock::instant() + wait > until {
                return Err(TooLate::Rate(wait));
            }
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(host: &str, parallel: Option<usize>, per_second: Option<u32>) -> Limits {
        Limits { host: host.into(), parallel, per_second }
    }

    #[tokio::test]
    async fn destinations_of_one_host_share_its_places() {
        let (one, two) = (limits("a:1", Some(1), None), limits("b:1", Some(1), None));
        let (first, same, other) = (Limiter::of(&one), Limiter::of(&one), Limiter::of(&two));
        let soon = clock::instant() + Duration::from_millis(20);
        let pass = first.pass(soon).await.unwrap();
        assert_eq!(same.pass(soon).await.unwrap_err(), TooLate::Parallel);
        other.pass(soon).await.unwrap();
        drop(pass);
        same.pass(clock::instant() + Duration::from_millis(20)).await.unwrap();
    }

    #[tokio::test]
    async fn requests_are_spaced_from_the_first_one() {
        let limiter = Limiter::of(&limits("c:1", None, Some(20)));
        let start = clock::instant();
        for _ in 0..4 {
            limiter.pass(start + Duration::from_secs(600)).await.unwrap();
        }
        assert!(start.elapsed() >= Duration::from_millis(148), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn a_refused_request_does_not_delay_later_ones() {
        let limiter = Limiter::of(&limits("d:1", None, Some(1)));
        let mut waits = Vec::new();
        while waits.len() < 50 {
            if let Err(TooLate::Rate(wait)) = limiter.pass(clock::instant()).await {
                waits.push(wait);
            }
        }
        assert!(waits.iter().all(|wait| *wait <= Duration::from_secs(1)), "{waits:?}");
    }
}
