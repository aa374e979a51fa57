//! Gives the replicas of a file that takes turns a pending event for any work that has none.
//!
//! A closed file is opened for its pending events. A first copy, new options and a table that was rebuilt without its triggers
//! cause none. Invariant: when a turn ends, the replicas either have an event for such work or are woken again later.

use litepost::lanes::LaneStore;
use litepost_engine::{DestinationConfig, OutboxError, WriterHandle};
use litepost_replicate::{Error, SchemaWatcher};

use super::SourceTask;
use crate::relay::sqlite::SqliteLanes;

/// The settings of a file's replicas when they were last woken, and whether a later attempt has failed.
#[derive(Default)]
pub(in crate::relay) struct ReplicaWakeState {
    replicas: Vec<DestinationConfig>,
    pub(super) has_failed: bool,
}

impl SourceTask {
    /// The destinations that are replicas: no others subscribe only to litepost's internal topics.
    pub(super) fn replicas(&self) -> impl Iterator<Item = &DestinationConfig> {
        self.destinations.iter().filter(|destination| destination.pipeline.topics.is_internal())
    }

    /// Appends a marker event for replica work that has no event, such as a first copy, because a closed file is opened
    /// for pending events. Called when a turn begins and, for replicas that a reload has changed, when it ends.
    pub(super) async fn wake_replicas(&mut self, writer: &WriterHandle, is_turn_start: bool) {
        let replicas: Vec<DestinationConfig> = self.replicas().cloned().collect();
        // No marker is needed if the file stays open, or if this run only drains it and will not reopen it.
        if replicas.is_empty() || !self.closes_when_idle() || self.until_idle {
            self.woken = ReplicaWakeState::default();
            return;
        }

        let was_woken = |replica| self.woken.replicas.iter().any(|woken_replica| woken_replica.is_same(replica));
        let has_changed_replica = !replicas.iter().all(was_woken);
        if !has_changed_replica && !is_turn_start {
            return;
        }

        let wake_on_writer = move |lanes: &mut SqliteLanes| {
            Ok(update_triggers_and_wake(lanes.store(), has_changed_replica).map_err(OutboxError::other))
        };
        match writer.call_as(wake_on_writer).await.flatten() {
            Ok(()) => self.woken = ReplicaWakeState { replicas, has_failed: false },
            Err(error) if self.woken.has_failed => tracing::debug!(?error, "cannot wake the replicas"),
            Err(error) => {
                tracing::warn!(database = %self.config.path().display(), error = error.render(&self.config.hint_scope), "cannot wake the replicas; retrying");
                self.woken.has_failed = true;
            }
        }
    }
}

/// Updates the replicas' triggers. If a replica is new or changed, ensures that a marker event is appended to wake it.
fn update_triggers_and_wake(store: &mut LaneStore, has_changed_replica: bool) -> Result<(), Error> {
    // Updating the triggers appends such an event too.
    let has_written = SchemaWatcher::default().poll(store.connection())?;
    if !has_written && has_changed_replica { SchemaWatcher::wake_replicas(store.connection()) } else { Ok(()) }
}
