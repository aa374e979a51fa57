//! Changes to the destinations of one outbox while the relay runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_store::lanes::StartPosition;
use tokio::sync::{mpsc, oneshot};

use crate::clock;
use crate::destination::DestinationConfig;

/// A new set of destinations.
pub struct DestinationUpdate {
    /// All destinations of the outbox.
    pub destinations: Vec<DestinationConfig>,
    /// False if the relay has only found other files.
    pub is_reload: bool,
    /// Sent, or dropped, once these destinations run and the others have stopped.
    pub done: oneshot::Sender<()>,
}

/// The configuration changes for one outbox, and the requesters that await an answer.
pub struct DestinationUpdates {
    /// `None` if no updates can arrive.
    pub inbox: Option<mpsc::UnboundedReceiver<DestinationUpdate>>,
    /// Answered when the lanes run.
    pub waiting: Vec<oneshot::Sender<()>>,
    /// Set while the outbox is closed whenever it is idle, to make room for others.
    pub intermittent: Arc<AtomicBool>,
    /// Whether it is closed when idle even if no other outbox needs room, because of `sleep`.
    pub sleeps: bool,
}

impl DestinationUpdates {
    /// Waits for the next update. Never returns if none can arrive.
    pub async fn next(&mut self) -> DestinationUpdate {
        let update = match &mut self.inbox {
            Some(inbox) => inbox.recv().await,
            None => None,
        };
        match update {
            Some(update) => update,
            None => std::future::pending().await,
        }
    }

    /// Whether the outbox is closed whenever it is idle, to make room for others.
    #[must_use]
    pub fn is_intermittent(&self) -> bool {
        self.intermittent.load(Ordering::Relaxed)
    }

    /// Whether the outbox is closed whenever it is idle, for either reason.
    #[must_use]
    pub fn closes_when_idle(&self) -> bool {
        self.sleeps || self.is_intermittent()
    }

    /// Pins `start = "now"` to the current time if the outbox is open only in turns. Otherwise it would skip the events
    /// that are written while the outbox waits for its turn.
    pub fn fix_start(&self, destinations: &mut [DestinationConfig]) {
        if self.is_intermittent() {
            for destination in destinations.iter_mut().filter(|destination| destination.start == StartPosition::Now) {
                destination.start = StartPosition::At(clock::wall());
            }
        }
    }

    /// Replaces `destinations` with those of `update`, and queues its requester for an answer.
    pub fn apply(&mut self, mut update: DestinationUpdate, destinations: &mut Vec<DestinationConfig>) {
        // An earlier `start = "now"` may have been pinned to a time. Pinning it again would skip the events since then,
        // if the outbox has not registered the destination yet.
        for destination in update.destinations.iter_mut().filter(|destination| destination.start == StartPosition::Now)
        {
            let previous_config = destinations.iter().find(|config| config.name == destination.name);
            destination.start = previous_config.map_or(StartPosition::Now, |config| config.start);
        }

        *destinations = update.destinations;
        self.fix_start(destinations);
        self.waiting.push(update.done);
    }
}
