//! The reads that count or select events by their type.
//!
//! No index covers a type, so each of these reads rows one by one.

use std::ops::ControlFlow;

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, Millis, OrderingGroup, Seq};

use crate::StoreError;
use crate::operations::OperationScope;

/// Reads the types of events. Ranges exclude `after` and include `last`.
pub trait TypeRead {
    /// At most `limit` of the destination's groups in `state` that have a waiting event. Leaves out cancelled events.
    fn blocked_heads(&self, destination: &str, state: BlockedState, limit: u32)
    -> Result<Vec<BlockedHead>, StoreError>;

    /// The types of the destination's newest `limit` dead letters that were neither replayed nor discarded.
    fn open_dead_types(&self, destination: &str, limit: u32) -> Result<Vec<String>, StoreError>;

    /// Visits the first `limit` committed events that have no position yet and are not cancelled. They have only their
    /// type, their `deliver_after`, and what routing needs.
    fn each_intake_event(&self, _limit: u32, _visit: &mut dyn FnMut(Event)) -> Result<(), StoreError> {
        Ok(())
    }

    /// The first `limit` stored events of a range that have the type `kind` and are in `scope`. With a destination, those
    /// that are addressed to another one are left out.
    fn positions_of_type(
        &self,
        kind: &str,
        destination: Option<&str>,
        scope: &OperationScope,
        range: (Seq, Seq),
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError>;

    /// Visits the type of each stored event, with repetitions, until `visit` breaks.
    fn each_type(&self, visit: &mut dyn FnMut(&str) -> ControlFlow<()>) -> Result<(), StoreError>;
}

/// The first waiting event of a blocked group, or a scheduled event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedHead {
    /// The lane.
    pub lane: u32,
    /// The ordering group.
    pub group: OrderingGroup,
    /// The event's position.
    pub seq: Seq,
    /// Its type; empty if the event is missing from the log.
    pub kind: String,
    /// The number of waiting events in the group, including this one.
    pub events: i64,
    /// Whether the destination has answered it with an error.
    pub has_error: bool,
    /// When it is sent next.
    pub next_attempt: Millis,
}

impl BlockedHead {
    /// An event without a type or an error that waits alone, and is due.
    #[must_use]
    pub const fn new(lane: u32, group: OrderingGroup, seq: Seq) -> Self {
        Self { lane, group, seq, kind: String::new(), events: 1, has_error: false, next_attempt: Millis(0) }
    }
}
