//! The tables of one replica at one version of the source's schema.

use std::collections::HashMap;

use rusqlite::Connection;

use super::capture::CapturedSchema;
use super::rows::TableReader;
use super::{Replication, log};
use crate::Error;
use crate::catalog::{self, SkippedTable};
use crate::destination::ReplicaSchema;
use crate::table::Table;

pub(super) struct SourceShape {
    /// The source's `schema_version`.
    pub(super) version: i64,
    pub(super) tables: Vec<ShapedTable>,
    pub(super) skipped: Vec<SkippedTable>,
    pub(super) schema: ReplicaSchema,
    /// The exclusions that no longer name a table or column.
    pub(super) unmatched_exclusions: Vec<String>,
    index_by_name: HashMap<String, usize>,
}

pub(super) struct ShapedTable {
    pub(super) reader: TableReader,
    /// A copy of the table stays valid as long as this is the same. Empty if the table has no triggers.
    pub(super) copy_stamp: String,
    /// See [`super::capture::CapturedTable::installation`].
    pub(super) installation: i64,
}

impl ShapedTable {
    pub(super) fn name(&self) -> &str {
        &self.reader.table.name
    }
}

impl SourceShape {
    /// Reads the tables that the replica selects. `captured_schema` is what was stored when their triggers were
    /// installed; a table without triggers is not in it.
    pub(super) fn read(
        snapshot: &Connection,
        captured_schema: &CapturedSchema,
        replication: &Replication,
    ) -> Result<Self, Error> {
        let full_catalog = replication.read_catalog(snapshot)?;
        let options = &replication.options;
        let selection = catalog::select_existing(&full_catalog, options)?;

        let is_unmatched = |path: &&String| {
            let has_named_column = |table: &Table| {
                table.columns.iter().any(|column| path.eq_ignore_ascii_case(&format!("{}.{}", table.name, column.name)))
            };
            !full_catalog.contains_table(path) && !full_catalog.tables.iter().any(has_named_column)
        };
        let to_shaped_table = |table: &Table| ShapedTable {
            // The stamp changes whenever the table must be copied again. The installation id changes only with its
            // definition or its triggers.
            copy_stamp: captured_schema
                .tables
                .get(&table.name)
                .map_or_default(|captured_table| copy_stamp(table, captured_table.generation)),
            installation: captured_schema
                .tables
                .get(&table.name)
                .map_or(0, |captured_table| captured_table.installation),
            reader: TableReader::new(table.clone()),
        };

        Ok(Self {
            version: captured_schema.version,
            tables: selection.tables.iter().map(to_shaped_table).collect(),
            index_by_name: selection
                .tables
                .iter()
                .enumerate()
                .map(|(index, table)| (table.name.clone(), index))
                .collect(),
            unmatched_exclusions: options.exclude.iter().filter(is_unmatched).cloned().collect(),
            schema: ReplicaSchema::read(snapshot, selection.tables, options)?,
            skipped: selection.skipped,
        })
    }

    /// The index of a table in [`SourceShape::tables`].
    pub(super) fn table_index(&self, name: &str) -> Option<usize> {
        self.index_by_name.get(name).copied()
    }
}

/// A digest of everything whose change invalidates the target's copy of `table`. The generation changes when rows may
/// have changed without being logged.
fn copy_stamp(table: &Table, generation: i64) -> String {
    let generation = generation.to_le_bytes();
    let columns = table.columns.iter();
    let names_and_types =
        columns.flat_map(|column| [column.name.as_str(), column.target_type.as_deref().unwrap_or_default()]);
    // The order of an unfinished copy depends on them, and another index can have the same columns.
    let collations = table.key_collations.iter().filter(|_| !table.has_primary_key()).map(String::as_str);
    log::digest(names_and_types.chain(collations).map(str::as_bytes).chain([generation.as_slice()]))
}
