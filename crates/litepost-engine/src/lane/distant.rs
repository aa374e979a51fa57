//! Reads the scheduled events that a lane's pipeline has left in the store.

use std::sync::Arc;

use litepost_core::{Millis, Pipeline};

use super::LaneTask;
use crate::{OutboxError, clock};

impl LaneTask {
    /// Loads the scheduled events that are nearly due, skipped or cancelled from the store into the pipeline, which
    /// requests one of these kinds at a time.
    pub(super) async fn load_scheduled(&self, pipeline: &mut Pipeline) -> Result<(), OutboxError> {
        while let Some(request) = pipeline.next_scheduled_rows(clock::now()) {
            let destination = Arc::clone(&self.destination);
            let lane = self.lane.index;
            let query = self.reader.query(move |log| Ok((log.scheduled(&destination, lane, &request)?, request)));
            let (rows, request) = query.await?;

            pipeline.scheduled_rows(&request, rows, clock::now());
        }
        Ok(())
    }

    /// The number of blocked keys of a lane that has stopped. A drain does not count the events that are not due.
    pub(super) async fn count_blocked(&self, pipeline: &Pipeline) -> Result<usize, OutboxError> {
        let is_drain = self.until_idle;
        // Events that are scheduled for the distant future stay in the store.
        let has_all_keys_in_memory = !pipeline.has_distant();
        let blocked_keys_in_memory = pipeline.blocked_lines();
        if has_all_keys_in_memory && (!is_drain || blocked_keys_in_memory == 0) {
            return Ok(blocked_keys_in_memory);
        }

        let destination = Arc::clone(&self.destination);
        let lane = self.lane.index;
        let due_by = if is_drain { clock::wall() } else { Millis(i64::MAX) };
        self.reader.query(move |log| log.count_blocked(&destination, lane, due_by)).await
    }
}
