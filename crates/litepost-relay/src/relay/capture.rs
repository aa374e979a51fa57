//! Keeps the triggers of replicas in step with the schema while a replica is paused or its target is unreachable.
//!
//! A connected replica does this itself. Invariant: a failure here is retried, and never stops delivery.

use std::path::Path;

use litepost_engine::Coverage;
use litepost_replicate::{Capture, Error, TOPIC};

/// Holds a connection only while the relay has a replica of the file.
#[derive(Default)]
pub(super) struct ReplicaCapture(Option<Capture>);

impl ReplicaCapture {
    /// Costs one pragma unless the schema has changed.
    pub(super) fn poll(&mut self, database: &Path, coverage: &Coverage) {
        if coverage.of(TOPIC).0.is_empty() {
            self.0 = None;
        } else if let Err(error) = self.refresh(database) {
            // The replica reports a lasting failure when it connects.
            tracing::debug!(database = %database.display(), %error, "cannot update the triggers of replicas; retrying");
        }
    }

    fn refresh(&mut self, database: &Path) -> Result<bool, Error> {
        let capture = self.0.take().map_or_else(|| Capture::open(database), Ok)?;
        self.0.insert(capture).poll()
    }
}
