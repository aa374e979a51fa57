//! Points out settings that are valid and often intended, but may surprise. A note is no warning, and changes no exit status.

use std::collections::{BTreeMap, BTreeSet};

use litepost_relay::config::{Config, Destination, OutboxFile};

pub(super) fn collect_notes(config: &Config) -> Vec<String> {
    retention_notes(config).into_iter().chain(keyless_event_notes(config)).collect()
}

/// A note for each sink that has several lanes and `ordering = "keyed"`.
fn keyless_event_notes(config: &Config) -> impl Iterator<Item = String> {
    let destinations = config.apps.iter().flat_map(|app| &app.destinations);
    destinations.filter(|sink| sink.policy.lanes > 1 && sink.settings.is_keyed).map(|sink| {
        format!(
            "{}: events without a key stay in one lane per topic; if no event needs order, ordering = \"none\" spreads them \
             over all lanes",
            sink.name
        )
    })
}

/// A note for each app whose SQL destinations could not be filled again after a restore, because its outbox keeps no
/// delivered events.
fn retention_notes(config: &Config) -> Vec<String> {
    let keeps_no_events = |file: &&OutboxFile| file.policy.retain_ms == Some(0) && file.policy.retain_rows == 0;
    // `remembers` means that the destination records the events that it has received.
    let is_sql_with_ledger = |destination: &&Destination| {
        let executes_sql = destination.kind.statements;
        executes_sql && destination.factory.capabilities().remembers
    };

    let mut names_by_app = BTreeMap::<String, BTreeSet<String>>::new();
    for file in config.files().iter().filter(keeps_no_events) {
        let destinations = file.routes.iter().map(|(destination, _)| destination);
        for destination in destinations.filter(is_sql_with_ledger) {
            names_by_app.entry(file.app.clone()).or_default().insert(destination.name.to_string());
        }
    }

    let format_note = |(app, destination_names): (String, BTreeSet<String>)| {
        format!(
            "delivered events are not kept, so a restored {} cannot be filled again; set retain = \"7d\" in [app.{app}]",
            Vec::from_iter(destination_names).join(" or ")
        )
    };
    names_by_app.into_iter().map(format_note).collect()
}
