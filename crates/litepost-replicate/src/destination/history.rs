//! The contents of a table that lists migrations, in a form that can be compared across databases.

use std::collections::BTreeMap;

use super::existing::ExistingTable;
use super::session::{StepFault, TargetSession, text_at};
use crate::table::SourceRow;

/// A table of migrations.
#[derive(Debug, Default)]
pub struct MigrationHistory {
    /// The sorted values of each column as text, by its name in lower case.
    pub(crate) columns: BTreeMap<String, Vec<String>>,
    pub(crate) rows: i64,
}

impl MigrationHistory {
    /// Keeps each column's values as sorted text, so that two databases' migration tables can be compared whatever
    /// their types and row order.
    pub(crate) fn new<'a>(column_names: impl Iterator<Item = &'a str>, rows: &[SourceRow]) -> Self {
        let sorted_column = |(column_index, name): (usize, &str)| {
            let mut values: Vec<String> = rows.iter().map(|row| text_at(row, column_index)).collect();
            values.sort();
            (name.to_ascii_lowercase(), values)
        };
        Self {
            columns: column_names.enumerate().map(sorted_column).collect(),
            rows: rows.len().try_into().unwrap_or(i64::MAX),
        }
    }

    /// Reads the target's table `name`.
    pub(super) fn read(session: &mut dyn TargetSession, name: &str, table: &ExistingTable) -> Result<Self, StepFault> {
        let server = session.server();
        let column_names = table.columns.iter().map(|column| column.name.as_str());
        let sql = format!("SELECT {} FROM {}", server.quote_list(column_names.clone()), server.qualified_table(name));
        let rows = session.query(&sql)?;
        Ok(Self::new(column_names, &rows))
    }
}
