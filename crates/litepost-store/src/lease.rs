//! The decisions about leases, for every store: who gets a lane, and which heartbeats a holder accepts as its own.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use litepost_core::LaneAssignment;

use crate::StoreError;
use crate::lanes::{HandoverRequest, HolderInfo, Lease, LeaseHeartbeat, LeaseResponse};

/// The token and heartbeat that this process last wrote for each lane. There are two heartbeats after a failed commit,
/// which may still have taken effect.
#[derive(Clone, Debug, Default)]
pub struct WrittenHeartbeats(HashMap<(Arc<str>, u32), (i64, i64, i64)>);

impl WrittenHeartbeats {
    /// The lowest and highest heartbeat that the lease's row may hold.
    pub fn of(&self, lease: &Lease) -> (i64, i64) {
        match self.0.get(&(Arc::clone(&lease.destination), lease.lane)) {
            Some(&(token, min_heartbeat, max_heartbeat)) if token == lease.token => (min_heartbeat, max_heartbeat),
            // The lease was granted through another connection, so any heartbeat is possible.
            _ => (i64::MIN, i64::MAX),
        }
    }

    /// Records that the lease's row holds exactly `heartbeat`, which becomes both ends of its possible range.
    pub fn set(&mut self, lease: &Lease, heartbeat: i64) {
        self.0.insert((Arc::clone(&lease.destination), lease.lane), (lease.token, heartbeat, heartbeat));
    }

