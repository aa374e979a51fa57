//! What `litepost blocked` and `litepost dead list` share: a row for each event, followed by its payload and its error.

use std::collections::HashMap;
use std::sync::Arc;

use comfy_table::Table;
use litepost_relay::stores::OutboxLocation;
use litepost_store::browse::EventPreview;

use crate::output::{self, harmless};
use crate::places::OutboxSelection;

/// `max_attempts` by outbox and destination. It is empty without a configuration.
pub(crate) struct AttemptLimits {
    by_outbox: HashMap<OutboxLocation, HashMap<Arc<str>, u32>>,
}

impl AttemptLimits {
    /// Reads each destination's `max_attempts` from the configuration, if the arguments select one.
    pub(crate) fn of(selection: &OutboxSelection) -> Self {
        let limits_by_outbox = selection.outboxes().into_iter().map(|outbox| {
            let routes = outbox.routes.iter();
            let limits = routes
                .filter_map(|(destination, policy)| Some((Arc::clone(&destination.name), policy.retry.max_attempts?)));
            let limits = limits.collect();
            (outbox.location, limits)
        });
        Self { by_outbox: limits_by_outbox.collect() }
    }

    pub(crate) fn max_attempts(&self, location: &OutboxLocation, destination: &str) -> Option<u32> {
        self.by_outbox.get(location)?.get(destination).copied()
    }
}

/// A table whose rows are not wrapped, so that lines can follow each.
pub(crate) struct DetailTable {
    table: Table,
    details: Vec<String>,
}

impl DetailTable {
    pub(crate) fn new<const N: usize>(headings: [&str; N]) -> Self {
        Self { table: output::unwrapped_table(headings), details: Vec::new() }
    }

    /// Adds a row for an event, and the lines with its payload and last attempt. An empty cell is shown as `-`.
    pub(crate) fn add_event(&mut self, event_name: &str, cells: &[&str], preview: &EventPreview, error: Option<&str>) {
        self.table.add_row(
            std::iter::once(harmless(event_name))
                .chain(cells.iter().map(|text| output::cell(text)))
                .collect::<Vec<_>>(),
        );

        let error = error.map_or_default(|error| format!(": {}", harmless(error)));
        self.details.push(format!("  payload: {}\n  {}{error}", harmless(&preview.payload_start), preview.attempt()));
    }

    /// The table as text, with each row followed by its details.
    pub(crate) fn render(&self) -> String {
        let table = output::trimmed(&self.table);
        let mut rows = table.lines();
        let headings = rows.next();
        let event_lines = rows.zip(&self.details).flat_map(|(row, details)| [row, details]);
        headings.into_iter().chain(event_lines).collect::<Vec<_>>().join("\n")
    }
}

/// The JSON of a row, with its preview and its outbox.
pub(crate) fn row_to_json(
    row: &impl serde::Serialize,
    preview: &EventPreview,
    location: &OutboxLocation,
) -> serde_json::Value {
    let mut document = serde_json::json!(row);
    document["payload_start"] = preview.payload_start.as_str().into();
    document["max_attempts"] = preview.max_attempts.into();
    document["database"] = location.to_string().into();
    document
}
