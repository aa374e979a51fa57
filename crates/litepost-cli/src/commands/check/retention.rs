//! Points out the SQL destinations that could not be filled again after a restore, because the outbox keeps no delivered events.
//!
//! That is the default, so it is a note and not a warning.

use std::collections::{BTreeMap, BTreeSet};

use litepost_relay::config::Config;

/// One note per app.
pub(super) fn notes(config: &Config) -> Vec<String> {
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
