//! How far a replica is. It is stored in the target's ledger, in the transaction that writes the rows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::history::HistoryBaseline;
use super::log::LogPosition;
use super::shape::{ShapedTable, SourceShape};
use crate::destination::{ReplicaPosition, TargetPlan};
use crate::{Error, ReplicationOptions};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReplicaState {
    #[serde(skip)]
    pub(super) place: LogPosition,
    /// Whether the target may have readers that expect whole states. Before that, a copy is committed in parts.
    pub(super) is_live: bool,
    /// The rows that the current or last copy has written.
    pub(super) rows_copied: u64,
    /// The source's `schema_version` when the end of the log was last read.
    #[serde(default)]
    pub(super) version: i64,
    pub(super) tables: BTreeMap<String, TableState>,
    /// The tables that were written beside a schema change, until their rows have been counted on both sides. A unique index
    /// that came and went had no probe, so REPLACE may have deleted rows without logging them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) to_count: BTreeSet<String>,
    /// By the name of each table in which the target has its own migration history.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) histories: BTreeMap<String, HistoryBaseline>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableState {
    stamp: String,
    #[serde(default)]
    installation: i64,
    pub(super) copy: CopyProgress,
    /// The rows that its current or last copy has written.
    #[serde(default)]
    pub(super) rows: u64,
    /// The replicated columns; recorded only for a replica that excludes some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    columns: Vec<String>,
}

/// The rows of a table that the target has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CopyProgress {
    Nothing,
    /// Those up to an encoded key, in the source's order.
    UpTo(String),
    All,
}

impl ReplicaState {
    /// Reads a ledger entry. An unreadable one counts as none, so everything is copied again.
    pub(super) fn from_ledger(position: Option<&ReplicaPosition>) -> Self {
        let read = |position: &ReplicaPosition| {
            let (seen, id) = position.hash.split_once(':')?;
            let place = LogPosition { seq: position.seq, id: id.to_owned(), seen: seen.parse().ok()? };
            Some(Self { place, ..serde_json::from_str(&position.state).ok()? })
        };
        position.and_then(read).unwrap_or_default()
    }

    pub(super) fn to_ledger(&self) -> ReplicaPosition {
        let LogPosition { seq, id, seen } = &self.place;
        ReplicaPosition {
            seq: *seq,
            hash: format!("{seen}:{id}"),
            state: serde_json::to_string(self).unwrap_or_default(),
        }
    }

    /// Whether the target is known to equal the source at [`ReplicaState::place`].
    pub(super) fn is_complete(&self) -> bool {
        self.is_live && self.to_count.is_empty()
    }

    pub(super) fn is_copying(&self) -> bool {
        self.tables.values().any(|table| table.copy != CopyProgress::All)
    }

    /// Whether the target has a complete and valid copy of `table`.
    pub(super) fn has_copy(&self, table: &ShapedTable) -> bool {
        self.tables.get(table.name()).is_some_and(|known| known.stamp == table.stamp && known.copy == CopyProgress::All)
    }

    /// Whether the copies, finished or not, are those of the tables in `shape`.
    pub(super) fn fits(&self, shape: &SourceShape) -> bool {
        self.tables.len() == shape.tables.len() && shape.tables.iter().all(|table| self.knows(table))
    }

    fn knows(&self, table: &ShapedTable) -> bool {
        self.tables.get(table.name()).is_some_and(|known| known.stamp == table.stamp)
    }

    /// Keeps the copies that a cutover has handed over, unless their tables have visibly changed. The fence has kept the
    /// source's rows as they were, so a VACUUM or a suspicion is no reason to copy them.
    pub(super) fn keep_cut_over(&mut self, shape: &SourceShape, plan: &TargetPlan) {
        for table in plan.cut_over.iter().filter_map(|name| Some(&shape.tables[shape.find(name)?])) {
            if let Some(known) =
                self.tables.get_mut(table.name()).filter(|known| known.installation == table.installation)
            {
                known.stamp.clone_from(&table.stamp);
            }
        }
    }

    /// Adopts `shape`. Returns the tables whose copy starts again: those that have changed, and those that `again` selects.
    pub(super) fn align(
        &mut self,
        shape: &SourceShape,
        options: &ReplicationOptions,
        again: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, Error> {
        let mut reset = BTreeSet::new();
        let was_copying = self.is_copying();
        if self.tables.is_empty() {
            self.version = shape.version;
        }
        for table in &shape.tables {
            if self.knows(table) && !again(table.name()) {
                continue;
            }
            let columns: Vec<String> = table.reader.table.columns.iter().map(|column| column.name.clone()).collect();
            self.require_exclusions(shape, table.name(), &columns)?;
            let columns = if options.exclude.is_empty() { Vec::new() } else { columns };
            let state = TableState {
                stamp: table.stamp.clone(),
                installation: table.installation,
                copy: CopyProgress::Nothing,
                rows: 0,
                columns,
            };
            self.tables.insert(table.name().to_owned(), state);
            reset.insert(table.name().to_owned());
        }
        self.tables.retain(|name, _| shape.find(name).is_some());
        self.to_count.retain(|name| shape.find(name).is_some() && !reset.contains(name));
        if !reset.is_empty() && (!was_copying || reset.len() == self.tables.len()) {
            self.rows_copied = 0;
        }
        Ok(reset)
    }

    /// Fails if an excluded table or column is gone and a new one may be the same one, renamed or in a renamed table.
    fn require_exclusions(&self, shape: &SourceShape, table: &str, columns: &[String]) -> Result<(), Error> {
        let known = self.tables.get(table).map(|known| known.columns.as_slice());
        for path in &shape.unmatched {
            if known.is_none() && !path.contains('.') {
                return Err(Error::Refused {
                    message: format!("the excluded table {path} is gone, and {table} may be its new name"),
                    hint: "exclude the table under its new name, or remove the exclusion (on the command line, with --new-selection)".to_owned(),
                });
            }
            let lower = path.to_ascii_lowercase();
            let is_suspect = |column: &&String| {
                let same_table = lower.starts_with(&format!("{}.", table.to_ascii_lowercase()));
                match known {
                    Some(known) => same_table && !known.contains(column),
                    None => same_table || lower.ends_with(&format!(".{}", column.to_ascii_lowercase())),
                }
            };
            if let Some(column) = columns.iter().find(is_suspect) {
                return Err(Error::Refused {
                    message: format!("the excluded column {path} is gone, and {table}.{column} may be its new name"),
                    hint: "exclude the column under its new name, or remove the exclusion (on the command line, with --new-selection)".to_owned(),
                });
            }
        }
        Ok(())
    }
}
