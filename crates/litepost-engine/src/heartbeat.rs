//! Renews all leases of a file in one transaction.
//!
//! Owned by the writer. The first lane to request a renewal renews the other leases too, which puts all lanes on one schedule.
//! Invariant: the lease of a lane that has stopped requesting renewals is left to expire.

use litepost_core::Millis;
use litepost_store::LaneWrite;
use litepost_store::StoreError;
use litepost_store::lanes::Lease;

use crate::clock;

struct HeldLease {
    lease: Lease,
    /// When the lane last requested a renewal.
    asked: Millis,
    /// Just before the last renewal was written.
    renewed: Option<Millis>,
}

/// The leases that this relay holds in one file.
#[derive(Default)]
pub(crate) struct HeldLeases(Vec<HeldLease>);

impl HeldLeases {
    pub(crate) fn add(&mut self, lease: &Lease) {
        self.remove(lease);
        self.0.push(HeldLease { lease: lease.clone(), asked: clock::mono(), renewed: None });
    }

    pub(crate) fn remove(&mut self, lease: &Lease) {
        self.0.retain(|held| held.lease.destination != lease.destination || held.lease.lane != lease.lane);
    }

    /// Returns the time from which the renewed lease counts; `None` if it is lost.
    pub(crate) fn renew(&mut self, store: &mut dyn LaneWrite, lease: &Lease) -> Result<Option<Millis>, StoreError> {
        let now = clock::mono();
        let is_it = |other: &Lease| {
            (&other.destination, other.lane, other.token) == (&lease.destination, lease.lane, lease.token)
        };
        let Some(held) = self.0.iter_mut().find(|held| is_it(&held.lease)) else { return Ok(None) };
        held.asked = now;
        // A lane that asks at a tick would ask again at once if it got an earlier time.
        let is_recent = |at| now.since(at) < lease.lease_ms / 4 && now < clock::next_tick(at, lease.lease_ms / 3);
        if held.renewed.is_some_and(is_recent) {
            return Ok(held.renewed);
        }
        let is_alive = |held: &HeldLease| now.since(held.asked) <= held.lease.lease_ms / 2;
        let leases: Vec<&Lease> = self.0.iter().filter(|held| is_alive(held)).map(|held| &held.lease).collect();
        let mut kept = store.renew_all(&leases)?.into_iter();
        self.0.retain_mut(|held| {
            if !is_alive(held) {
                return true;
            }
            held.renewed = Some(now);
            kept.next() == Some(true)
        });
        Ok(self.0.iter().any(|held| is_it(&held.lease)).then_some(now))
    }
}
