//! Keeps the triggers of replicas in step with the schema while a replica is paused or its target is unreachable.
//!
//! A connected replica does this itself. Invariant: a failure here is retried, and never stops delivery.

use std::path::Path;

use litepost::lanes::LaneStore;
use litepost_engine::TopicCoverage;
use litepost_replicate::{SchemaWatcher, TOPIC};

#[derive(Default)]
pub(super) struct ReplicaCapture(SchemaWatcher);

impl ReplicaCapture {
    /// Costs one pragma unless the schema has changed.
    pub(super) fn poll(&mut self, database: &Path, store: &mut LaneStore, coverage: &TopicCoverage) {
        if coverage.of(TOPIC).0.is_empty() {
            self.0 = SchemaWatcher::default();
        } else if let Err(error) = self.0.poll(store.connection()) {
            // The replica reports a lasting failure when it connects.
            tracing::debug!(database = %database.display(), %error, "cannot update the triggers of replicas; retrying");
        }
    }
}
