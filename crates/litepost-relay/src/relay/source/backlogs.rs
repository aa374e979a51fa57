//! Applies `max_backlog` to the replicas of an open file, including those that this relay does not run.
//!
//! Invariant: a failure here is retried, and never stops delivery.

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost_engine::WriterHandle;
use litepost_engine::log_scope::in_current_span;
use litepost_replicate::ReplicaBacklogs;

use crate::relay::sqlite::SqliteLanes;

const CHECK_EVERY: Duration = Duration::from_secs(1);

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
            tokio::time::sleep(CHECK_EVERY).await;
            self.check().await;
        }
    }

    pub(super) async fn check(&mut self) {
        let rows = self.writer.call_as(|lanes: &mut SqliteLanes| lanes.store().replicated_log_rows()).await;
        if rows.unwrap_or(0) < ReplicaBacklogs::EVENTS_MIN {
            return;
        }
        let (path, open) = (self.path.clone(), self.backlogs.take());
        let limit = move || {
            let backlogs = open.map_or_else(|| ReplicaBacklogs::open(&path), Ok)?;
            backlogs.limit().map(|()| backlogs)
        };
        match tokio::task::spawn_blocking(in_current_span(limit)).await {
            Ok(Ok(backlogs)) => self.backlogs = Some(backlogs),
            Ok(Err(error)) => {
                tracing::debug!(database = %self.path.display(), %error, "cannot apply max_backlog; retrying");
            }
            Err(_) => {}
        }
    }
}
