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
    requested_at: Millis,
    /// Just before the last renewal was written.
    renewed_at: Option<Millis>,
}

/// The leases that this relay holds in one file.
#[derive(Default)]
pub(crate) struct HeldLeases(Vec<HeldLease>);

impl HeldLeases {
    pub(crate) fn add(&mut self, lease: &Lease) {
        self.remove(lease);
        self.0.push(HeldLease { lease: lease.clone(), requested_at: clock::mono(), renewed_at: None });
    }

    pub(crate) fn remove(&mut self, lease: &Lease) {
        self.0.retain(|entry| entry.lease.destination != lease.destination || entry.lease.lane != lease.lane);
    }

    /// Renews `lease` together with those of all other active lanes, unless it was renewed recently. Returns the time
    /// from which the renewed lease counts; `None` if it is lost.
    pub(crate) fn renew(&mut self, store: &mut dyn LaneWrite, lease: &Lease) -> Result<Option<Millis>, StoreError> {
        let now = clock::mono();
        let is_same_lease = |other: &Lease| {
            (&other.destination, other.lane, other.token) == (&lease.destination, lease.lane, lease.token)
        };
        let Some(entry) = self.0.iter_mut().find(|entry| is_same_lease(&entry.lease)) else { return Ok(None) };
        entry.requested_at = now;

        let renewal_interval_ms = lease.lease_ms / 3;
        let max_reuse_ms = lease.lease_ms / 4;
        // A lane that renews at fixed ticks would ask again at once if it got a time before the current tick.
        let is_recent = |renewed_at| {
            now.since(renewed_at) < max_reuse_ms && now < clock::next_tick(renewed_at, renewal_interval_ms)
        };
        if entry.renewed_at.is_some_and(is_recent) {
            return Ok(entry.renewed_at);
        }

        // The lease of a lane that has stopped requesting renewals is left to expire.
        let is_active = |entry: &HeldLease| now.since(entry.requested_at) <= entry.lease.lease_ms / 2;
        let active_leases: Vec<&Lease> =
            self.0.iter().filter(|entry| is_active(entry)).map(|entry| &entry.lease).collect();
        let mut still_held_flags = store.renew_all(&active_leases)?.into_iter();

        self.0.retain_mut(|entry| {
            if !is_active(entry) {
                return true;
            }
            entry.renewed_at = Some(now);
            still_held_flags.next() == Some(true)
        });

        Ok(self.0.iter().any(|entry| is_same_lease(&entry.lease)).then_some(now))
    }
}
