//! Notices that the application has migrated the source but not the target, whose own migration history is not replicated.
//!
//! The two histories can differ from the start: tools record times, old migrations get deleted, and some have a separate series
//! for each database. So they are compared with how they were when the replica began.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::log;
use super::rows::ReadBudget;
use super::shape::SourceShape;
use crate::Error;
use crate::destination::{MigrationHistory, Obstacle, ReplicaTarget};

/// How the two copies of a history table related at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HistoryBaseline {
    source: String,
    target: String,
    /// The number of rows that the source had more than the target.
    surplus: i64,
    /// The columns in which the target had all of the source's values.
    alike: BTreeSet<String>,
}

impl HistoryBaseline {
    /// Compares the source's and the target's rows in the migration history table called `name`.
    fn read(
        source: &Connection,
        shape: &SourceShape,
        target: &mut dyn ReplicaTarget,
        name: &str,
    ) -> Result<Self, Error> {
        let mut source_history = MigrationHistory::default();
        let target_history = target.history(name)?;
        if let Some(reader) = shape.table_index(name).map(|index| &shape.tables[index].reader) {
            let after_key = None;
            let rows = reader.read_rows_after(source, after_key, &mut ReadBudget::new(usize::MAX))?;
            source_history =
                MigrationHistory::new(reader.table.columns.iter().map(|column| column.name.as_str()), &rows);
        }

        let target_has_all_values = |(name, values): &(&String, &Vec<String>)| {
            target_history
                .columns
                .get(*name)
                .is_some_and(|target_values| values.iter().all(|value| target_values.binary_search(value).is_ok()))
        };
        let digest = |history: &MigrationHistory| log::digest(history.columns.values().flatten().map(String::as_bytes));
        let matching_columns =
            source_history.columns.iter().filter(target_has_all_values).map(|(name, _)| name.clone()).collect();
        Ok(Self {
            source: digest(&source_history),
            target: digest(&target_history),
            surplus: source_history.rows - target_history.rows,
            alike: matching_columns,
        })
    }

    /// Whether the source has recorded migrations since `baseline` that the target has not.
    fn is_ahead_of(&self, baseline: &Self) -> bool {
        let source_has_changed = self.source != baseline.source;
        let target_is_unchanged = self.target == baseline.target;
        let source_gained_more_rows = self.surplus > baseline.surplus;
        // `alike` lists the columns in which the target has all of the source's values.
        let columns_have_diverged = !self.alike.is_superset(&baseline.alike);
        source_has_changed && (target_is_unchanged || source_gained_more_rows || columns_have_diverged)
    }
}

/// Records how the source and the target compare in each migration history table that has no baseline yet. Returns
/// whether there was such a table.
pub(super) fn record_missing_baselines(
    source: &Connection,
    shape: &SourceShape,
    target: &mut dyn ReplicaTarget,
    history_tables: &[String],
    baselines: &mut BTreeMap<String, HistoryBaseline>,
) -> Result<bool, Error> {
    let previous_count = baselines.len();
    for name in history_tables {
        if !baselines.contains_key(name) {
            baselines.insert(name.clone(), HistoryBaseline::read(source, shape, target, name)?);
        }
    }
    Ok(baselines.len() > previous_count)
}

/// An obstacle for each migration history table in which only the source has advanced since its baseline.
pub(super) fn missed_migrations(
    source: &Connection,
    shape: &SourceShape,
    target: &mut dyn ReplicaTarget,
    history_tables: &[String],
    baselines: &BTreeMap<String, HistoryBaseline>,
) -> Result<Vec<Obstacle>, Error> {
    let mut obstacles = Vec::new();
    for (name, baseline) in baselines.iter().filter(|(name, _)| history_tables.contains(name)) {
        if HistoryBaseline::read(source, shape, target, name)?.is_ahead_of(baseline) {
            obstacles.push(Obstacle::new(
                format!(
                    "the application has migrated the source since the first copy, but the target's {name} does not list \
                     that; there the migrations would run again, on tables and rows that replication has already changed"
                ),
                format!(
                    "let the current version create its schema in an empty database, and replicate to that; or, once the \
                     target has their types, indexes and constraints, record them there without running them, as \
                     `manage.py migrate --fake` and `alembic stamp head` do; to skip this check, replicate with --exclude {}",
                    litepost_store::text::quoted(name)
                ),
            ));
        }
    }
    Ok(obstacles)
}
