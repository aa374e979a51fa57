//! Reports events that are set aside or that no destination takes.
//!
//! Called by `litepost status` and `litepost doctor`. Invariant: opens files read-only.

use litepost_relay::stores::Location;
use litepost_store::StoreError;
use litepost_store::aside::{self, Summary};
use serde::Serialize;

use crate::failure::Failure;
use crate::{clock, output};

/// Topics named in one sentence.
const TOPICS_MAX: usize = 10;

/// The summary of one file.
#[derive(Debug, Serialize)]
pub(crate) struct SetAside {
    pub(crate) database: String,
    #[serde(flatten)]
    pub(crate) summary: Summary,
}

/// Those of `files` that have events set aside, unrouted or cancelled.
pub(crate) fn look(files: &[Location]) -> Result<Vec<SetAside>, Failure> {
    let mut found = Vec::new();
    for location in files.iter().filter(|location| location.exists()) {
        let summary = match location.store().read(aside::summary) {
            Err(StoreError::NotMigrated) => continue,
            read => read.map_err(|error| Failure::from(error).about(location))?,
        };
        if !summary.is_empty() {
            found.push(SetAside { database: location.to_string(), summary });
        }
    }
    Ok(found)
}

/// Describes the unrouted events and what to do about them; `None` if there are none.
pub(crate) fn describe(summary: &Summary) -> Option<(String, &'static str)> {
    let named = summary.unrouted.iter().take(TOPICS_MAX);
    let mut topics: Vec<String> =
        named.map(|topic| format!("{} ({})", output::harmless(&topic.topic), topic.events)).collect();
    if summary.unrouted.len() > TOPICS_MAX {
        topics.push(format!("and {} more", summary.unrouted.len() - TOPICS_MAX));
    }
    let kept = match summary.unrouted.iter().filter_map(|topic| topic.expires_at).min() {
        _ if topics.is_empty() => return None,
        _ if summary.needs_migration => "they stop pruning in a format 1 file".to_owned(),
        Some(at) => format!("the first is deleted in {}", output::age(at.0.saturating_sub(clock::wall_ms()).max(0))),
        None => "they are kept without a time limit".to_owned(),
    };
    let hint = if summary.needs_migration {
        "run `litepost migrate` and add the topics to a destination, or set retain_unrouted = \"0s\" to drop them"
    } else {
        "add the topics to a destination to deliver them (a SQL destination takes only statements unless it sets events_table), or set retain_unrouted = \"0s\" to drop them"
    };
    Some((
        format!(
            "no destination takes {}: {}; {kept}",
            output::count(summary.unrouted_events(), "event"),
            topics.join(", ")
        ),
        hint,
    ))
}
