//! Reads the scheduled events that a lane's pipeline has left in the store.

use std::sync::Arc;

use litepost_core::{Millis, Pipeline};

use super::LaneTask;
use crate::clock;
use crate::reader::ReadError;

impl LaneTask {
    /// Gives the pipeline the scheduled events that are nearly due, skipped or cancelled.
    pub(super) async fn load_scheduled(&self, pipeline: &mut Pipeline) -> Result<(), ReadError> {
        while let Some(which) = pipeline.next_scheduled_rows(clock::now()) {
            let (destination, lane) = (Arc::clone(&self.destination), self.lane.index);
            let read = self.reader.query(move |log| Ok((log.scheduled(&destination, lane, &which)?, which)));
            let (rows, which) = read.await?;
            pipeline.scheduled_rows(&which, rows, clock::now());
        }
        Ok(())
    }

    /// The number of blocked keys of a lane that has stopped. A drain does not count the events that are not due.
    pub(super) async fn count_blocked(&self, pipeline: &Pipeline) -> Result<usize, ReadError> {
        if !pipeline.has_distant() && (!self.until_idle || pipeline.blocked_lines() == 0) {
            return Ok(pipeline.blocked_lines());
        }
        let (destination, lane) = (Arc::clone(&self.destination), self.lane.index);
        let due_by = if self.until_idle { clock::wall() } else { Millis(i64::MAX) };
        self.reader.query(move |log| log.count_blocked(&destination, lane, due_by)).await
    }
}
