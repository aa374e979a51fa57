//! Tells how many older events a changed configuration will send to each sink, before a relay applies it.

use std::collections::BTreeMap;
use std::path::Path;

use litepost_relay::config::{Config, OutboxFile, Problem};
use litepost_store::routing::older_events;
use serde::Serialize;

use crate::output;

/// The older events of one sink, in all of its outboxes.
#[derive(Serialize)]
pub(crate) struct Older {
    pub(crate) destination: String,
    events: u64,
    #[serde(skip)]
    is_new: bool,
}

/// Reads the outboxes of `config`; those in PostgreSQL only if `connects`. Callers report one that cannot be read.
pub(crate) fn count(config: &Config, connects: bool) -> Vec<Older> {
    let mut all = BTreeMap::new();
    let is_readable = |file: &OutboxFile| file.location().file().map_or(connects, Path::exists);
    for source in config.relay_for(&is_readable).sources {
        let outbox = source.location();
        let found = outbox.store().route_state().and_then(|state| older_events(&*state, &source.filters(), &|_| true));
        for one in found.unwrap_or_default() {
            let (events, is_new) = all.entry(one.destination).or_insert((0, false));
            *events += one.events;
            *is_new |= one.is_new;
        }
    }
    all.into_iter().map(|(destination, (events, is_new))| Older { destination, events, is_new }).collect()
}

impl Older {
    pub(crate) fn warning(&self) -> Problem {
        let Self { destination, events, is_new } = self;
        let key = format!("app.{}", destination.replacen('.', ".sink.", 1));
        let events = output::count(*events, "older event");
        if !is_new {
            return Problem::warning(key, format!("{destination} will receive {events} under its changed filter"));
        }
        Problem::warning(key, format!("{destination} is a new destination and will receive {events}")).hint(
            "to avoid that, set start = \"now\" or run `litepost rename OLD NEW` before a relay reads this configuration",
        )
    }
}
