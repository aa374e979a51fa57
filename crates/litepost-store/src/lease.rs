//! The decisions about leases, for every store: who gets a lane, and which heartbeats a holder accepts as its own.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use litepost_core::LaneAssignment;

use crate::StoreError;
use crate::lanes::{HandoverRequest, HolderInfo, Lease, LeaseHeartbeat, LeaseResponse};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    LaneHolder as Holding, LeaseExpiryTimer as Silence, LeaseRequester as Asks, WrittenHeartbeats as Shown,
};

/// The token and heartbeat that this process last wrote for each lane. There are two heartbeats after a failed commit,
/// which may still have taken effect.
#[derive(Clone, Debug, Default)]
pub struct WrittenHeartbeats(HashMap<(Arc<str>, u32), (i64, i64, i64)>);

impl WrittenHeartbeats {
    /// The beats that the row of a lease may have.
    pub fn of(&self, lease: &Lease) -> (i64, i64) {
        match self.0.get(&(Arc::clone(&lease.destination), lease.lane)) {
            Some(&(token, from, to)) if token == lease.token => (from, to),
            // Granted through another connection.
            _ => (i64::MIN, i64::MAX),
        }
    }

    /// The row has that beat.
    pub fn set(&mut self, lease: &Lease, beat: i64) {
        self.0.insert((Arc::clone(&lease.destination), lease.lane), (lease.token, beat, beat));
    }

    /// The row has the beat that it had, or the one of `others`, which could not be committed for certain.
    pub fn doubt(&mut self, others: Self) {
        for (lane, (token, _, to)) in others.0 {
            let from = self.0.get(&lane).filter(|known| known.0 == token).map_or(i64::MIN, |known| known.1);
            self.0.insert(lane, (token, from, to));
        }
    }
}

/// The row of a lane as far as leases are concerned.
#[derive(Clone, Debug)]
pub struct LeaseRow {
    /// The holder's identity; `None` if the lane is free.
    pub owner: Option<String>,
    /// Where the holder runs.
    pub holder: Option<String>,
    /// The fencing token.
    pub token: i64,
    /// Grows with each renewal.
    pub beat: i64,
    /// The holder's lease time in milliseconds.
    pub lease_ms: i64,
    /// The destination's lane assignment.
    pub split: LaneAssignment,
}

/// The relay that requests a lane.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequester<'a> {
    /// The identity of the process.
    pub owner: &'a str,
    /// The lane assignment that it has registered.
    pub known: Option<&'a LaneAssignment>,
    /// A heartbeat that it has seen stop.
    pub observed: Option<&'a LeaseHeartbeat>,
}

impl LeaseRequester<'_> {
    /// Why the lane cannot be granted now; `None` if it can. `wish` is the open request for it.
    pub fn refusal(
        &self,
        destination: &str,
        row: &LeaseRow,
        wish: Option<HandoverRequest>,
        paused: bool,
    ) -> Result<Option<LeaseResponse>, StoreError> {
        // Another relay has changed the lane assignment, so this lane number now covers other events.
        if let Some(asked) = self.known {
            must_be(destination, &row.split, asked)?;
        }
        // The asker's own lane is free for it: it may have given the lane up without being able to say so.
        let is_dead = self.observed.is_some_and(|seen| seen.token == row.token && seen.beat == row.beat);
        if let Some(owner) = row.owner.as_ref().filter(|owner| *owner != self.owner && !is_dead) {
            let (owner, holder) = (owner.clone(), row.holder.clone());
            let beat = LeaseHeartbeat { token: row.token, beat: row.beat, lease_ms: row.lease_ms, owner, holder };
            return Ok(Some(LeaseResponse::HeldBy(beat)));
        }
        let wanted = wish.filter(|wish| wish.nonce != self.owner).map(LeaseResponse::WantedBy);
        Ok(wanted.or(paused.then_some(LeaseResponse::Paused)))
    }
}

/// How long a lease has gone without a renewal, by the observer's clock.
///
/// A holder that cannot get the write lock is silent too. So its lease expires only if it stays silent for a third of the lease
/// time after the observer has found the lock free.
#[derive(Clone, Copy, Debug)]
pub struct LeaseExpiryTimer {
    lease: Duration,
    since: Instant,
    lock_was_free: Option<Instant>,
}

impl LeaseExpiryTimer {
    /// The heartbeat was first seen at `now`.
    #[must_use]
    pub fn new(lease_ms: i64, now: Instant) -> Self {
        Self { lease: Duration::from_millis(lease_ms.max(1).unsigned_abs()), since: now, lock_was_free: None }
    }

    /// When the heartbeat was first seen.
    #[must_use]
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Whether the observer should take and release the write lock, and call [`LeaseExpiryTimer::lock_was_granted`].
    #[must_use]
    pub fn needs_lock_test(&self, now: Instant) -> bool {
        self.lock_was_free.is_none() && now.duration_since(self.since) >= self.lease / 2
    }

    /// After a long wait this does not count, since the next long transaction may follow at once.
    pub fn lock_was_granted(&mut self, asked: Instant, granted: Instant) {
        let was_free = granted.duration_since(asked) <= (self.lease / 10).max(Duration::from_millis(200));
        self.lock_was_free = was_free.then_some(granted);
    }

