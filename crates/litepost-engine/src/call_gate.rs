//! Holds back the calls of a file whose turn should end, and tracks those that are still running.
//!
//! Invariant: if the gate is closed and shows no call, none starts until it is opened.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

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

    /// Whether the lane may start calls. If so, it counts as having one until its next [`CallGate::report`].
    pub(crate) fn admit(&self, lane: &LaneId) -> bool {
        let mut calls = self.oldest_calls();
        let is_open = !*self.is_closed.borrow();
        if is_open {
            calls.entry(lane.clone()).or_insert_with(clock::instant);
        }
        is_open
    }

    pub(crate) fn report(&self, lane: &LaneId, oldest_call: Option<Instant>) {
        let mut calls = self.oldest_calls();
        if let Some(began) = oldest_call {
            calls.insert(lane.clone(), began);
        } else if calls.remove(lane).is_some() && calls.is_empty() && *self.is_closed.borrow() {
            self.drained.notify_one();
        }
    }

    fn oldest_calls(&self) -> MutexGuard<'_, HashMap<LaneId, Instant>> {
        self.oldest_calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
