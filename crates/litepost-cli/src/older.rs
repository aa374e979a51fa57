//! Tells how many older events a changed configuration will send to each sink, before a relay applies it.

use std::collections::BTreeMap;
use std::path::Path;

use litepost_relay::config::OnCopy;
use litepost_relay::config::{Config, ConfigProblem, OutboxFile, SuccessionPolicy};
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
    /// Whether it takes a topic from another sink, and its `start` was probably not chosen for that.
    #[serde(skip)]
    should_continue: bool,
}

/// Reads the outboxes of `config`; those in PostgreSQL only if `connects`. Callers report one that cannot be read.
pub(crate) fn count(config: &Config, connects: bool) -> Vec<OlderEventTotals> {
    let mut all = BTreeMap::<String, OlderEventTotals>::new();
    let is_readable = |file: &OutboxFile| file.location().file().map_or(connects, Path::exists);
    // The destinations of a copy that becomes independent get no older event.
    let is_detaching = |file: &OutboxFile| {
        config.apps.iter().any(|app| app.name == file.app && app.on_copy == OnCopy::New)
            && file.location().store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false)
    };
    for source in config.relay_for(&|file| is_readable(file) && !is_detaching(file)).sources {
        let (outbox, filters) = (source.location().store(), source.filters());
        let Ok(state) = outbox.stored_state() else { continue };
        for one in older_events(&*state, &filters, &|_| true).unwrap_or_default() {
            let older = all.entry(one.destination).or_insert_with_key(|name| OlderEventTotals::none(name));
            older.events += one.events;
            older.is_new |= one.is_new;
        }
        let heirs = would_continue(&*state, &filters).unwrap_or_default();
        for sink in source.destinations.iter().filter(|sink| heirs.iter().any(|name| **name == *sink.name)) {
            if sink.start == StartPosition::Now
                || sink.factory.extra_settings().succession == Some(SuccessionPolicy::Unspecified)
            {
                all.entry(sink.name.to_string())
                    .or_insert_with_key(|name| OlderEventTotals::none(name))
                    .should_continue = true;
            }
        }
    }
    all.into_values().collect()
}

impl OlderEventTotals {
    fn none(destination: &str) -> Self {
        Self { destination: destination.to_owned(), events: 0, is_new: false, should_continue: false }
    }

    pub(crate) fn has_events(&self) -> bool {
        self.events > 0
    }

    pub(crate) fn warning(&self) -> ConfigProblem {
        let Self { destination, events, is_new, should_continue } = self;
        let key = format!("app.{}", destination.replacen('.', ".sink.", 1));
        let events = output::count(*events, "older event");
        if *should_continue {
            let app = destination.split('.').next().unwrap_or_default();
            let repeats = if self.has_events() { format!(", and will receive {events}") } else { String::new() };
            let message = format!("{destination} is a new destination that takes a topic from another sink{repeats}");
            return ConfigProblem::warning(key, message).hint(format!(
                "set start = \"continue\" in [app.{app}], and no other start in the sink, before a relay reads this \
                 configuration; it then gets the pending and scheduled events, and no finished ones"
            ));
        }
        if !is_new {
            return ConfigProblem::warning(
                key,
                format!("{destination} will receive {events} under its changed filter"),
            );
        }
        ConfigProblem::warning(key, format!("{destination} is a new destination and will receive {events}")).hint(
            "to avoid that, set start = \"now\" or run `litepost rename OLD NEW` before a relay reads this configuration",
        )
    }
}
