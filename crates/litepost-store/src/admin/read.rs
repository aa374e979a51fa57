//! The reads that the operator rules need beyond those of status reports.

use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, BlockedState, OperatorDecisions};
use litepost_core::{Event, Millis, OrderingGroup, OrderingGroupKind, Seq};

use crate::StoreError;
use crate::StoredState;
use crate::dead::DeadSummary;
use crate::lanes::{DestinationFilter, HandoverRequest};
use crate::ledger::EpochCarryover;
use crate::meta;
use crate::operations::{AuditEntry, OperationScope};
use crate::routing::{self, FilterChange};
use crate::snapshot::BlockedKey;

/// Part of every [`crate::snapshot::Snapshot`]. Ranges exclude `after` and include `last`.
pub trait StateRead {
    /// The same transaction as the shared rules use it. Only an [`super::AdminTx`] may write through it.
    fn stored(&self) -> &dyn StoredState;

    /// Visits the stored events of a range in order, without their ids and payloads.
    fn each_envelope(&self, after: Seq, last: Seq, visit: &mut dyn FnMut(Event)) -> Result<(), StoreError>;

    /// The first `limit` stored events of a range that are in `scope` and not addressed to another destination.
    fn positions(
        &self,
        destination: &str,
        scope: &OperationScope,
        after: Seq,
        last: Seq,
        limit: u32,
    ) -> Result<Vec<Seq>, StoreError>;

    /// Counts the stored events of a range that are not addressed to another destination.
    fn count_events(&self, destination: &str, after: Seq, last: Seq) -> Result<i64, StoreError>;

    /// Counts the log's events of a range by topic. Topics are bytes, because a producer may write invalid UTF-8.
    fn count_topics(&self, after: Seq, last: Seq) -> Result<Vec<(Vec<u8>, i64)>, StoreError>;

    /// The first event of the log from `from` on that was created at `time` or later.
    fn first_since(&self, time: Millis, from: Seq) -> Result<Option<Seq>, StoreError>;

    /// The first and last positions of each gap in the log after `after`, accepted or not.
    fn gaps(&self, after: Seq) -> Result<Vec<(Seq, Seq)>, StoreError>;

    /// The position up to which every event that is still needed has been set aside.
    fn aside_upto(&self) -> Result<Seq, StoreError> {
        routing::aside_upto(self.stored())
    }

    /// `max_pending_bytes` minus the pending bytes, if that limit is set. Events are refused unless this is positive.
    fn free_bytes(&self) -> Result<Option<i64>, StoreError>;

