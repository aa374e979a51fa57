//! Applies `max_backlog` to the replicas of an open file, including those that this relay does not run.
//!
//! Invariant: a failure here is retried, and never stops delivery.

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost_engine::WriterHandle;
use litepost_engine::log_scope::in_current_span;
use litepost_replicate::ReplicaBacklogs;

use crate::relay::sqlite::SqliteLanes;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct BacklogLimiter {
    path: PathBuf,
    writer: WriterHandle,
    /// Opened when the log first becomes long.
    backlogs: Option<ReplicaBacklogs>,
}

impl BacklogLimiter {
    pub(super) fn new(writer: WriterHandle, path: &Path) -> Self {
        Self { path: path.to_owned(), writer, backlogs: None }
    }

    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.enforce_limit().await;
        }
    }

    /// Applies `max_backlog` to the file's replicas, unless the log is short.
    pub(super) async fn enforce_limit(&mut self) {
        let log_rows = self.writer.call_as(|lanes: &mut SqliteLanes| lanes.store().replicated_log_rows()).await;
        if log_rows.unwrap_or(0) < ReplicaBacklogs::EVENTS_MIN {
            return;
        }

        let path = self.path.clone();
        let cached_backlogs = self.backlogs.take();
        let apply_limit = move || {
            let backlogs = cached_backlogs.map_or_else(|| ReplicaBacklogs::open(&path), Ok)?;
            backlogs.limit().map(|()| backlogs)
        };

        match tokio::task::spawn_blocking(in_current_span(apply_limit)).await {
            Ok(Ok(backlogs)) => self.backlogs = Some(backlogs),
            Ok(Err(error)) => {
                tracing::debug!(database = %self.path.display(), %error, "cannot apply max_backlog; retrying");
            }
            // The task has panicked or was cancelled. The next call opens a new connection.
            Err(_) => {}
        }
    }
}
