//! Gives the replicas of a file that takes turns a pending event for any work that has none.
//!
//! A closed file is opened for its pending events. A first copy, new options and a table that was rebuilt without its triggers
//! cause none. Invariant: when a turn ends, the replicas either have an event for such work or are woken again later.

use litepost::lanes::LaneStore;
use litepost_engine::{DestinationConfig, WriterHandle};
use litepost_replicate::{Error, SchemaWatcher};

use super::SourceTask;
use crate::relay::sqlite::SqliteLanes;

/// What the replicas of a file were last woken for.
#[derive(Default)]
pub(in crate::relay) struct ReplicaWakeState {
    replicas: Vec<DestinationConfig>,
    pub(super) has_failed: bool,
}

impl SourceTask {
    pub(super) fn replicas(&self) -> impl Iterator<Item = &DestinationConfig> {
        self.destinations.iter().filter(|destination| destination.pipeline.topics.is_internal())
    }

    /// Called when a turn begins and, for replicas that a reload has changed meanwhile, when it ends.
    pub(super) async fn wake_replicas(&mut self, writer: &WriterHandle, is_beginning: bool) {
        let replicas: Vec<DestinationConfig> = self.replicas().cloned().collect();
        if replicas.is_empty() || !self.closes_when_idle() || self.until_idle {
            self.woken = ReplicaWakeState::default();
            return;
        }
        let is_new = !replicas.iter().all(|replica| self.woken.replicas.iter().any(|known| known.is_same(replica)));
        if !is_new && !is_beginning {
            return;
        }
        let wake = move |lanes: &mut SqliteLanes| Ok(wake(lanes.store(), is_new).map_err(|error| error.to_string()));
        match writer.call_as(wake).await.flatten() {
            Ok(()) => self.woken = ReplicaWakeState { replicas, has_failed: false },
            Err(error) if self.woken.has_failed => tracing::debug!(%error, "cannot wake the replicas"),
            Err(error) => {
                tracing::warn!(database = %self.config.path.display(), %error, "cannot wake the replicas; retrying");
                self.woken.has_failed = true;
            }
        }
    }
}

fn wake(store: &mut LaneStore, is_new: bool) -> Result<(), Error> {
    // Updating the triggers appends such an event too.
    let has_written = SchemaWatcher::default().poll(store.connection())?;
    if !has_written && is_new { SchemaWatcher::wake_replicas(store.connection()) } else { Ok(()) }
}
