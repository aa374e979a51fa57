//! How far a replica is. It is stored in the target's ledger, in the transaction that writes the rows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::history::HistoryBaseline;
use super::log::LogPosition;
use super::shape::{ShapedTable, SourceShape};
use crate::destination::{CopiedColumns, ReplicaPosition, TargetPlan};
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
    pub(super) fn from_ledger(entry: Option<&ReplicaPosition>) -> Self {
        let parse_entry = |entry: &ReplicaPosition| {
            let (replication_event_count, id_digest) = entry.hash.split_once(':')?;
            let log_position = LogPosition {
                seq: entry.seq,
                id_digest: id_digest.to_owned(),
                replication_event_count: replication_event_count.parse().ok()?,
            };
            Some(Self { place: log_position, ..serde_json::from_str(&entry.state).ok()? })
        };
        entry.and_then(parse_entry).unwrap_or_default()
    }

    pub(super) fn to_ledger(&self) -> ReplicaPosition {
        let LogPosition { seq, id_digest, replication_event_count } = &self.place;
        ReplicaPosition {
            seq: *seq,
            hash: format!("{replication_event_count}:{id_digest}"),
            state: serde_json::to_string(self).unwrap_or_default(),
        }
    }

    /// Whether the target is known to equal the source at [`ReplicaState::place`].
    pub(super) fn is_complete(&self) -> bool {
        self.is_live && self.to_count.is_empty()
    }

    pub(super) fn copied_columns(&self) -> CopiedColumns {
        let names_of = |table: &TableState| Some(table.columns.clone()).filter(|names| !names.is_empty());
        self.tables.iter().map(|(name, table)| (name.clone(), names_of(table))).collect()
    }

    pub(super) fn is_copying(&self) -> bool {
        self.tables.values().any(|table| table.copy != CopyProgress::All)
    }

    /// Whether the target has a complete and valid copy of `table`.
    pub(super) fn has_complete_copy(&self, table: &ShapedTable) -> bool {
        self.tables
            .get(table.name())
            .is_some_and(|table_state| table_state.stamp == table.copy_stamp && table_state.copy == CopyProgress::All)
    }

    /// Whether the copies, finished or not, are those of the tables in `shape`.
    pub(super) fn matches_shape(&self, shape: &SourceShape) -> bool {
        self.tables.len() == shape.tables.len() && shape.tables.iter().all(|table| self.has_current_stamp(table))
    }

    fn has_current_stamp(&self, table: &ShapedTable) -> bool {
        self.tables.get(table.name()).is_some_and(|table_state| table_state.stamp == table.copy_stamp)
    }

    /// Keeps the copies that a cutover has handed over, unless their tables have visibly changed. The fence has kept the
    /// source's rows as they were, so a VACUUM or a suspicion is no reason to copy them.
    pub(super) fn keep_cut_over_copies(&mut self, shape: &SourceShape, plan: &TargetPlan) {
        for table in plan.cut_over.iter().filter_map(|name| Some(&shape.tables[shape.table_index(name)?])) {
            // The installation id changes only with the table's definition or triggers. A copy with the current stamp
            // is valid.
            if let Some(table_state) =
                self.tables.get_mut(table.name()).filter(|table_state| table_state.installation == table.installation)
            {
                table_state.stamp.clone_from(&table.copy_stamp);
            }
        }
    }

    /// Adopts the tables in `shape`. Returns those whose copy starts again: the new and changed ones, and those that
    /// `must_recopy` selects.
    pub(super) fn restart_outdated_copies(
        &mut self,
        shape: &SourceShape,
        options: &ReplicationOptions,
        must_recopy: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, Error> {
        let mut restarted_tables = BTreeSet::new();
        let was_copying = self.is_copying();
        // A new replica starts at the source's current schema version.
        if self.tables.is_empty() {
            self.version = shape.version;
        }

        for table in &shape.tables {
            // A table's stamp changes whenever it must be copied again.
            if self.has_current_stamp(table) && !must_recopy(table.name()) {
                continue;
            }

            let columns: Vec<String> = table.reader.table.columns.iter().map(|column| column.name.clone()).collect();
            self.require_no_renamed_exclusion(shape, table.name(), &columns)?;
            // The names are stored only to notice when a column becomes excluded, or an excluded one is renamed.
            let columns = if options.exclude.is_empty() { Vec::new() } else { columns };
            let table_state = TableState {
                stamp: table.copy_stamp.clone(),
                installation: table.installation,
                copy: CopyProgress::Nothing,
                rows: 0,
                columns,
            };
            self.tables.insert(table.name().to_owned(), table_state);
            restarted_tables.insert(table.name().to_owned());
        }

        self.tables.retain(|name, _| shape.table_index(name).is_some());
        // `to_count` has the tables whose row counts must be compared with the target's. A fresh copy needs no check.
        self.to_count.retain(|name| shape.table_index(name).is_some() && !restarted_tables.contains(name));

        let starts_new_copy =
            !restarted_tables.is_empty() && (!was_copying || restarted_tables.len() == self.tables.len());
        if starts_new_copy {
            self.rows_copied = 0;
        }
        Ok(restarted_tables)
    }

    /// Fails if an excluded table or column is gone and a new one may be the same one, renamed or in a renamed table.
    fn require_no_renamed_exclusion(&self, shape: &SourceShape, table: &str, columns: &[String]) -> Result<(), Error> {
        // `None` for a table that is new to the replica.
        let previous_columns = self.tables.get(table).map(|table_state| table_state.columns.as_slice());
        for path in &shape.unmatched_exclusions {
            if previous_columns.is_none() && !path.contains('.') {
                return Err(Error::Refused {
                    message: format!("the excluded table {path} is gone, and {table} may be its new name"),
                    hint: "exclude the table under its new name, or remove the exclusion (on the command line, with --new-selection)".into(),
                });
            }

            let lowercase_path = path.to_ascii_lowercase();
            let may_be_renamed = |column: &&String| {
                let is_same_table = lowercase_path.starts_with(&format!("{}.", table.to_ascii_lowercase()));
                match previous_columns {
                    Some(previous_columns) => is_same_table && !previous_columns.contains(column),
                    None => is_same_table || lowercase_path.ends_with(&format!(".{}", column.to_ascii_lowercase())),
                }
            };
            if let Some(column) = columns.iter().find(may_be_renamed) {
                return Err(Error::Refused {
                    message: format!("the excluded column {path} is gone, and {table}.{column} may be its new name"),
                    hint: "exclude the column under its new name, or remove the exclusion (on the command line, with --new-selection)".into(),
                });
            }
        }
        Ok(())
    }
}
