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
    pub(super) unmatched: Vec<String>,
    by_name: HashMap<String, usize>,
}

pub(super) struct ShapedTable {
    pub(super) reader: TableReader,
    /// A copy of the table stays valid as long as this is the same. Empty if the table has no triggers.
    pub(super) stamp: String,
    /// See [`super::capture::CapturedTable::installation`].
    pub(super) installation: i64,
}

impl ShapedTable {
    pub(super) fn name(&self) -> &str {
        &self.reader.table.name
    }
}

impl SourceShape {
    pub(super) fn read(
        snapshot: &Connection,
        captured: &CapturedSchema,
        replication: &Replication,
    ) -> Result<Self, Error> {
        let (whole, options) = (replication.catalog(snapshot)?, &replication.options);
        let selected = catalog::select_existing(&whole, options)?;
        let is_unmatched = |path: &&String| {
            let names = |table: &Table| {
                table.columns.iter().any(|column| path.eq_ignore_ascii_case(&format!("{}.{}", table.name, column.name)))
            };
            !whole.has(path) && !whole.tables.iter().any(names)
        };
        let shaped = |table: &Table| ShapedTable {
            stamp: captured.tables.get(&table.name).map(|known| stamp(table, known.generation)).unwrap_or_default(),
            installation: captured.tables.get(&table.name).map_or(0, |known| known.installation),
            reader: TableReader::new(table.clone()),
        };
        Ok(Self {
            version: captured.version,
            tables: selected.tables.iter().map(shaped).collect(),
            by_name: selected.tables.iter().enumerate().map(|(at, table)| (table.name.clone(), at)).collect(),
            unmatched: options.exclude.iter().filter(is_unmatched).cloned().collect(),
            schema: ReplicaSchema::read(snapshot, selected.tables, options)?,
            skipped: selected.skipped,
        })
    }

    /// The index of a table in [`SourceShape::tables`].
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }
}

fn stamp(table: &Table, generation: i64) -> String {
    let generation = generation.to_le_bytes();
    let columns = table.columns.iter();
    let texts = columns.flat_map(|column| [column.name.as_str(), column.target_type.as_deref().unwrap_or_default()]);
    // The order of an unfinished copy depends on them, and another index can have the same columns.
    let collations = table.key_collations.iter().filter(|_| !table.has_primary_key()).map(String::as_str);
    log::digest(texts.chain(collations).map(str::as_bytes).chain([generation.as_slice()]))
}