    /// Widens each lane's range of possible heartbeats after a failed commit, which may still have taken effect. The
    /// row holds either its previous heartbeat or the one in `uncertain_writes`.
    pub fn doubt(&mut self, uncertain_writes: Self) {
        for (lane, (token, _, max_heartbeat)) in uncertain_writes.0 {
            let min_heartbeat = match self.0.get(&lane) {
                Some(&(previous_token, min_heartbeat, _)) if previous_token == token => min_heartbeat,
                _ => i64::MIN,
            };
            self.0.insert(lane, (token, min_heartbeat, max_heartbeat));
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
    /// Why the lane cannot be granted to this requester now; `None` if it can. `handover_request` is the open request
    /// for the lane.
    pub fn refusal(
        &self,
        destination: &str,
        row: &LeaseRow,
        handover_request: Option<HandoverRequest>,
        is_paused: bool,
    ) -> Result<Option<LeaseResponse>, StoreError> {
        // Fail if another relay has changed the lane assignment, because this lane number then covers other events.
        if let Some(expected_assignment) = self.known {
            let stored_assignment = &row.split;
            must_be(destination, stored_assignment, expected_assignment)?;
        }

        // `observed` is a heartbeat that the requester has seen stop.
        let has_expired =
            self.observed.is_some_and(|heartbeat| heartbeat.token == row.token && heartbeat.beat == row.beat);
        // The requester may retake its own lane: it may have given the lane up without being able to record that.
        if let Some(owner) = row.owner.as_ref().filter(|owner| *owner != self.owner && !has_expired) {
            return Ok(Some(LeaseResponse::HeldBy(LeaseHeartbeat {
                token: row.token,
                beat: row.beat,
                lease_ms: row.lease_ms,
                owner: owner.clone(),
                holder: row.holder.clone(),
            })));
        }

        // A request's nonce identifies the process that made it.
        let competing_request = handover_request.filter(|request| request.nonce != self.owner);
        Ok(competing_request.map(LeaseResponse::WantedBy).or(is_paused.then_some(LeaseResponse::Paused)))
    }
}

/// How long a lease has gone without a renewal, by the observer's clock.
///
/// A holder that cannot get the write lock is silent too. So its lease expires only if it stays silent for a third of the lease
/// time after the observer has found the lock free.
#[derive(Clone, Copy, Debug)]
pub struct LeaseExpiryTimer {
    lease_time: Duration,
    heartbeat_seen_at: Instant,
    lock_free_at: Option<Instant>,
}

impl LeaseExpiryTimer {
    /// Starts the timer for a heartbeat that was first seen at `now`.
    #[must_use]
    pub fn new(lease_ms: i64, now: Instant) -> Self {
        let lease_time = Duration::from_millis(lease_ms.max(1).unsigned_abs());
        Self { lease_time, heartbeat_seen_at: now, lock_free_at: None }
    }

    /// When the heartbeat was first seen.
    #[must_use]
    pub fn since(&self) -> Instant {
        self.heartbeat_seen_at
    }

    /// Whether the observer should take and release the write lock, and call [`LeaseExpiryTimer::lock_was_granted`].
    #[must_use]
    pub fn needs_lock_test(&self, now: Instant) -> bool {
        self.lock_free_at.is_none() && now.duration_since(self.heartbeat_seen_at) >= self.lease_time / 2
    }

    /// Records that the observer got the write lock. After a long wait the lock does not count as free, since the next
    /// long transaction may follow at once.
    pub fn lock_was_granted(&mut self, requested_at: Instant, granted_at: Instant) {
        let max_wait = (self.lease_time / 10).max(Duration::from_millis(200));
        let was_free = granted_at.duration_since(requested_at) <= max_wait;
        self.lock_free_at = was_free.then_some(granted_at);
    }

    /// Records that the observer could not write, so the write lock no longer counts as free.
    pub fn lock_was_busy(&mut self) {
        self.lock_free_at = None;
    }

    /// Whether the lane may be taken from its holder: the heartbeat has not changed for the whole lease time, and the
    /// holder has had a third of that time to renew since the write lock was found free.
    #[must_use]
    pub fn has_expired(&self, now: Instant) -> bool {
        now.duration_since(self.heartbeat_seen_at) >= self.lease_time
            && self.lock_free_at.is_some_and(|free_at| now.duration_since(free_at) >= self.lease_time / 3)
    }
}

/// The holder's description, with the time that it may need to finish its deliveries when it is asked for its lane.
#[must_use]
pub fn holder_with_handover(holder: &HolderInfo, handover_ms: i64) -> String {
    let mut description = serde_json::json!(holder);
    description[HANDOVER_KEY] = handover_ms.into();
    description.to_string()
}

/// The time that a holder may need to hand over its lane, as [`holder_with_handover`] recorded it.
#[must_use]
pub fn handover_time(holder_json: &str) -> Option<Duration> {
    let description: serde_json::Value = serde_json::from_str(holder_json).ok()?;
    description[HANDOVER_KEY].as_u64().map(Duration::from_millis)
}

const HANDOVER_KEY: &str = "handover_ms";
const CANNOT_START_KEY: &str = "cannot_start";

/// The holder's description, with the report that its handler cannot start. The next grant or release replaces it.
#[must_use]
pub fn holder_that_cannot_start(holder_json: &str) -> String {
    let mut description: serde_json::Map<_, _> = serde_json::from_str(holder_json).unwrap_or_default();
    description.insert(CANNOT_START_KEY.into(), true.into());
    serde_json::Value::from(description).to_string()
}

/// Whether the holder reports that its handler cannot start, see [`holder_that_cannot_start`].
#[must_use]
pub fn cannot_start(holder_json: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(holder_json).is_ok_and(|holder| holder[CANNOT_START_KEY] == true)
}

/// The relay that holds a lane's lease.
#[derive(Clone, Debug)]
pub struct LaneHolder {
    /// The holder's identity; `None` if the lane is free.
    pub owner: Option<String>,
    /// The holder's description.
    pub holder: Option<String>,
}

/// Whether `requester` may ask for `lane`, given all lanes of the destination. It may if the lane's holder cannot start
/// its handler, or has too many lanes ([`is_due`]).
#[must_use]
pub fn may_request(lanes: &[LaneHolder], requester: &str, lane: u32) -> bool {
    let holder_cannot_start = lanes.get(lane as usize).is_some_and(|LaneHolder { owner, holder: holder_json }| {
        owner.as_ref().is_some_and(|owner| owner != requester) && holder_json.as_deref().is_some_and(cannot_start)
    });
    if holder_cannot_start {
        return true;
    }

    let owners: Vec<_> = lanes.iter().map(|lane| lane.owner.clone()).collect();
    is_due(&owners, requester, lane)
}

/// Whether balancing gives `lane` to `requester`. The relay with the most lanes gives up its last one, as long as it
/// has at least two more than the requester. `owners` is indexed by lane.
pub fn is_due(owners: &[Option<String>], requester: &str, lane: u32) -> bool {
    let mut share_by_owner: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (lane_index, owner) in owners.iter().enumerate() {
        if let Some(owner) = owner.as_deref() {
            let (lane_count, last_lane) = share_by_owner.entry(owner).or_default();
            *lane_count += 1;
            *last_lane = lane_index;
        }
    }

    let requester_lane_count = share_by_owner.remove(requester).map_or(0, |(lane_count, _)| lane_count);
    let largest_share = share_by_owner.values().max_by_key(|(lane_count, _)| *lane_count);
    largest_share.is_some_and(|&(lane_count, last_lane)| {
        lane_count >= requester_lane_count + 2 && u32::try_from(last_lane) == Ok(lane)
    })
}

/// Fails unless the number of lanes is within the limits.
pub fn check_lanes(assignment: &LaneAssignment) -> Result<(), StoreError> {
    if assignment.lanes == 0 || assignment.lanes > crate::operations::MAX_LANES {
        return Err(StoreError::BadSetting { setting: "lanes", rule: "between 1 and 1024" });
    }
    Ok(())
}

/// Fails if the destination's actual lane assignment differs from the expected one.
pub fn must_be(destination: &str, actual: &LaneAssignment, expected: &LaneAssignment) -> Result<(), StoreError> {
    if actual.lanes != expected.lanes {
        return Err(StoreError::LaneCount {
            destination: destination.to_owned(),
            found: actual.lanes,
            asked: expected.lanes,
        });
    }

    if actual.ordering != expected.ordering {
        return Err(StoreError::LaneOrdering {
            destination: destination.to_owned(),
            found: actual.ordering.as_str(),
            asked: expected.ordering.as_str(),
        });
    }

    if actual.priority != expected.priority {
        return Err(StoreError::LanePriority { destination: destination.to_owned() });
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
