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
    pub(crate) fn read(&mut self, log: &[u8]) {
        for line in log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Json>(line).ok()) {
            if line["target"] == "litepost_timeouts"
                && line["destination"] == "torture.webhook"
                && let Some(id) = line["event_id"].as_str()
            {
                *self.0.entry(id.to_owned()).or_default() += 1;
            }
        }
    }

    /// Uses up one timeout of the event, if any is left.
    pub(crate) fn take(&mut self, id: &str) -> bool {
        self.0.get_mut(id).filter(|left| **left > 0).map(|left| *left -= 1).is_some()
    }
}
