//! A summary of the events that are kept outside normal delivery.

use litepost_core::Millis;
use serde::Serialize;

use crate::{Snapshot, StoreError};

/// Counts of the events that an outbox keeps outside normal delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct AsideSummary {
    /// Events stored outside the log, for any reason.
    pub events: i64,
    /// Events that no destination takes, by topic. They may still be in the log.
    pub unrouted: Vec<UnroutedTopic>,
    /// Scheduled events that were cancelled so far.
    pub cancelled: i64,
    /// Always false, because an older format is refused. The JSON output keeps its fields.
    needs_migration: bool,
}

/// The unrouted events of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct UnroutedTopic {
    /// The topic.
    pub topic: String,
    /// The number of events.
    pub events: i64,
    /// When the first of them is deleted, in milliseconds since the Unix epoch; `None` for never.
    pub expires_at: Option<Millis>,
}

impl AsideSummary {
    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events == 0 && self.cancelled == 0 && self.unrouted.is_empty()
    }

    /// The number of events that no destination takes.
    #[must_use]
    pub fn unrouted_events(&self) -> i64 {
        self.unrouted.iter().map(|topic| topic.events).sum()
    }
}

/// Counts the events that are set aside, unrouted or cancelled.
pub fn summary(snapshot: &dyn Snapshot) -> Result<AsideSummary, StoreError> {
    let aside_count = snapshot.count_aside()?;
    let retention_ms = snapshot.unrouted_retention()?;
    let unrouted_topics = snapshot.unrouted_topics()?.into_iter().map(|topic_count| UnroutedTopic {
        topic: topic_count.topic,
        events: topic_count.events,
        expires_at: topic_count.since.and_then(|unrouted_since| unrouted_expiry_time(unrouted_since, retention_ms)),
    });
    let cancelled_count = snapshot.count_cancelled()?;

    Ok(AsideSummary {
        events: aside_count,
        unrouted: unrouted_topics.collect(),
        cancelled: cancelled_count,
        needs_migration: false,
    })
}

/// The time at which an unrouted event is deleted; `None` if unrouted events are kept for ever.
pub(crate) fn unrouted_expiry_time(unrouted_since: Millis, retention_ms: Option<i64>) -> Option<Millis> {
    retention_ms.map(|retention_ms| Millis(unrouted_since.0.saturating_add(retention_ms)))
}
