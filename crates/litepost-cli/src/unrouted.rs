//! Reports events that are set aside or that no destination takes.
//!
//! Called by `litepost status` and `litepost doctor`. Invariant: opens files read-only.

use litepost_store::aside::{self, AsideSummary, UnroutedTopic};
use litepost_store::lanes::DestinationFilter;
use litepost_store::routing::FilterChange;
use litepost_store::{Snapshot, StoreError};
use serde::Serialize;

use crate::failure::CommandError;
use crate::store::ReadOnlyStore;
use crate::{clock, output};

/// Topics named in one sentence.
const TOPICS_MAX: usize = 10;

#[derive(Debug, Serialize)]
pub(crate) struct FileAsideSummary {
    pub(crate) database: String,
    #[serde(flatten)]
    pub(crate) summary: AsideSummary,
    /// See [`describe`].
    #[serde(skip)]
    pub(crate) unrouted: Vec<(String, &'static str)>,
}

/// The file's events that are set aside, unrouted or cancelled, if it has any.
pub(crate) fn read_summary(
    file: &ReadOnlyStore,
    configured: &[DestinationFilter],
) -> Result<Option<FileAsideSummary>, CommandError> {
    let read = file.read(|snapshot| {
        let summary = aside::summary(snapshot)?;
        let unrouted = describe(snapshot, &summary, configured)?;
        Ok(FileAsideSummary { database: file.location.to_string(), summary, unrouted })
    });
    match read {
        Ok(aside) => Ok(Some(aside).filter(|aside| !aside.summary.is_empty())),
        Err(StoreError::NotMigrated) => Ok(None),
        Err(error) => Err(file.failure(error)),
    }
}

/// Describes the unrouted events, each group with its next step. Those that `configured` will route come first.
pub(crate) fn describe(
    snapshot: &dyn Snapshot,
    summary: &AsideSummary,
    configured: &[DestinationFilter],
) -> Result<Vec<(String, &'static str)>, StoreError> {
    if summary.unrouted.is_empty() {
        return Ok(Vec::new());
    }
    let (cursors, mut changing) = (snapshot.cursors()?, Vec::new());
    for routing in configured {
        let is_new = cursors.iter().all(|lane| lane.destination != routing.destination);
        if is_new || snapshot.filter_change(&routing.destination, Some(routing))? == Some(FilterChange::MayGain) {
            changing.push(&routing.topics);
        }
    }
    let (waiting, others): (Vec<_>, Vec<_>) =
        summary.unrouted.iter().partition(|found| changing.iter().any(|topics| topics.matches(&found.topic)));
    let steps = if summary.needs_migration {
        [
            "the configuration has these topics; run `litepost migrate`, then start the relay or run `litepost reload`",
            "run `litepost migrate` and add the topics to a destination, or set retain_unrouted = \"0s\" to drop them",
        ]
    } else {
        [
            "the configuration has these topics, but the change is not applied yet; resolve any problem of their destination, and start the relay or run `litepost reload`",
            "add the topics to a destination to deliver them (a SQL destination takes only statements unless it sets events_table, and none gets events from before its start), or set retain_unrouted = \"0s\" to drop them",
        ]
    };
    let groups = [waiting, others].into_iter().zip(steps).filter(|(topics, _)| !topics.is_empty());
    Ok(groups.map(|(topics, step)| (sentence(&topics, summary.needs_migration), step)).collect())
}

fn sentence(unrouted: &[&UnroutedTopic], needs_migration: bool) -> String {
    let named = unrouted.iter().take(TOPICS_MAX);
    let mut topics: Vec<String> =
        named.map(|topic| format!("{} ({})", output::harmless(&topic.topic), topic.events)).collect();
    if unrouted.len() > TOPICS_MAX {
        topics.push(format!("and {} more", unrouted.len() - TOPICS_MAX));
    }
    let kept = match unrouted.iter().filter_map(|topic| topic.expires_at).min() {
        _ if needs_migration => "they stop pruning in a format 1 file".to_owned(),
        Some(at) => format!("the first is deleted in {}", output::age(at.0.saturating_sub(clock::wall_ms()).max(0))),
        None => "they are kept without a time limit".to_owned(),
    };
    let events: i64 = unrouted.iter().map(|topic| topic.events).sum();
    format!("no destination takes {}: {}; {kept}", output::count(events, "event"), topics.join(", "))
}
