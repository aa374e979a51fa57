//! A summary of the events that are kept outside normal delivery.

use litepost_core::Millis;
use serde::Serialize;

use crate::{Snapshot, StoreError};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::AsideSummary as Summary;

/// What an outbox keeps outside normal delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct AsideSummary {
    /// Events stored outside the log, for any reason.
    pub events: i64,
    /// Events that no destination takes, by topic. They may still be in the log.
    pub unrouted: Vec<UnroutedTopic>,
    /// Scheduled events that were cancelled so far.
    pub cancelled: i64,
    /// Whether the outbox has format 1. Unrouted events then stop pruning and do not expire, and their count is a lower bound.
    pub needs_migration: bool,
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

/// Reads the summary.
pub fn summary(snapshot: &dyn Snapshot) -> Result<AsideSummary, StoreError> {
    let (events, keep_ms) = (snapshot.count_aside()?, snapshot.unrouted_retention()?);
    let unrouted = snapshot.unrouted_topics()?.into_iter().map(|found| UnroutedTopic {
        topic: found.topic,
        events: found.events,
        expires_at: found.since.and_then(|since| expiry(since, keep_ms)),
    });
    let cancelled = snapshot.count_cancelled()?;
    Ok(AsideSummary {
        events: events.unwrap_or(0),
        unrouted: unrouted.collect(),
        cancelled,
        needs_migration: events.is_none(),
    })
}

/// When an event that was found unrouted at `since` is deleted.
pub(crate) fn expiry(since: Millis, keep_ms: Option<i64>) -> Option<Millis> {
    keep_ms.map(|ms| Millis(since.0.saturating_add(ms)))
}