    /// The observer could not write.
    pub fn lock_was_busy(&mut self) {
        self.lock_was_free = None;
    }

    /// Whether the lane may be taken from its holder.
    #[must_use]
    pub fn has_expired(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= self.lease
            && self.lock_was_free.is_some_and(|at| now.duration_since(at) >= self.lease / 3)
    }
}

/// The holder's description, with the time that it may need to finish its deliveries when it is asked for its lane.
#[must_use]
pub fn holder_with_handover(holder: &HolderInfo, handover_ms: i64) -> String {
    let mut described = serde_json::json!(holder);
    described[HANDOVER] = handover_ms.into();
    described.to_string()
}

/// The time that [`holder_with_handover`] recorded.
#[must_use]
pub fn handover_time(holder_json: &str) -> Option<Duration> {
    serde_json::from_str::<serde_json::Value>(holder_json).ok()?[HANDOVER].as_u64().map(Duration::from_millis)
}

const HANDOVER: &str = "handover_ms";
const CANNOT_START: &str = "cannot_start";

/// The holder's description, with the report that its handler cannot start. The next grant or release replaces it.
#[must_use]
pub fn holder_that_cannot_start(holder_json: &str) -> String {
    let mut described: serde_json::Map<_, _> = serde_json::from_str(holder_json).unwrap_or_default();
    described.insert(CANNOT_START.into(), true.into());
    serde_json::Value::from(described).to_string()
}

/// Whether the description is from [`holder_that_cannot_start`].
#[must_use]
pub fn cannot_start(holder_json: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(holder_json).is_ok_and(|holder| holder[CANNOT_START] == true)
}

/// The relay that holds a lane's lease.
#[derive(Clone, Debug)]
pub struct LaneHolder {
    /// The holder's identity; `None` if the lane is free.
    pub owner: Option<String>,
    /// The holder's description.
    pub holder: Option<String>,
}

/// Whether `me` may request `lane`, given all lanes of the destination: its holder has too many, or cannot start its handler.
#[must_use]
pub fn may_request(lanes: &[LaneHolder], me: &str, lane: u32) -> bool {
    let is_unserved = lanes.get(lane as usize).is_some_and(|LaneHolder { owner, holder }| {
        owner.as_ref().is_some_and(|owner| owner != me) && holder.as_deref().is_some_and(cannot_start)
    });
    is_unserved || is_due(&lanes.iter().map(|lane| lane.owner.clone()).collect::<Vec<_>>(), me, lane)
}

/// Whether `lane` is the one that the relay with most lanes gives to `me`: its last one, as long as it has two more.
pub fn is_due(owners: &[Option<String>], me: &str, lane: u32) -> bool {
    let mut held: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (at, owner) in owners.iter().enumerate() {
        if let Some(owner) = owner.as_deref() {
            let (count, last) = held.entry(owner).or_default();
            (*count, *last) = (*count + 1, at);
        }
    }
    let mine = held.remove(me).map_or(0, |(count, _)| count);
    let richest = held.values().max_by_key(|(count, _)| *count);
    richest.is_some_and(|&(count, last)| count >= mine + 2 && u32::try_from(last) == Ok(lane))
}

/// Fails unless the number of lanes is within the limits.
pub fn check_lanes(split: &LaneAssignment) -> Result<(), StoreError> {
    if split.lanes == 0 || split.lanes > crate::operations::MAX_LANES {
        return Err(StoreError::BadSetting { setting: "lanes", rule: "between 1 and 1024" });
    }
    Ok(())
}

/// An error unless the destination is split as we think.
pub fn must_be(destination: &str, found: &LaneAssignment, asked: &LaneAssignment) -> Result<(), StoreError> {
    let destination = || destination.to_owned();
    if found.lanes != asked.lanes {
        return Err(StoreError::LaneCount { destination: destination(), found: found.lanes, asked: asked.lanes });
    }
    if found.ordering != asked.ordering {
        let (found, asked) = (found.ordering.as_str(), asked.ordering.as_str());
        return Err(StoreError::LaneOrdering { destination: destination(), found, asked });
    }
    if found.priority != asked.priority {
        return Err(StoreError::LanePriority { destination: destination() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_expires_only_after_the_write_lock_was_free() {
        let start = crate::clock::instant();
        let at = |ms| start + Duration::from_millis(ms);
        let mut silence = LeaseExpiryTimer::new(15_000, start);
        assert!(!silence.needs_lock_test(at(7_499)) && silence.needs_lock_test(at(7_500)));

        let mut unlocked = silence;
        unlocked.lock_was_granted(at(7_500), at(7_501));
        assert!(!unlocked.has_expired(at(14_999)) && unlocked.has_expired(at(15_000)));

        silence.lock_was_granted(at(15_000), at(18_000));
        assert!(!silence.has_expired(at(60_000)) && silence.needs_lock_test(at(18_000)));
        silence.lock_was_granted(at(18_200), at(18_200));
        assert!(!silence.has_expired(at(23_199)) && silence.has_expired(at(23_200)));
    }
}
