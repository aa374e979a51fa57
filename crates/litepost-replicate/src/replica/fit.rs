//! Whether the source's values fit the target: the scan of `--dry-run`, and the choice to round those that do not.

use litepost::connection::{self, AccessMode};
use litepost_store::meta;

use super::rows::ReadBudget;
use super::{Replication, settings};
use crate::Error;
use crate::destination::{CompatibilityProblem, TimeExample};

const PAGE_ROWS: usize = 5_000;

/// Whether a replica was last started with [`Replication::rounding`].
pub fn stored_rounding(database: &std::path::Path, destination: &str) -> Result<bool, Error> {
    let source = connection::open(database, AccessMode::ReadOnly)?;
    let allows_rounding = settings::get_if_installed(&source, &meta::replica_round(destination))?;
    Ok(allows_rounding.unwrap_or(false))
}

impl Replication {
    /// Sets whether values are rounded as the target would round the application's own writes. By default they must fit exactly.
    #[must_use]
    pub fn rounding(self, allows_rounding: bool) -> Self {
        Self { allows_rounding, ..self }
    }

    /// Reads every replicated row, and returns all that the target would not accept. Changes neither side.
    pub fn scan(&self) -> Result<Vec<CompatibilityProblem>, Error> {
        self.scan_with_time_examples().map(|(problems, _)| problems)
    }

    /// As [`Replication::scan`], with an example for each column whose numbers become times. Those may be private.
    pub fn scan_with_time_examples(&self) -> Result<(Vec<CompatibilityProblem>, Vec<TimeExample>), Error> {
        let source = connection::open(&self.database, AccessMode::ReadOnly)?;
        // Called only to validate the options.
        self.select_tables(&source)?;

        let snapshot = source.unchecked_transaction()?;
        let mut shape = super::SourceShape::read(&snapshot, &super::capture::CapturedSchema::default(), self)?;
        drop(snapshot);
        shape.schema.sample_all_times(&source)?;

        // The target pulls each table's rows through this callback, a page at a time.
        let mut target = self.connect_target(&source)?;
        let problems = target.scan(&shape.schema, &mut |table, after_key| {
            let Some(table_index) = shape.table_index(table) else { return Ok(Vec::new()) };
            shape.tables[table_index].reader.read_rows_after(
                &source,
                after_key.map(Vec::as_slice),
                &mut ReadBudget::new(PAGE_ROWS),
            )
        })?;
        Ok((problems, target.time_examples().to_vec()))
    }
}
