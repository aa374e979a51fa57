//! A relay's outboxes and their destinations.

use std::path::Path;
use std::sync::Arc;

use litepost_core::HintScope;
use litepost_engine::DestinationConfig;
use litepost_engine::settings::OnCopy;
use litepost_replicate::changes::CaptureDeclaration;
use litepost_store::lanes::{RetentionPolicy, StartPosition};

use super::StoredSettings;
use crate::recurring::RecurringEvent;
use crate::stores::OutboxLocation;

/// A relay's outboxes and their destinations.
#[derive(Clone, Default)]
pub struct RelayConfig {
    /// The outbox files.
    pub sources: Vec<SourceConfig>,
}

impl RelayConfig {
    /// The file descriptor limit that lets closed files keep an idle connection between turns. `None` if there are so
    /// few files that they need not take turns.
    #[doc(hidden)]
    #[must_use]
    pub fn descriptors_wanted(&self) -> Option<u64> {
        super::source::TurnLimits::descriptors_wanted(&self.sources)
    }
}

/// One outbox and where its events go.
#[derive(Clone)]
pub struct SourceConfig {
    /// The settings with which it is opened.
    pub outbox: OutboxConfig,
    /// The settings that can change while it is open.
    pub live: LiveSettings,
    /// Where its events go.
    pub destinations: Vec<DestinationConfig>,
}

impl SourceConfig {
    /// The filters of its destinations, as the relay gives them to the outbox.
    #[must_use]
    pub fn filters(&self) -> Arc<[litepost_store::routing::ConfiguredDestination]> {
        litepost_engine::filters_of(&self.destinations, self.outbox.may_be_missing)
    }

    /// For an outbox that was created while the relay ran: `start = "now"` then means its first event.
    pub fn begins_now(&mut self) {
        start_from_earliest(&mut self.destinations);
    }
}

/// Makes the destinations with `start = "now"` start at the first event, for an outbox that is newer than the relay.
pub(super) fn start_from_earliest(destinations: &mut [DestinationConfig]) {
    for destination in destinations.iter_mut().filter(|destination| destination.start == StartPosition::Now) {
        destination.start = StartPosition::Earliest;
    }
}

/// The settings with which an outbox is opened. A reload that changes one opens it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxConfig {
    /// Where it is.
    pub location: OutboxLocation,
    /// Whether the file may be missing for the time being: nothing has been written yet.
    pub may_be_missing: bool,
    /// Whether events are made durable before they are delivered. Switching it off lets a power cut undo an event that
    /// has been published.
    pub durable_reads: bool,
    /// The limit on undelivered events. Its trigger is installed when the relay opens the file. `None` leaves the file
    /// as it is.
    pub max_pending: Option<i64>,
    /// Whether the file's existing limit on undelivered events is removed.
    pub unlimited: bool,
    /// The retention of delivered events.
    pub retention: RetentionPolicy,
    /// The number of settled events that triggers an early round of pruning.
    pub cleanup_every: i64,
    /// The file's name among those of its pattern.
    pub tenant: Option<Arc<str>>,
    /// What the relay does if it is a copy.
    pub on_copy: OnCopy,
    /// Set if the file is closed while it is idle, however few files there are.
    pub sleep_ms: Option<i64>,
    /// The scope of the commands in its log lines. The relay sets it when it starts on the outbox.
    pub hint_scope: HintScope,
}

impl OutboxConfig {
    /// Whether the outbox may be closed while it is idle. The files of a `db_dir` hold sqloutbox's lock and share their
    /// `writer_class` process, and PostgreSQL has no file whose metadata would show a commit.
    pub(super) fn may_be_closed(&self) -> bool {
        let is_in_db_dir = self.may_be_missing;
        !is_in_db_dir && self.location.file().is_some()
    }

    /// The file, for the code that serves outboxes in SQLite.
    pub(crate) fn path(&self) -> &Path {
        self.location.file().expect("an outbox in PostgreSQL has a task of its own")
    }
}

/// The settings that a reload changes while the outbox stays open.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveSettings {
    /// The settings that the relay stores in the outbox.
    pub stored: StoredSettings,
    /// The tables whose changes become events. With `None`, the file keeps the triggers that it has.
    pub changes: Option<CaptureDeclaration>,
    /// The recurring events, including the disabled ones.
    pub recurring: Vec<RecurringEvent>,
}
