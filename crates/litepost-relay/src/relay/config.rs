//! What a relay delivers.

use std::path::PathBuf;

use litepost::lanes::{Retention, Start};
use litepost_engine::DestinationConfig;

use super::OutboxSettings;
use crate::stores::Location;

/// What a relay delivers.
#[derive(Clone, Default)]
pub struct RelayConfig {
    /// The outbox files.
    pub sources: Vec<SourceConfig>,
}

impl RelayConfig {
    /// The limit on descriptors that lets its files stay warm between turns; `None` if they take no turns.
    #[doc(hidden)]
    #[must_use]
    pub fn descriptors_wanted(&self) -> Option<u64> {
        super::source::Turns::descriptors_wanted(&self.sources)
    }
}

/// One outbox file and where its events go.
#[derive(Clone)]
pub struct SourceConfig {
    /// The database: a SQLite file, or the name that a [`crate::config::Config`] gave an outbox in PostgreSQL.
    pub path: PathBuf,
    /// Whether the file may be missing for the time being: nothing has been written yet.
    pub may_be_missing: bool,
    /// Whether what was read is made durable before it is delivered. Switching it off lets a power cut undo an event
    /// that has been published.
    pub durable_reads: bool,
    /// Most undelivered events; the guard is put into the file when the relay opens it. `None` leaves the file as it is.
    pub max_pending: Option<i64>,
    /// Whether a limit that the file has is taken away.
    pub unlimited: bool,
    /// What is kept although it is delivered.
    pub retention: Retention,
    /// Events settled after which a round of pruning is due before its time.
    pub cleanup_every: i64,
    /// Where its events go.
    pub destinations: Vec<DestinationConfig>,
}

impl SourceConfig {
    #[doc(hidden)]
    #[must_use]
    pub fn location(&self) -> Location {
        Location::of(&self.path)
    }

    /// The filters of its destinations, as the relay gives them to the outbox.
    #[doc(hidden)]
    #[must_use]
    pub fn filters(&self) -> std::sync::Arc<[litepost_store::routing::Configured]> {
        litepost_engine::filters_of(&self.destinations, self.may_be_missing)
    }

    /// For a file that came while the relay was running: "from now on" is meant of the moment when that was started.
    pub fn begins_now(&mut self) {
        for destination in self.destinations.iter_mut().filter(|destination| destination.start == Start::Now) {
            destination.start = Start::Earliest;
        }
    }

    /// Whether it may be closed while it is idle. The files of a `db_dir` hold sqloutbox's lock and share their `writer_class`
    /// process, and a server has no file whose metadata would show a commit.
    pub(super) fn may_be_closed(&self) -> bool {
        !self.may_be_missing && self.location().file().is_some()
    }

    /// Set if the file is closed while it is idle, however few files there are.
    pub(super) fn sleep_ms(&self) -> Option<i64> {
        OutboxSettings::of(&self.destinations)?.sleep_ms.filter(|_| self.may_be_closed())
    }

    pub(super) fn recurring(&self) -> Vec<crate::recurring::Recurring> {
        OutboxSettings::of(&self.destinations).map(|settings| settings.recurring).unwrap_or_default()
    }

    /// The file's name among those of its pattern.
    pub(crate) fn tenant(&self) -> Option<std::sync::Arc<str>> {
        self.destinations.first()?.factory.extra_settings().tenant
    }

    /// Whether the file itself is treated the same way, whatever its destinations.
    pub(super) fn is_same_file(&self, other: &Self) -> bool {
        let all = |s: &Self| {
            format!(
                "{:?}",
                (&s.path, s.may_be_missing, s.durable_reads, s.max_pending, s.unlimited, s.retention, s.cleanup_every)
            )
        };
        let hidden = |s: &Self| (s.on_copy(), s.sleep_ms());
        self.tenant() == other.tenant() && hidden(self) == hidden(other) && all(self) == all(other)
    }
}
