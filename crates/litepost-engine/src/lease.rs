//! Acquires a lane's lease: at once if it is free, and within one lease time if its holder has died.
//!
//! Invariant: only this process's monotonic clock is used. A lease is taken over once this process has seen no heartbeat for the
//! lease time (see [`LeaseExpiryTimer`]), or when the kernel reports that the holder has exited.

use std::time::{Duration, Instant};

use litepost_store::StoreError;
use litepost_store::lanes::{
    HandoverRequest, HolderInfo, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, holder_is_gone,
};
use litepost_store::lease::LeaseExpiryTimer;

use crate::writer::WriterHandle;
use crate::{OutboxError, clock};

/// How often a standby polls, and so how soon it takes a released lane.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The polling interval during an operator's command or a handover, both of which are brief.
pub(crate) const WISH_EVERY: Duration = Duration::from_millis(10);
/// A free lane is requested for this long only if its requester waits for another lane, or is gone.
const LASTING_REQUEST: Duration = Duration::from_secs(2);

/// A standby's observations of the holder's heartbeat.
#[derive(Default)]
pub(crate) struct HeartbeatWatch {
    seen: Option<(LeaseHeartbeat, LeaseExpiryTimer)>,
    first_seen: Option<Instant>,
    /// The current handover request, and when it was first seen.
    wish: Option<(HandoverRequest, Instant)>,
}

pub(crate) enum AcquireOutcome {
    /// This relay holds the lease.
    Granted(Lease),
    /// The process `by` holds the lease. Try again after `look_after`.
    Held { by: String, for_at_least: Duration, look_after: Duration },
    /// The lane is reserved for an operator or another relay.
    Wanted,
    /// An operator has paused the destination.
    Paused,
}

impl HeartbeatWatch {
    /// How long this relay has seen another process hold the lane.
    pub(crate) fn watched_for(&self) -> Duration {
        self.first_seen.map_or(Duration::ZERO, |first| clock::instant().duration_since(first))
    }

    /// Whether the holder's heartbeat has changed since it was first seen.
    pub(crate) fn has_seen_renewal(&self) -> bool {
        self.seen.as_ref().map(|(_, silence)| silence.since()) > self.first_seen
    }

    /// Whether a final drain with this timeout leaves the lane to its holder, because the holder is alive or its lease outlasts the drain.
    pub(crate) fn is_served(&self, final_drain: Option<Duration>) -> bool {
        let Some(((beat, _), timeout)) = self.seen.as_ref().zip(final_drain) else { return false };
        let holder = beat.holder.as_deref().unwrap_or_default();
        let outlasts = Duration::from_millis(beat.lease_ms.unsigned_abs()) >= timeout;
        !holder_is_gone(holder)
            && (outlasts || self.has_seen_renewal() || HolderInfo::of(holder).is_some_and(|holder| holder.runs_here()))
    }

    /// Whether the handover request has been open for unusually long. If so, it is forgotten.
    pub(crate) fn take_lasting_request(&mut self) -> bool {
        self.wish.take_if(|(_, seen_at)| clock::instant().duration_since(*seen_at) >= LASTING_REQUEST).is_some()
    }

    /// Tries once to acquire the lane. Requests a handover from a live holder if `may_ask` and the store allow that.
    pub(crate) async fn ask(
        &mut self,
        writer: &WriterHandle,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        may_ask: impl Future<Output = Result<bool, OutboxError>>,
    ) -> Result<AcquireOutcome, OutboxError> {
        self.test_write_lock(writer).await?;
        let now = clock::instant();
        let observed = self.seen.as_ref().filter(|(beat, silence)| is_dead(beat, silence, now));
        let acquired = writer.acquire(destination, lane, claim.clone(), observed.map(|(beat, _)| beat.clone())).await;
        if let (Err(_), Some((_, silence))) = (&acquired, &mut self.seen) {
            silence.lock_was_busy();
        }
        let beat = match acquired? {
            LeaseResponse::Granted(lease) => {
                *self = Self::default();
                return Ok(AcquireOutcome::Granted(lease));
            }
            LeaseResponse::HeldBy(beat) => beat,
            LeaseResponse::WantedBy(wish) => {
                if self.has_lapsed(&wish, now) {
                    writer.call(move |lanes| lanes.lapse(&wish)).await?;
                }
                return Ok(AcquireOutcome::Wanted);
            }
            LeaseResponse::Paused => return Ok(AcquireOutcome::Paused),
        };
        self.wish = None;
        self.first_seen.get_or_insert(now);
        let silence = match self.seen.take() {
            Some((before, silence)) if before.is_same(&beat) => silence,
            _ => LeaseExpiryTimer::new(beat.lease_ms, now),
        };
        let by = beat.holder.clone().unwrap_or_else(|| beat.owner.clone());
        let (gone, since) = (is_dead(&beat, &silence, now), silence.since());
        self.seen = Some((beat, silence));
        let (name, claim) = (destination.to_owned(), claim.clone());
        let look_after = if gone {
            Duration::ZERO
        } else if may_ask.await? && writer.call(move |lanes| lanes.ask_for_share(&name, lane, &claim)).await? {
            WISH_EVERY
        } else {
            LOOK_EVERY
        };
        Ok(AcquireOutcome::Held { by, for_at_least: now.duration_since(since), look_after })
    }

    async fn test_write_lock(&mut self, writer: &WriterHandle) -> Result<(), OutboxError> {
        let Some((_, silence)) = self.seen.as_mut().filter(|(_, silence)| silence.needs_lock_test(clock::instant()))
        else {
            return Ok(());
        };
        let tested = writer.call(|lanes| {
            let asked = clock::instant();
            match lanes.test_write_lock() {
                Err(StoreError::Busy { .. }) => Ok(None),
                tested => tested.map(|()| Some((asked, clock::instant()))),
            }
        });
        if let Some((asked, granted)) = tested.await? {
            silence.lock_was_granted(asked, granted);
        }
        Ok(())
    }

    /// Whether a handover request has timed out, or its requester has exited.
    fn has_lapsed(&mut self, wish: &HandoverRequest, now: Instant) -> bool {
        let since = match &self.wish {
            Some((seen, since)) if seen == wish => *since,
            _ => {
                self.wish = Some((wish.clone(), now));
                now
            }
        };
        let asked_for = now.duration_since(since).as_millis();
        asked_for >= u128::try_from(wish.patience_ms.max(1)).unwrap_or(u128::MAX) || holder_is_gone(&wish.holder)
    }
}

fn is_dead(beat: &LeaseHeartbeat, silence: &LeaseExpiryTimer, now: Instant) -> bool {
    silence.has_expired(now) || beat.holder.as_deref().is_some_and(holder_is_gone)
}
