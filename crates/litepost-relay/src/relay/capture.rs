//! Keeps the triggers of replicas in step with the schema while a replica is paused or its target is unreachable.
//!
//! A connected replica does this itself. Invariant: a failure here is retried, and never stops delivery.

use std::path::Path;

use litepost::lanes::LaneStore;
use litepost_core::REPLICATION_TOPIC;
use litepost_engine::TopicCoverage;
use litepost_replicate::SchemaWatcher;

#[derive(Default)]
pub(super) struct ReplicaCapture(SchemaWatcher);

impl ReplicaCapture {
    /// Updates the replication triggers if the file has replicas. Costs one pragma unless the schema has changed.
    pub(super) fn poll(&mut self, database: &Path, store: &mut LaneStore, coverage: &TopicCoverage) {
        let Self(schema_watcher) = self;
        let (replica_names, _) = coverage.of(REPLICATION_TOPIC);

        if replica_names.is_empty() {
            // Forget the last seen schema, so that the triggers are checked as soon as a replica is added.
            *schema_watcher = SchemaWatcher::default();
        } else if let Err(error) = schema_watcher.poll(store.connection()) {
            // The replica reports a lasting failure when it connects.
            tracing::debug!(database = %database.display(), %error, "cannot update the triggers of replicas; retrying");
        }
    }
}
