//! A relay's outboxes and their destinations.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::lanes::{RetentionPolicy, StartPosition};
use litepost_engine::DestinationConfig;
use litepost_engine::extra::{ExtraSettings, OnCopy};
use litepost_replicate::changes::CaptureDeclaration;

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

/// One outbox file and where its events go.
#[derive(Clone)]
pub struct SourceConfig {
    /// The database: a SQLite file, or the name that a [`crate::config::Config`] gave an outbox in PostgreSQL.
    pub path: PathBuf,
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
    /// Where its events go.
    pub destinations: Vec<DestinationConfig>,
}

impl SourceConfig {
    #[doc(hidden)]
    #[must_use]
    pub fn location(&self) -> OutboxLocation {
        OutboxLocation::of(&self.path)
    }

    /// The filters of its destinations, as the relay gives them to the outbox.
    #[doc(hidden)]
    #[must_use]
    pub fn filters(&self) -> Arc<[litepost_store::routing::ConfiguredDestination]> {
        litepost_engine::filters_of(&self.destinations, self.may_be_missing)
    }

    /// Its recurring events, including the disabled ones.
    #[doc(hidden)]
    #[must_use]
    pub fn recurring(&self) -> Vec<RecurringEvent> {
        self.extra_outbox_settings().live.recurring
    }

    /// The settings of the outbox that this struct has no field for. They are attached to its destinations' factories.
    fn extra_outbox_settings(&self) -> ExtraOutboxSettings {
        let attached_settings =
            |destination: &DestinationConfig| destination.factory.extra_settings().outbox?.downcast_ref().cloned();
        self.destinations.iter().find_map(attached_settings).unwrap_or_default()
    }

    /// For an outbox that was created while the relay ran: `start = "now"` then means its first event.
    pub fn begins_now(&mut self) {
        start_from_earliest(&mut self.destinations);
    }

    /// Whether the outbox may be closed while it is idle. The files of a `db_dir` hold sqloutbox's lock and share their
    /// `writer_class` process, and PostgreSQL has no file whose metadata would show a commit.
    pub(super) fn may_be_closed(&self) -> bool {
        let is_in_db_dir = self.may_be_missing;
        !is_in_db_dir && self.location().file().is_some()
    }

    /// Separates the settings of the outbox from its destinations.
    pub(super) fn unpack(self) -> UnpackedSourceConfig {
        let ExtraOutboxSettings { on_copy, sleep_ms, live } = self.extra_outbox_settings();
        // The tenant is the name of a file that a `database` pattern has matched. All its destinations carry it.
        let tenant = self.destinations.first().and_then(|destination| destination.factory.extra_settings().tenant);
        let may_be_closed = self.may_be_closed();

        let Self {
            path,
            may_be_missing,
            durable_reads,
            max_pending,
            unlimited,
            retention,
            cleanup_every,
            destinations,
        } = self;
        let outbox = OutboxConfig {
            path,
            may_be_missing,
            may_be_closed,
            durable_reads,
            max_pending,
            unlimited,
            retention,
            cleanup_every,
            tenant,
            on_copy,
            // To sleep is to close the outbox while it is idle.
            sleep_ms: sleep_ms.filter(|_| may_be_closed),
        };

        UnpackedSourceConfig { outbox, live, destinations }
    }
}

/// Makes the destinations with `start = "now"` start at the first event, for an outbox that is newer than the relay.
pub(super) fn start_from_earliest(destinations: &mut [DestinationConfig]) {
    for destination in destinations.iter_mut().filter(|destination| destination.start == StartPosition::Now) {
        destination.start = StartPosition::Earliest;
    }
}

/// The settings of an outbox for which the released [`SourceConfig`] has no field. Its destinations carry them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ExtraOutboxSettings {
    pub(crate) on_copy: OnCopy,
    pub(crate) sleep_ms: Option<i64>,
    pub(crate) live: LiveSettings,
}

impl ExtraOutboxSettings {
    /// Attaches these settings to each destination's factory, unless they are the defaults.
    pub(crate) fn attach(self, destinations: &mut [DestinationConfig]) {
        if self == Self::default() {
            return;
        }

        let settings = Arc::new(self);
        for DestinationConfig { factory, .. } in destinations {
            *factory = ExtraSettings::attach(Arc::clone(factory), |extra| extra.outbox = Some(settings.clone()));
        }
    }
}

/// A [`SourceConfig`] as a running relay uses it.
#[derive(Clone)]
pub(super) struct UnpackedSourceConfig {
    pub(super) outbox: OutboxConfig,
    pub(super) live: LiveSettings,
    pub(super) destinations: Vec<DestinationConfig>,
}

/// The settings with which an outbox is opened. A reload that changes one opens it again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub(crate) struct OutboxConfig {
    pub(crate) path: PathBuf,
    pub(super) may_be_missing: bool,
    pub(super) may_be_closed: bool,
    pub(super) durable_reads: bool,
    pub(super) max_pending: Option<i64>,
    pub(super) unlimited: bool,
    pub(super) retention: RetentionPolicy,
    pub(super) cleanup_every: i64,
    /// The file's name among those of its pattern.
    pub(crate) tenant: Option<Arc<str>>,
    pub(super) on_copy: OnCopy,
    /// Set if the file is closed while it is idle, however few files there are.
    pub(super) sleep_ms: Option<i64>,
}

impl OutboxConfig {
    pub(super) fn location(&self) -> OutboxLocation {
        OutboxLocation::of(&self.path)
    }
}

/// The settings that a reload changes while the outbox stays open.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LiveSettings {
    pub(crate) stored: StoredSettings,
    pub(crate) changes: Option<CaptureDeclaration>,
    pub(crate) recurring: Vec<RecurringEvent>,
}
