//! The lanes' heartbeats, from which a watchdog learns whether a lane is stuck.
//!
//! Before a lane waits (for an answer, a timer or its lease), it sets a deadline for its next heartbeat. The watchdog compares
//! that with the clock. Invariant: an unavailable destination does not make a lane miss its deadline. Only a stuck lane does, for
//! example on an unresponsive disk.

use std::collections::HashMap;
use std::sync::Arc;

use litepost_core::Millis;
use parking_lot::{Mutex, MutexGuard};

use crate::clock;

/// How late a heartbeat may be, so that a relay is not killed only because its machine is under load.
const GRACE_MS: i64 = 10_000;

/// The heartbeats of all lanes of a relay.
#[derive(Clone, Debug, Default)]
pub struct RelayHeartbeats(Arc<Mutex<HeartbeatDeadlines>>);

#[derive(Debug, Default)]
struct HeartbeatDeadlines {
    next: u64,
    due: HashMap<u64, (Arc<str>, Millis)>,
}

impl RelayHeartbeats {
    /// The destinations with a lane that has not reported in time.
    #[must_use]
    pub fn silent(&self) -> Vec<Arc<str>> {
        self.silent_at(clock::mono())
    }

    fn silent_at(&self, now: Millis) -> Vec<Arc<str>> {
        let lanes = self.lanes();
        let late = lanes.due.values().filter(|(_, due)| now > due.plus(GRACE_MS));
        let mut names: Vec<Arc<str>> = late.map(|(name, _)| Arc::clone(name)).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Registers a lane.
    pub(crate) fn lane(&self, destination: &Arc<str>) -> LaneHeartbeat {
        let mut lanes = self.lanes();
        let id = lanes.next;
        lanes.next += 1;
        lanes.due.insert(id, (Arc::clone(destination), clock::mono()));
        LaneHeartbeat { id, pulse: self.clone() }
    }

    fn lanes(&self) -> MutexGuard<'_, HeartbeatDeadlines> {
        self.0.lock()
    }
}

/// Dropping it unregisters the lane.
pub(crate) struct LaneHeartbeat {
    id: u64,
    pulse: RelayHeartbeats,
}

impl LaneHeartbeat {
    /// Reports that the lane is alive, and will report again by `due` on the monotonic clock.
    pub(crate) fn until(&self, due: Millis) {
        if let Some((_, known)) = self.pulse.lanes().due.get_mut(&self.id) {
            *known = due;
        }
    }

    /// As `until`, with a deadline `ms` from now.
    pub(crate) fn within(&self, ms: i64) {
        self.until(clock::mono().plus(ms));
    }
}

impl Drop for LaneHeartbeat {
    fn drop(&mut self) {
        self.pulse.lanes().due.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lane_that_breaks_its_word_is_silent() {
        let pulse = RelayHeartbeats::default();
        assert!(pulse.silent_at(Millis(i64::MAX)).is_empty(), "no lane, no silence");
        let (one, two) = (pulse.lane(&"a.one".into()), pulse.lane(&"a.two".into()));
        one.until(Millis(1_000));
        two.until(Millis(500_000));
        assert!(pulse.silent_at(Millis(1_000 + GRACE_MS)).is_empty());
        assert_eq!(pulse.silent_at(Millis(1_001 + GRACE_MS)), [Arc::<str>::from("a.one")]);
        one.until(Millis(400_000));
        assert!(pulse.silent_at(Millis(300_000)).is_empty());
        drop(one);
        assert!(pulse.silent_at(Millis(450_000)).is_empty(), "a lane that has ended is not waited for");
    }
}
