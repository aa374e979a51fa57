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
use crate::destination::{MigrationHistory, ReplicaTarget};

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
    fn read(
        source: &Connection,
        shape: &SourceShape,
        target: &mut dyn ReplicaTarget,
        name: &str,
    ) -> Result<Self, Error> {
        let (mut own, other) = (MigrationHistory::default(), target.history(name)?);
        if let Some(reader) = shape.find(name).map(|at| &shape.tables[at].reader) {
            let rows = reader.range(source, None, &mut ReadBudget::new(usize::MAX))?;
            own = MigrationHistory::new(reader.table.columns.iter().map(|column| column.name.as_str()), &rows);
        }
        let is_alike = |(name, values): &(&String, &Vec<String>)| {
            other.columns.get(*name).is_some_and(|known| values.iter().all(|value| known.binary_search(value).is_ok()))
        };
        let digest = |history: &MigrationHistory| log::digest(history.columns.values().flatten().map(String::as_bytes));
        let alike = own.columns.iter().filter(is_alike).map(|(name, _)| name.clone()).collect();
        Ok(Self { source: digest(&own), target: digest(&other), surplus: own.rows - other.rows, alike })
    }

    fn is_ahead_of(&self, start: &Self) -> bool {
        self.source != start.source
            && (self.target == start.target || self.surplus > start.surplus || !self.alike.is_superset(&start.alike))
    }
}

/// Adds a baseline for each of `tables` that has none. Returns whether there was such a table.
pub(super) fn record(
    source: &Connection,
    shape: &SourceShape,
    target: &mut dyn ReplicaTarget,
    tables: &[String],
    baselines: &mut BTreeMap<String, HistoryBaseline>,
) -> Result<bool, Error> {
    let before = baselines.len();
    for name in tables {
        if !baselines.contains_key(name) {
            baselines.insert(name.clone(), HistoryBaseline::read(source, shape, target, name)?);
        }
    }
    Ok(baselines.len() > before)
}

/// A note for each history in which only the source has advanced.
pub(super) fn notes(
    source: &Connection,
    shape: &SourceShape,
    target: &mut dyn ReplicaTarget,
    tables: &[String],
    baselines: &BTreeMap<String, HistoryBaseline>,
) -> Result<Vec<String>, Error> {
    let mut notes = Vec::new();
    for (name, start) in baselines.iter().filter(|(name, _)| tables.contains(name)) {
        if HistoryBaseline::read(source, shape, target, name)?.is_ahead_of(start) {
            notes.push(format!(
                "the application has migrated the source since the first copy, but the target's {name} does not list that; \
                 there the migrations would run again, on tables and rows that replication has already changed; let the \
                 current version create its schema in an empty database, and replicate to that"
            ));
        }
    }
    Ok(notes)
}
