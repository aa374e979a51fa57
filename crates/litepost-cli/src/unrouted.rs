//! Reports events that are set aside or that no destination takes.
//!
//! Called by `litepost status` and `litepost doctor`. Invariant: opens files read-only.

use std::collections::BTreeMap;

use litepost_core::{Hint, Millis, hint};
use litepost_store::aside::{self, AsideSummary, UnroutedTopic};
use litepost_store::lanes::DestinationFilter;
use litepost_store::routing::FilterChange;
use litepost_store::{Snapshot, StoreError};
use serde::Serialize;

use crate::failure::CommandError;
use crate::store::ReadOnlyStore;
use crate::{clock, output};

/// Topics named in one sentence.
const MAX_LISTED_TOPICS: usize = 10;

#[derive(Debug, Serialize)]
pub(crate) struct FileAsideSummary {
    pub(crate) database: String,
    #[serde(flatten)]
    pub(crate) summary: AsideSummary,
    /// See [`describe_unrouted`].
    #[serde(skip)]
    pub(crate) unrouted: Vec<(Hint, Hint)>,
}

/// Summarises the file's events that are set aside, unrouted or cancelled. `None` if it has none, or has no outbox
/// tables yet. An error names the file.
pub(crate) fn read_summary(
    file: &ReadOnlyStore,
    configured_filters: &[DestinationFilter],
) -> Result<Option<FileAsideSummary>, CommandError> {
    let result = file.read(|snapshot| {
        let summary = aside::summary(snapshot)?;
        let unrouted = describe_unrouted(snapshot, &summary, configured_filters)?;
        Ok(FileAsideSummary { database: file.location.to_string(), summary, unrouted })
    });
    match result {
        Ok(aside) => Ok(Some(aside).filter(|aside| !aside.summary.is_empty())),
        Err(error) if error.is_not_migrated() => Ok(None),
        Err(error) => Err(file.failure(error)),
    }
}

/// Describes the unrouted events in up to two groups, each with its next step. The topics that `configured_filters`
/// will route come first.
pub(crate) fn describe_unrouted(
    snapshot: &dyn Snapshot,
    summary: &AsideSummary,
    configured_filters: &[DestinationFilter],
) -> Result<Vec<(Hint, Hint)>, StoreError> {
    if summary.unrouted.is_empty() {
        return Ok(Vec::new());
    }

    // The topics of new destinations, and of those whose unfinished filter change may give them more events.
    let cursors = snapshot.cursors()?;
    let mut upcoming_topic_filters = Vec::new();
    for filter in configured_filters {
        let is_new = cursors.iter().all(|lane| lane.destination != filter.destination);
        if is_new || snapshot.filter_change(&filter.destination, Some(filter))? == Some(FilterChange::MayGain) {
            upcoming_topic_filters.push(&filter.topics);
        }
    }
    let (configured_topics, unconfigured_topics): (Vec<_>, Vec<_>) = summary
        .unrouted
        .iter()
        .partition(|unrouted| upcoming_topic_filters.iter().any(|topics| topics.matches(&unrouted.topic)));

    let next_steps = [
        hint!(
            "the configuration has these topics, but the change is not applied yet; resolve any problem of their destination, and start the relay or run `litepost reload`"
        ),
        hint!(
            "add the topics to a destination to deliver them (a SQL destination takes only statements unless it sets events_table, and none gets events from before its start), or set retain_unrouted = \"0s\" to drop them"
        ),
    ];

    let bytes_by_topic = snapshot.unrouted_bytes()?;
    let groups =
        [configured_topics, unconfigured_topics].into_iter().zip(next_steps).filter(|(topics, _)| !topics.is_empty());
    Ok(groups.map(|(topics, next_step)| (describe_topics(&topics, &bytes_by_topic), next_step)).collect())
}

/// One sentence with the number of unrouted events, their topics, their size, and how long they are kept.
fn describe_topics(unrouted: &[&UnroutedTopic], bytes_by_topic: &BTreeMap<String, i64>) -> Hint {
    let listed_topics = unrouted.iter().take(MAX_LISTED_TOPICS);
    let mut topics: Vec<Hint> =
        listed_topics.map(|topic| hint!("{} ({})", output::harmless(&topic.topic), topic.events)).collect();
    if unrouted.len() > MAX_LISTED_TOPICS {
        topics.push(hint!("and {} more, which `litepost status --json` lists", unrouted.len() - MAX_LISTED_TOPICS));
    }

    let retention_clause = match unrouted.iter().filter_map(|topic| topic.expires_at).min() {
        Some(Millis(expiry_ms)) => {
            format!("the first is deleted in {}", output::age(expiry_ms.saturating_sub(clock::wall_ms()).max(0)))
        }
        None => "they are kept without a time limit".to_owned(),
    };

    let event_count: i64 = unrouted.iter().map(|topic| topic.events).sum();
    let size = output::size(unrouted.iter().filter_map(|topic| bytes_by_topic.get(&topic.topic)).sum::<i64>());
    hint!(
        "no destination takes {}: {}; {size} in all, and {retention_clause}",
        output::count(event_count, "event"),
        Hint::join(topics, ", ")
    )
}
