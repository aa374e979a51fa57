//! The calls to handlers and webhooks that this process is running, for its dashboard.
//!
//! Invariant: a call is listed for as long as its guard exists, so one that is dropped without an answer disappears too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use litepost_core::{EventRef, Millis, Seq};
use parking_lot::Mutex;

use crate::clock;

/// The running calls, by an id that grows with each start.
static CALLS: Mutex<BTreeMap<u64, RunningCall>> = Mutex::new(BTreeMap::new());

/// One call, with one event or a batch.
#[derive(Clone)]
#[non_exhaustive]
pub struct RunningCall {
    /// See [`litepost_store::Store::id`].
    pub outbox: Arc<str>,
    /// The destination's full name.
    pub destination: Arc<str>,
    /// The first event.
    pub event: EventRef,
    /// The positions of a batch's other events.
    pub others: Vec<Seq>,
    /// The number of the first event's attempt, from 1.
    pub attempt: u32,
    /// On the monotonic clock.
    pub started: Millis,
}

/// All running calls, longest first.
#[must_use]
pub fn running_calls() -> Vec<RunningCall> {
    CALLS.lock().values().cloned().collect()
}

/// Lists a call until it is dropped.
pub(crate) struct CallGuard(u64);

impl CallGuard {
    /// Adds a call to the list of running calls. `None` if it has no events.
    pub(crate) fn new(outbox: &Arc<str>, destination: &Arc<str>, events: &[EventRef], attempt: u32) -> Option<Self> {
        static NEXT_CALL_ID: AtomicU64 = AtomicU64::new(0);
        let (first_event, other_events) = events.split_first()?;
        let call_id = NEXT_CALL_ID.fetch_add(1, Ordering::Relaxed);

        let call = RunningCall {
            outbox: Arc::clone(outbox),
            destination: Arc::clone(destination),
            event: first_event.clone(),
            others: other_events.iter().map(|event| event.seq).collect(),
            attempt,
            started: clock::mono(),
        };
        CALLS.lock().insert(call_id, call);
        Some(Self(call_id))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        CALLS.lock().remove(&self.0);
    }
}
