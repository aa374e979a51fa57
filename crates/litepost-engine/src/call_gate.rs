//! Holds back the calls of a file whose turn should end, and tracks those that are still running.
//!
//! Invariant: if the gate is closed and shows no call, none starts until it is opened.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::clock;
use crate::memory::LaneId;

/// Shared by the lanes of one file and the task that closes it.
#[derive(Default)]
pub struct CallGate {
    is_closed: watch::Sender<bool>,
    /// The start of each lane's oldest running call.
    oldest_calls: Mutex<HashMap<LaneId, Instant>>,
    drained: Notify,
}

impl CallGate {
    /// While the gate is closed, the lanes start no calls.
    pub fn set_closed(&self, is_closed: bool) {
        self.is_closed.send_if_modified(|was_closed| std::mem::replace(was_closed, is_closed) != is_closed);
    }

    /// When the oldest running call began.
    pub fn oldest_call(&self) -> Option<Instant> {
        self.oldest_calls().values().min().copied()
    }

    /// Waits until the last call has ended while the gate was closed.
    pub async fn drained(&self) {
        self.drained.notified().await;
    }

    /// Changes when the gate is opened or closed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_closed.subscribe()
    }

    /// Whether the lane may start calls. If so, it counts as having one until its next [`Self::set_oldest_call`].
    pub(crate) fn admit(&self, lane: &LaneId) -> bool {
        let mut call_starts = self.oldest_calls();
        let is_open = !*self.is_closed.borrow();
        if is_open {
            call_starts.entry(lane.clone()).or_insert_with(clock::instant);
        }
        is_open
    }

    /// Records when the lane's oldest running call began, or that it has none. Wakes [`CallGate::drained`] when the
    /// last call has ended while the gate is closed.
    pub(crate) fn set_oldest_call(&self, lane: &LaneId, oldest_call_start: Option<Instant>) {
        let mut call_starts = self.oldest_calls();
        if let Some(began_at) = oldest_call_start {
            call_starts.insert(lane.clone(), began_at);
            return;
        }

        let had_call = call_starts.remove(lane).is_some();
        if had_call && call_starts.is_empty() && *self.is_closed.borrow() {
            self.drained.notify_one();
        }
    }

    fn oldest_calls(&self) -> MutexGuard<'_, HashMap<LaneId, Instant>> {
        self.oldest_calls.lock()
    }
}
