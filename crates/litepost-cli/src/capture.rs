//! Reports the captured tables whose change events are incomplete. Called by `status` and `doctor`. Invariant: only reads.

use litepost_core::{HintScope, hint};
use litepost_replicate::changes::{self, IncompleteReason};
use serde::Serialize;

use crate::store::ReadOnlyStore;

#[derive(Serialize)]
pub(crate) struct IncompleteCapture {
    pub(crate) database: String,
    table: String,
    pub(crate) summary: String,
    pub(crate) next_step: String,
    #[serde(skip)]
    pub(crate) lack: IncompleteReason,
}

/// The captured tables of `file` whose change events are incomplete. Empty for a file that cannot be read, which is
/// reported with its destinations.
pub(crate) fn find_incomplete_tables(file: &ReadOnlyStore, scope: &HintScope) -> Vec<IncompleteCapture> {
    let connection = file.connection().ok().flatten();
    let incomplete_tables = connection.and_then(|connection| changes::lacks(connection).ok()).unwrap_or_default();

    let describe_table = |(table, reason): (String, IncompleteReason)| {
        let database = file.location.to_string();
        let was_capture_interrupted = reason == IncompleteReason::Gap;
        let next_step = if was_capture_interrupted {
            hint!(
                "send its rows again with `litepost migrate --snapshot {table} --database {database}`, or set \
                 `snapshot_after_gap = true`"
            )
        } else {
            hint!("a running relay continues it")
        };
        IncompleteCapture {
            database,
            summary: reason.describe(&table),
            table,
            next_step: next_step.render(scope),
            lack: reason,
        }
    };
    incomplete_tables.into_iter().map(describe_table).collect()
}