    /// The first `limit` selected keys, by their first event.
    fn keys(&self, filter: &KeyFilter<'_>, limit: u32) -> Result<Vec<BlockedGroupInLane>, StoreError>;

    /// Adds up the selected keys.
    fn key_totals(&self, filter: &KeyFilter<'_>) -> Result<KeyTotals, StoreError>;

    /// The filter that a lane applies, if it has recorded one.
    fn routing(&self, destination: &str, lane: u32) -> Result<Option<DestinationFilter>, StoreError> {
        routing::filter(self.stored(), destination, lane)
    }

    /// The destination's unfinished change of filter, if any. See [`crate::routing::filter_change`].
    fn filter_change(
        &self,
        destination: &str,
        configured_filter: Option<&DestinationFilter>,
    ) -> Result<Option<FilterChange>, StoreError> {
        routing::filter_change(self.stored(), destination, configured_filter)
    }

    /// Whether one of the destination's lanes is stopped for lost data. See [`crate::loss::is_stopped`].
    fn has_lost_data(&self, destination: &str) -> Result<bool, StoreError> {
        crate::loss::is_stopped(self.stored(), &self.state_name(destination)?)
    }

    /// The positions that the destination had confirmed when an earlier epoch ended. See [`EpochCarryover::read`].
    fn carried_over(&self, destination: &str) -> Result<Option<EpochCarryover>, StoreError> {
        EpochCarryover::read(self.stored(), &self.state_name(destination)?)
    }

    /// The operators' decisions for a destination.
    fn decisions(&self, destination: &str) -> Result<OperatorDecisions, StoreError>;

    /// Whether an event is marked to be skipped.
    fn is_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError>;

    /// The open requests for lanes.
    fn lane_requests(&self) -> Result<Vec<HandoverRequest>, StoreError>;

    /// A dead letter without its body, and the size of its payload and headers in bytes.
    fn dead_summary(&self, dead_id: i64) -> Result<Option<(DeadSummary, i64)>, StoreError>;

    /// The topics of which the destination has delivered events.
    fn delivered_topics(&self, destination: &str) -> Result<Vec<String>, StoreError> {
        self.stored().delivered_topics(destination)
    }

    /// The newest `limit` entries, oldest first. `None` selects every destination or action.
    fn audit_entries(
        &self,
        destination: Option<&str>,
        action: Option<&str>,
        limit: u32,
    ) -> Result<Vec<AuditEntry>, StoreError>;

    /// The old and new names of the renames that were begun and not finished.
    fn unfinished_renames(&self) -> Result<Vec<(String, String)>, StoreError> {
        // Each has a setting whose name is this prefix followed by the old name, and whose value is the new name.
        let prefix = meta::renaming("");
        self.stored().settings_under(&prefix)
    }

    /// The name under which a destination keeps its own state. A rename does not change it.
    fn state_name(&self, destination: &str) -> Result<String, StoreError> {
        crate::lineage::state_name(self.stored(), destination)
    }

    /// The number of rows that [`super::IdentityAdmin::move_destination`] would move.
    fn count_state(&self, destination: &str) -> Result<usize, StoreError>;

    /// Visits the stored values of `field`, with repetitions, until `visit` breaks.
    fn each_value(
        &self,
        field: SelectorField,
        visit: &mut dyn FnMut(&str) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;
}

/// A blocked key, topic or single event of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedGroupInLane {
    /// The lane.
    pub lane: u32,
    /// The ordering group.
    pub line: OrderingGroup,
    /// Its state.
    pub row: BlockedGroup,
}

impl TryFrom<BlockedKey> for BlockedGroupInLane {
    type Error = StoreError;

    fn try_from(key: BlockedKey) -> Result<Self, StoreError> {
        let bad_column_error = |column| StoreError::BadState { table: "litepost_blocked", column };
        let row = BlockedGroup {
            first: key.first,
            waiting: key.events,
            state: BlockedState::parse(&key.state).ok_or_else(|| bad_column_error("state"))?,
            attempts: key.attempts.try_into().map_err(|_| bad_column_error("attempts"))?,
            error_code: key.error_code,
            error: key.error.as_deref().map(crate::stored_error::decode_event_error),
            blocked_at: key.blocked_at,
            next_attempt: key.next_attempt,
        };

        let kind = OrderingGroupKind::parse(&key.kind).ok_or_else(|| bad_column_error("line_kind"))?;
        Ok(Self { lane: key.lane, line: OrderingGroup { kind, name: key.name.into() }, row })
    }
}

/// Selects the blocked keys of a destination that match every field that is set.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyFilter<'a> {
    /// The destination.
    pub destination: &'a str,
    /// The lane.
    pub lane: Option<u32>,
    /// The kind and name of the ordering group.
    pub line: Option<(&'a str, &'a str)>,
    /// The state.
    pub state: Option<BlockedState>,
    /// The error code.
    pub error_code: Option<&'a str>,
    /// The first waiting event is after this position.
    pub after: Option<Seq>,
    /// The first waiting event is at or before this position.
    pub last: Option<Seq>,
    /// If true, only keys with waiting events. A held key may have none.
    pub has_events: bool,
}

impl<'a> KeyFilter<'a> {
    /// All blocked keys of a destination.
    pub fn of(destination: &'a str) -> Self {
        Self { destination, ..Self::default() }
    }

    /// Restricts the selection to one lane.
    #[must_use]
    pub fn in_lane(self, lane: u32) -> Self {
        Self { lane: Some(lane), ..self }
    }

    /// Restricts the selection to one ordering group.
    #[must_use]
    pub fn in_line(self, group: &'a OrderingGroup) -> Self {
        Self { line: Some((group.kind.as_str(), &group.name)), ..self }
    }

    /// Restricts the selection to one state.
    #[must_use]
    pub fn in_state(self, state: BlockedState) -> Self {
        Self { state: Some(state), ..self }
    }
}

/// Sums over blocked keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTotals {
    /// Their number.
    pub keys: usize,
    /// Their waiting events.
    pub events: i64,
    /// The lowest position at which one starts.
    pub first: Option<Seq>,
}

/// A value that an operator can select by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectorField {
    /// The destination of a cursor, an audit entry or a dead letter.
    Destination,
    /// The topic of a stored or pruned event.
    Topic,
    /// The key of a stored event.
    Key,
    /// The topic of a dead letter.
    DeadTopic,
    /// The key of a dead letter.
    DeadKey,
    /// The type of a dead letter.
    DeadType,
    /// The error code of a dead letter.
    DeadErrorCode,
}
