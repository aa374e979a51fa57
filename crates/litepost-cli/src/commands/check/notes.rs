//! Points out settings that are valid and often intended, but may surprise. A note is no warning, and changes no exit status.

use std::collections::{BTreeMap, BTreeSet};

use litepost_relay::config::Config;

pub(super) fn all(config: &Config) -> Vec<String> {
    retention(config).into_iter().chain(keyless_events(config)).collect()
}

fn keyless_events(config: &Config) -> impl Iterator<Item = String> {
    let destinations = config.apps.iter().flat_map(|app| &app.destinations);
    destinations.filter(|sink| sink.policy.lanes > 1 && sink.factory.extra_settings().is_keyed).map(|sink| {
        format!(
            "{}: events without a key stay in one lane per topic; if no event needs order, ordering = \"none\" spreads them \
             over all lanes",
            sink.name
        )
    })
}

/// The SQL destinations of each app that could not be filled again after a restore, because the outbox keeps no delivered events.
fn retention(config: &Config) -> Vec<String> {
    let mut names = BTreeMap::<String, BTreeSet<String>>::new();
    for file in config.files().iter().filter(|file| file.policy.retain_ms == Some(0) && file.policy.retain_rows == 0) {
        let routes = file.routes.iter().map(|(destination, _)| destination);
        for destination in routes.filter(|destination| destination.kind.statements && destination.factory.remembers()) {
            names.entry(file.app.clone()).or_default().insert(destination.name.to_string());
        }
    }
    let note = |(app, names): (String, BTreeSet<String>)| {
        format!(
            "delivered events are not kept, so a restored {} cannot be filled again; set retain = \"7d\" in [app.{app}]",
            Vec::from_iter(names).join(" or ")
        )
    };
    names.into_iter().map(note).collect()
}
