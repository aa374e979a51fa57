//! Reads from the relays' logs which webhook requests timed out.
//!
//! A relay that is short of CPU time can time out although the answer has arrived, and then reuse the connection. The receiver
//! cannot see that. Invariant: one timeout explains one repeat of its own event.

use std::collections::BTreeMap;

use serde_json::Value as Json;

/// The value of `RUST_LOG` for relays.
pub(crate) const LOG_FILTER: &str = "warn,litepost_timeouts=debug";

/// The number of timeouts, by event id.
#[derive(Debug, Default)]
pub(crate) struct TimeoutCounts(BTreeMap<String, usize>);

impl TimeoutCounts {
    /// Counts the webhook's timeouts in a relay's log, which has a JSON object on each line.
    pub(crate) fn read(&mut self, log: &[u8]) {
        let Self(counts_by_id) = self;
        for line in log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Json>(line).ok()) {
            if line["target"] == "litepost_timeouts"
                && line["destination"] == "torture.webhook"
                && let Some(id) = line["event_id"].as_str()
            {
                *counts_by_id.entry(id.to_owned()).or_default() += 1;
            }
        }
    }

    /// Uses up one timeout of the event. False if none is left.
    pub(crate) fn take(&mut self, event_id: &str) -> bool {
        let Self(counts_by_id) = self;
        let Some(count) = counts_by_id.get_mut(event_id).filter(|count| **count > 0) else { return false };
        *count -= 1;
        true
    }
}
