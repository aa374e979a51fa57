//! Reports the captured tables whose change events are incomplete. Called by `status` and `doctor`. Invariant: only reads.

use litepost_replicate::changes::{self, IncompleteReason};
use serde::Serialize;

use crate::hints;
use crate::output::harmless;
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

/// A file that cannot be read is reported with its destinations.
pub(crate) fn incomplete(file: &ReadOnlyStore) -> Vec<IncompleteCapture> {
    let lacks = file.connection().ok().flatten().and_then(|open| changes::lacks(open).ok()).unwrap_or_default();
    let describe = |(table, lack): (String, IncompleteReason)| {
        let database = file.location.to_string();
        let next_step = if lack == IncompleteReason::Gap {
            let (table, database) = (hints::quoted(&table), hints::quoted(&database));
            harmless(&format!(
                "send its rows again with `litepost migrate --snapshot {table} --database {database}`, or set \
                 `snapshot_after_gap = true`"
            ))
        } else {
            "a running relay continues it".to_owned()
        };
        IncompleteCapture { database, summary: lack.describe(&table), table, next_step, lack }
    };
    lacks.into_iter().map(describe).collect()
}
