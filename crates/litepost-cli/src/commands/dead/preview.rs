//! The table of a dry run of `litepost dead replay` or `litepost dead discard`.

use litepost_store::dead::ReplayPreview;

use crate::output::{self, harmless};

/// A row for each reason and topic; `None` if there is none. Only a replay depends on the events' due times.
pub(super) fn render_table(preview: &ReplayPreview, is_replay: bool) -> Option<String> {
    let groups = preview.groups();
    let has_types = groups.iter().any(|group| group.list_types().is_some());
    let mut header = vec!["REASON", "TOPIC", "EVENTS"];
    header.extend(is_replay.then_some("NOT DUE YET"));
    header.extend(has_types.then_some("TYPES"));

    let mut table = output::unwrapped_table(header);
    for group in groups {
        let mut cells = vec![harmless(&group.reason), output::cell(&group.topic), group.events.to_string()];
        cells.extend(is_replay.then(|| group.not_due.to_string()));
        cells.extend(has_types.then(|| group.list_types().map_or_else(|| "-".into(), |types| harmless(&types))));
        table.add_row(cells);
    }
    (!table.is_empty()).then(|| output::trimmed(&table))
}
