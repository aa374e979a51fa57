//! Tells how many older events a changed configuration will send to each sink, before a relay applies it.

use std::collections::BTreeMap;
use std::path::Path;

use litepost_core::hint;
use litepost_relay::config::OnCopy;
use litepost_relay::config::{Config, ConfigProblem, OutboxFile};
use litepost_store::lanes::StartPosition;
use litepost_store::routing::{older_events, would_continue};
use serde::Serialize;

use crate::output;

/// The older events of one sink, in all of its outboxes.
#[derive(Serialize)]
pub(crate) struct OlderEventTotals {
    pub(crate) destination: String,
    events: u64,
    #[serde(skip)]
    is_new: bool,
    /// Whether it takes a topic from another sink under `start = "now"`, which leaves out that sink's pending events.
    #[serde(skip)]
    should_continue: bool,
}

/// Counts the older events, which some lane has already passed, that each new or changed sink would receive. Outboxes
/// in PostgreSQL are read only if `may_connect`. Callers report an outbox that cannot be read.
pub(crate) fn count_older_events(config: &Config, may_connect: bool) -> Vec<OlderEventTotals> {
    let mut totals_by_sink = BTreeMap::<String, OlderEventTotals>::new();
    let is_readable = |file: &OutboxFile| file.location.file().map_or(may_connect, Path::exists);
    // The destinations of a copy that becomes independent get no older event.
    let is_detaching = |file: &OutboxFile| {
        config.apps.iter().any(|app| app.name == file.app && app.on_copy == OnCopy::New)
            && file.location.store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false)
    };

    // Each source is one outbox with its destinations, as a relay would run it.
    for source in config.relay_for(&|file| is_readable(file) && !is_detaching(file)).sources {
        let store = source.outbox.location.store();
        let filters = source.filters();
        let Ok(state) = store.stored_state() else { continue };

        let every_sink = |_: &_| true;
        for sink_count in older_events(&*state, &filters, &every_sink).unwrap_or_default() {
            let totals =
                totals_by_sink.entry(sink_count.destination).or_insert_with_key(|name| OlderEventTotals::empty(name));
            totals.events += sink_count.events;
            totals.is_new |= sink_count.is_new;
        }

        // New sinks that take a topic from another sink. With `start = "now"`, they would lose its pending events.
        let possible_successors = would_continue(&*state, &filters).unwrap_or_default();
        for sink in
            source.destinations.iter().filter(|sink| possible_successors.iter().any(|name| **name == *sink.name))
        {
            if sink.start == StartPosition::Now {
                totals_by_sink
                    .entry(sink.name.to_string())
                    .or_insert_with_key(|name| OlderEventTotals::empty(name))
                    .should_continue = true;
            }
        }
    }
    totals_by_sink.into_values().collect()
}

impl OlderEventTotals {
    fn empty(destination: &str) -> Self {
        Self { destination: destination.to_owned(), events: 0, is_new: false, should_continue: false }
    }

    pub(crate) fn has_events(&self) -> bool {
        self.events > 0
    }

    /// The warning about this sink's older events, or about its taking a topic under `start = "now"`.
    pub(crate) fn warning(&self) -> ConfigProblem {
        let Self { destination, events, is_new, should_continue } = self;
        // The destination `APP.NAME` is configured under the key `app.APP.sink.NAME`.
        let key = format!("app.{}", destination.replacen('.', ".sink.", 1));
        let events = output::count(*events, "older event");

        if *should_continue {
            let message = format!("{destination} is a new destination that takes a topic from another sink");
            return ConfigProblem::warning(key, message).hint(
                "remove start = \"now\" before a relay reads this configuration; it then gets the pending and scheduled \
                 events, and no finished ones",
            );
        }

        if !is_new {
            return ConfigProblem::warning(
                key,
                format!("{destination} will receive {events} under its changed filter"),
            );
        }
        ConfigProblem::warning(key, format!("{destination} is a new destination and will receive {events}")).hint(
            hint!("do nothing if it should get them; otherwise set start = \"now\" or run `litepost rename OLD NEW` before a \
             relay reads this configuration"),
        )
    }
}
